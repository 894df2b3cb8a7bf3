"""The URL rules, and the certificate cache of the `lookups` process.

The rules are tested with a fake resolver and a fake connector, so nothing is sent even if a rule is
broken. The real HTTP client only ever gets the address of a test server on the loopback interface.
"""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from loadtests.machine.shaken_pki import CertificateRepository, build_revocation_list
from proxy.features.stir_shaken.certificates import CertificateResult
from sipherd.testing.fake_worker import RecordingLog
from tests.support.features.stir_shaken import INTERMEDIATE, THEIR_SIGNER, write_settings
from tests.support.streams.pki import certificate
from workers.lookups import certificate_cache
from workers.lookups.certificate_cache import CertificateCache
from workers.lookups.certificate_download import CertificateRepositoryClient, download_certificate
from workers.lookups.certificate_urls import CertificateUrl, FetchError, is_public_address, parse_certificate_url
from workers.settings.file import load_config

PUBLIC, PUBLIC_V6 = "100.128.0.1", "2a00::1"


class FakeNetwork:
    """A resolver and a connector that only record what they are asked for."""

    def __init__(self, *addresses: str) -> None:
        self.addresses = list(addresses)
        self.unreachable: set[str] = set()
        self.resolved: list[str] = []
        self.connected: list[tuple[str, int]] = []

    async def resolve(self, host: str) -> list[str]:
        self.resolved.append(host)
        return self.addresses

    async def get(self, url: CertificateUrl, address: str) -> bytes:
        self.connected.append((address, url.port))
        if address in self.unreachable:
            raise ConnectionRefusedError
        return b"file"

    def download(self, url: str, *repositories: str) -> bytes:
        return asyncio.run(download_certificate(url, repositories, self.resolve, self.get))


@pytest.mark.parametrize(
    "url",
    [
        "http://cr.example/a.pem",
        "http://cr.example:443/a.pem",
        "file:///a.pem",
        "https://cr.example:80/a.pem",
        "https://cr.example:0/a.pem",
        "https://user@cr.example/a.pem",
        "https://exempt.example@cr.example/a.pem",
        "https://cr.example\\@exempt.example/a.pem",
        "https://cr.example/a.pem?b",
        "https://cr.example/a.pem#b",
        "https://cr.example/a.pem;b",
        "https://cr.example/a b",
        "https://[fe80::1%25eth0]/a.pem",
        "https:///a.pem",
        "http://exempt.example.cr.example/a.pem",
        "http://one-port.example:81/a.pem",
        "http://exempt.example:65536/a.pem",
    ],
)
def test_forbidden_url_is_not_even_resolved(url):
    network = FakeNetwork(PUBLIC)
    with pytest.raises(FetchError):
        network.download(url, "exempt.example", "one-port.example:80")
    assert (network.resolved, network.connected) == ([], [])


# fmt: off
SPECIAL_PURPOSE = [
    "0.0.0.0", "10.1.2.3", "100.64.0.1", "100.127.255.255", "127.0.0.2", "169.254.1.1",
    "172.31.0.1", "192.0.0.192", "192.0.2.1", "192.88.99.1", "192.168.1.1", "198.19.0.1",
    "198.51.100.1", "203.0.113.1", "224.0.0.1", "240.0.0.1", "255.255.255.255",
    "::", "::1", "::ffff:10.0.0.1", "64:ff9b::a00:1", "2001::1", "2001:db8::1", "2002:a00:1::",
    "fd00::1", "fe80::1", "fec0::1", "ff02::1",
]
# fmt: on


@pytest.mark.parametrize("address", SPECIAL_PURPOSE)
def test_special_purpose_address_is_not_connected_to(address):
    network = FakeNetwork(address)
    with pytest.raises(FetchError, match="special-purpose"):
        network.download("https://cr.example/a.pem")
    assert (is_public_address(address), network.connected) == (False, [])


def test_only_the_public_addresses_of_one_dns_response_are_tried():
    network = FakeNetwork("10.0.0.1", PUBLIC_V6, "::1", PUBLIC)
    network.unreachable.add(PUBLIC_V6)
    assert network.download("HTTPS://CR.example:8443/a.pem") == b"file"
    assert network.resolved == ["cr.example"]
    assert network.connected == [(PUBLIC_V6, 8443), (PUBLIC, 8443)]


@pytest.mark.parametrize("repository", ["lab.example", "lab.example:8080"])
def test_listed_repository_is_exempt(repository):
    network = FakeNetwork("10.0.0.1")
    assert network.download("http://lab.example:8080/a.pem", repository) == b"file"
    assert network.connected == [("10.0.0.1", 8080)]


def get_from(repository: CertificateRepository, path: str, scheme: str = "http") -> bytes:
    """Fetch a path from a test server with the real client, under a name that is not in DNS."""
    url = parse_certificate_url(f"{scheme}://cr.test:{repository.server_port}{path}", repositories=["cr.test"])

    async def get() -> bytes:
        client = CertificateRepositoryClient()
        try:
            return await client.get(url, "127.0.0.1")
        finally:
            await client.close()

    return asyncio.run(get())


def test_client_uses_the_given_address_and_accepts_only_a_small_200():
    with CertificateRepository() as repository:
        repository.publish("/moved", repository.publish("/a%20b", b"file"))
        repository.publish("/large", bytes(100_000))
        assert get_from(repository, "/a%20b") == b"file"
        for path, cause in (("/moved", "302"), ("/missing", "404"), ("/large", "larger than")):
            with pytest.raises(FetchError, match=cause):
                get_from(repository, path)
        host = f"cr.test:{repository.server_port}"
        assert repository.requested_hosts_and_paths == [(host, p) for p in ("/a%20b", "/moved", "/missing", "/large")]


@pytest.mark.parametrize(
    ("name", "is_trusted", "succeeds"),
    [("cr.test", True, True), ("other.test", True, False), ("cr.test", False, False)],
)
def test_client_checks_the_tls_certificate(tmp_path, monkeypatch, name, is_trusted, succeeds):
    server_certificate, key = certificate(tmp_path, name)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(server_certificate, key)
    trusted = server_certificate if is_trusted else certificate(tmp_path, "third.test")[0]
    monkeypatch.setenv("SSL_CERT_FILE", str(trusted))
    with CertificateRepository(tls) as repository:
        repository.publish("/a", b"file")
        if succeeds:
            assert get_from(repository, "/a", "https") == b"file"
        else:
            with pytest.raises(ssl.SSLCertVerificationError):
                get_from(repository, "/a", "https")


def test_socket_is_closed_although_the_server_ignores_the_tls_shutdown(tmp_path, monkeypatch):
    server_certificate, key = certificate(tmp_path, "cr.test")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(server_certificate, key)
    monkeypatch.setenv("SSL_CERT_FILE", str(server_certificate))

    def respond(listener: socket.socket) -> ssl.SSLSocket:
        connection = tls.wrap_socket(listener.accept()[0], server_side=True)
        connection.recv(4_096)
        connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfile")
        return connection

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as server:
        accepted = server.submit(respond, listener)
        repository = SimpleNamespace(server_port=listener.getsockname()[1])
        assert get_from(repository, "/a", "https") == b"file"
        with accepted.result() as connection:
            end_of_stream = select.poll()
            end_of_stream.register(connection, select.POLLRDHUP)
            assert end_of_stream.poll(10_000)


class CacheUnderTest:
    """A cache whose URLs are "valid…", "missing…" or "slow…"; it counts the downloads."""

    def __init__(self, settings) -> None:
        self.downloads: Counter[str] = Counter()
        counters = SimpleNamespace(add=lambda counter, amount: None)
        self.cache = CertificateCache(settings, self.download, counters, RecordingLog())

    async def download(self, url: str, repositories: object) -> bytes:
        self.downloads[url] += 1
        await asyncio.sleep(10 if url.startswith("slow") else 0)
        if url.startswith("missing"):
            raise FetchError("missing")
        return THEIR_SIGNER.chain_pem

    def get(self, *urls: str) -> list[CertificateResult]:
        results: list[CertificateResult] = []

        async def get_all() -> None:
            for url in urls:
                self.cache.get(url, results.append)
            await asyncio.gather(*self.cache.download_tasks)

        asyncio.run(get_all())
        return results


@pytest.fixture
def cached(tmp_path) -> CacheUnderTest:
    return CacheUnderTest(load_config(write_settings(tmp_path)).stir)


def test_certificate_is_downloaded_once_a_day_and_a_failure_is_retried_soon(cached, monkeypatch):
    start = certificate_cache.time.time()
    for seconds, downloads in ((0, [1, 1]), (9, [1, 1]), (11, [1, 2]), (86_401, [2, 3])):
        clock = SimpleNamespace(time=lambda now=start + seconds: now)
        monkeypatch.setattr(certificate_cache, "time", clock)
        results = cached.get("valid", "valid", "missing", "missing")
        assert sorted(result.status for result in results) == [200, 200, 436, 436]
        assert list(cached.downloads.values()) == downloads


def test_cache_is_bounded_and_failures_evict_no_certificate(cached, monkeypatch):
    monkeypatch.setattr(certificate_cache, "MAX_CACHED_CERTIFICATES", 2)
    for url in ("valid1", "valid2", "missing1", "missing2", "missing3", "valid1", "valid3"):
        cached.get(url)
    cached.get("valid1", "valid2", "missing1")
    assert [url for url, count in cached.downloads.items() if count > 1] == ["valid2", "missing1"]


def test_slow_downloads_are_limited_and_do_not_delay_cached_certificates(cached, monkeypatch):
    monkeypatch.setattr(certificate_cache, "MAX_CONCURRENT_DOWNLOADS", 1)
    monkeypatch.setattr(certificate_cache, "DOWNLOAD_TIMEOUT_S", 0.2)
    cached.get("valid")
    details = [result.detail.rpartition(": ")[2] for result in cached.get("slow1", "slow2", "valid")]
    assert details == ["too many downloads are in progress", "", "the download timed out"]


def test_reload_empties_the_cache_only_if_trust_has_changed(cached, tmp_path):
    cached.get("valid")
    cached.cache.use_settings(load_config(write_settings(tmp_path, "fresh_seconds = 5\n")).stir)
    assert (cached.get("valid")[0].status, cached.downloads["valid"]) == (200, 1)
    (tmp_path / "crl").write_bytes(build_revocation_list(INTERMEDIATE, THEIR_SIGNER))
    cached.cache.use_settings(load_config(write_settings(tmp_path, 'revoked = "crl"\n')).stir)
    assert cached.get("valid")[0].status == 437
