"""[tls] and [streams] settings: real-world certificate files and WebSocket origins."""

from __future__ import annotations

import os
import resource
import ssl
import subprocess
import time
from contextlib import suppress
from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest

from tests.support.streams.pki import KINDS, certificate
from tests.support.workers.child_fixtures import tokyo  # noqa: F401 - a fixture
from workers.settings.certificates import DAY_S, CertificateError, TlsContexts, handshake_in_memory
from workers.settings.streams import StreamSettings, TlsSettings


def openssl(*arguments: str | Path, stdin: bytes = b"") -> bytes:
    return subprocess.run(["openssl", *arguments], input=stdin, check=True, capture_output=True).stdout


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a root CA, an intermediate CA and a `leaf` certificate; return the directory."""
    directory = tmp_path_factory.mktemp("pki")
    root = certificate(directory, "Root", stem="root")
    for name, issuer, extension in (
        ("middle", root, "basicConstraints=CA:TRUE"),
        ("leaf", (directory / "middle.crt", directory / "middle.key"), "subjectAltName=DNS:SIP.test,IP:::1"),
    ):
        path, key = directory / f"{name}.crt", directory / f"{name}.key"
        (directory / "extension").write_text(extension)
        command = ["req", "-newkey", *KINDS["ec"], "-nodes", "-subj", f"/CN={name}", "-keyout", key]
        request = openssl(*command)
        signed = ["-CA", issuer[0], "-CAkey", issuer[1], "-extfile", directory / "extension"]
        signed += ["-CAcreateserial", "-days", "30"]
        path.write_bytes(openssl("x509", "-req", *signed, stdin=request))
    return directory


def load(certificate: Path, key: Path | None) -> TlsContexts:
    return TlsContexts(TlsSettings(certificate=certificate, key=key))


def der(path: Path) -> bytes:
    return ssl.PEM_cert_to_DER_cert(path.read_text())


def test_certificate_encodings_are_accepted(pki: Path, tmp_path: Path) -> None:
    plain = (pki / "leaf.crt").read_bytes()
    for data in (
        plain,
        "subject=O = Stadtwerke Zürich\n".encode() + plain,
        "subject=O = Stadtwerke Zürich\n".encode("latin-1") + plain,
        b"\xef\xbb\xbf" + plain,
        plain.decode().encode("utf-16"),
        plain.replace(b"\n", b"\r\n"),
        plain.replace(b"\n", b"\\n"),
        openssl("x509", "-text", stdin=plain),
        openssl("x509", "-trustout", "-addtrust", "serverAuth", stdin=plain),
        openssl("x509", "-outform", "der", stdin=plain) + b"\n",
    ):
        (tmp_path / "some.crt").write_bytes(data)
        tls_contexts = load(tmp_path / "some.crt", pki / "leaf.key")
        assert tls_contexts.certificate_infos[0].host_names == ("sip.test",)
        assert tls_contexts.key_pairs[0].chain == (der(pki / "leaf.crt"),)


def test_key_encodings_are_accepted(pki: Path, tmp_path: Path) -> None:
    plain = (pki / "leaf.key").read_bytes()
    descriptors = len(os.listdir("/proc/self/fd"))
    for data in (
        b"\xef\xbb\xbf" + plain,
        openssl("pkcs8", "-topk8", "-passout", "pass:secret", stdin=plain) + plain,
        openssl("ec", stdin=plain),
        openssl("ec", "-outform", "der", stdin=plain),
        openssl("pkcs8", "-topk8", "-nocrypt", "-outform", "der", stdin=plain),
    ):
        (tmp_path / "some.key").write_bytes(data)
        assert load(pki / "leaf.crt", tmp_path / "some.key").days_until_expiry == 29
    assert len(os.listdir("/proc/self/fd")) <= descriptors


@pytest.mark.parametrize("order", ["root middle stray leaf", "leaf stray leaf root middle"])
def test_concatenated_bundle_is_accepted_in_any_order(pki: Path, tmp_path: Path, order: str) -> None:
    certificate(pki, "stray", stem="stray")
    parts = [(pki / f"{name}.crt").read_text().strip() for name in order.split()]
    (tmp_path / "all.pem").write_text("".join(parts) + (pki / "leaf.key").read_text().strip())
    pair = {"certificate": tmp_path / "all.pem"}
    tls_contexts = TlsContexts(TlsSettings.model_validate({**pair, "more": [pair]}))
    chain = tuple(der(pki / f"{name}.crt") for name in ("leaf", "middle", "root", "stray"))
    assert [key_pair.chain for key_pair in tls_contexts.key_pairs] == [chain, chain]


@pytest.mark.parametrize(("subject", "names"), [("/O=Office", ()), ("/O=b/CN=sip.test", ("sip.test",))])
def test_certificate_without_san_uses_its_common_name(
    pki: Path, tmp_path: Path, subject: str, names: tuple[str, ...]
) -> None:
    """It may have no name at all; of two with the same name, the first is presented."""
    generated = openssl("req", "-x509", "-new", "-key", pki / "leaf.key", "-subj", subject)
    (tmp_path / "some.crt").write_bytes(generated)
    pairs = [{"certificate": path, "key": pki / "leaf.key"} for path in (tmp_path / "some.crt", pki / "leaf.crt")]
    tls_contexts = TlsContexts(TlsSettings.model_validate({**pairs[0], "more": pairs[1:]}))
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    assert tls_contexts.certificate_infos[0].host_names == names
    assert handshake_in_memory(tls_contexts.server, client).getpeercert(True) == der(tmp_path / "some.crt")
    assert tls_contexts.server_contexts == [tls_contexts.server, tls_contexts.contexts_by_host_name["sip.test"]]


def test_sni_matches_every_san_and_prefers_exact_names_to_wildcards(pki: Path, tmp_path: Path) -> None:
    wide = certificate(tmp_path, "a.example", more=",DNS:b.example,DNS:*.test")
    files = [(pki / "root.crt", pki / "root.key"), wide, (pki / "leaf.crt", pki / "leaf.key")]
    first, *more = ({"certificate": path, "key": key} for path, key in files)
    tls_contexts = TlsContexts(TlsSettings.model_validate({**first, "more": [first, *more]}))
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    for name, index in (("b.example", 1), ("b.test", 1), ("sip.test", 2), ("a.b.test", 0)):
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        phone = client.wrap_bio(to_client, to_server, server_hostname=name)
        for end in (phone, tls_contexts.server_contexts[0].wrap_bio(to_server, to_client, server_side=True), phone):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
        assert phone.getpeercert(True) == der(files[index][0]), name


def test_client_uses_the_first_certificate_and_the_configured_ciphers(pki: Path) -> None:
    cipher = "ECDHE-ECDSA-AES128-GCM-SHA256"
    first, more = ({"certificate": pki / f"{name}.crt", "key": pki / f"{name}.key"} for name in ("root", "leaf"))
    options = {"more": [more], "client_ca": pki / "root.crt", "verify_servers": False}
    tls_contexts = TlsContexts(TlsSettings.model_validate({**first, **options, "ciphers": cipher}))
    for context in (*tls_contexts.server_contexts, tls_contexts.client):
        older = [each["name"] for each in context.get_ciphers() if each["protocol"] != "TLSv1.3"]
        assert older == [cipher]
    # with TLS 1.2 the client sees a rejection
    tls_contexts.client.maximum_version = ssl.TLSVersion.TLSv1_2
    # the other certificate is not trusted
    handshake_in_memory(tls_contexts.server_contexts[0], tls_contexts.client)


@pytest.mark.parametrize(("settings", "levels"), [({}, (1, 2)), ({"ciphers": "DEFAULT:@SECLEVEL=1"}, (1, 1))])
def test_only_incoming_connections_accept_weak_keys_by_default(pki: Path, settings, levels) -> None:
    tls_contexts = TlsContexts(TlsSettings(certificate=pki / "leaf.crt", key=pki / "leaf.key", **settings))
    assert (tls_contexts.server_contexts[0].security_level, tls_contexts.client.security_level) == levels


def test_1024_bit_key_is_accepted_if_the_ciphers_allow_it(tmp_path: Path) -> None:
    both = tmp_path / "both.pem"
    arguments = ("-newkey", "rsa:1024", "-nodes", "-subj", "/CN=old.test", "-keyout", "-")
    both.write_bytes(openssl("req", "-x509", *arguments))
    tls_contexts = TlsContexts(TlsSettings(certificate=both, ciphers="DEFAULT:@SECLEVEL=0"))
    assert tls_contexts.certificate_infos[0].host_names == ("old.test",)


def test_wrong_file_contents_are_explained(pki: Path, tmp_path: Path) -> None:
    crt, key = pki / "leaf.crt", pki / "leaf.key"
    locked = ["pkcs8", "-topk8", "-passout", "pass:secret", "-in", key]
    request = openssl("req", "-new", "-key", key, "-subj", "/CN=a")
    bundle = openssl("pkcs12", "-export", "-in", crt, "-inkey", key, "-passout", "pass:x")
    signed = openssl("crl2pkcs7", "-nocrl", "-certfile", crt)
    for data, reason in (
        (b" \n", "is empty"),
        (b"hello", "is not a PEM certificate"),
        (crt.read_bytes()[:300], "is truncated"),
        (crt.read_bytes() + crt.read_bytes()[:300], "is truncated"),
        (crt.read_bytes().replace(b"M", b"*M"), "has a corrupt CERTIFICATE"),
        (request, "is a certificate signing request"),
        (openssl("req", "-outform", "der", stdin=request), "is a certificate signing request"),
        (bundle, "is a PKCS#12 bundle"),
        (signed, "is a PKCS#7 bundle"),
        (openssl("pkcs7", "-outform", "der", stdin=signed), "is a PKCS#7 bundle"),
        (key.read_bytes() + request, "is a certificate signing request"),
        (key.read_bytes(), "is not a PEM certificate, but a private key"),
        (key.read_bytes().replace(b"PRIVATE", b"EC PRIVATE"), "PEM certificate, but a private key"),
    ):
        (tmp_path / "some").write_bytes(data)
        with pytest.raises(CertificateError, match=reason):
            load(tmp_path / "some", key)
    for data, reason in (
        (openssl(*locked), "some is protected by a passphrase"),
        (openssl(*locked) + (pki / "root.key").read_bytes(), "some is protected by a passphrase"),
        (openssl(*locked, "-outform", "der"), "is protected by a passphrase"),
        (openssl("ec", "-aes128", "-passout", "pass:secret", "-in", key), "is protected by a passphrase"),
        (crt.read_bytes(), "is not a PEM private key"),
        (key.read_bytes().replace(b"PRIVATE", b"PUBLIC"), "is not a PEM private key"),
        (key.read_bytes().replace(b"M", b"N", 1), "leaf.crt or its key cannot be used: "),
    ):
        (tmp_path / "some").write_bytes(data)
        with pytest.raises(CertificateError, match=reason):
            load(crt, tmp_path / "some")
    by_headers = key.read_bytes().replace(b"\n", b"\nA: b\n", 1)
    (tmp_path / "both").write_bytes(crt.read_bytes() + by_headers + (pki / "root.crt").read_bytes())
    with pytest.raises(CertificateError, match="both is protected by a passphrase"):
        load(tmp_path / "both", None)


def test_ca_files_are_accepted_in_any_encoding(pki: Path, tmp_path: Path) -> None:
    trusted = (pki / "root.crt", pki / "middle.crt")
    (tmp_path / "ca").write_bytes(b"\xef\xbb\xbf" + b"".join(map(Path.read_bytes, trusted)))
    settings = TlsSettings(
        certificate=pki / "leaf.crt", key=pki / "leaf.key", client_ca=tmp_path / "ca", server_ca=tmp_path / "ca"
    )
    tls_contexts = TlsContexts(settings)
    assert tls_contexts.server is not None
    for context in (tls_contexts.server, tls_contexts.client):
        assert {*context.get_ca_certs(True)} == {*map(der, trusted)}
    with pytest.raises(CertificateError, match='ciphers "GOOD" matches no cipher that OpenSSL supports'):
        TlsContexts(settings.model_copy(update={"ciphers": "GOOD"}))
    lines = (pki / "root.crt").read_text().splitlines()
    for valid_lines, other in product((lines[:2] + lines[3:], lines[:1] + lines[-1:]), ("server", "client")):
        (tmp_path / "ca").write_text("\n".join(valid_lines))
        with pytest.raises(CertificateError, match="ca has a corrupt CERTIFICATE"):
            TlsContexts(settings.model_copy(update={f"{other}_ca": None}))
    (tmp_path / "ca").write_bytes(b"nobody")
    with pytest.raises(CertificateError, match="is not a PEM certificate"):
        TlsContexts(settings)


@pytest.mark.usefixtures("tokyo")
def test_certificate_validity_period_is_reported(pki: Path, tmp_path: Path) -> None:
    """The server starts with an expired certificate and warns about it."""
    again = openssl("x509", "-in", pki / "leaf.crt", "-signkey", pki / "leaf.key", "-days", "0")
    (tmp_path / "old.crt").write_bytes(again)
    old = load(tmp_path / "old.crt", pki / "leaf.key")
    assert [" expired on " in warning for warning in old.validity_warnings(time.time())] == [True]
    tls_contexts = load(pki / "leaf.crt", pki / "leaf.key")
    more = [{"certificate": tmp_path / "old.crt", "key": pki / "leaf.key"}]
    both = {**more[0], "certificate": pki / "leaf.crt", "more": more}
    two = TlsContexts(TlsSettings.model_validate(both))
    assert (two.days_until_expiry, [*two.validity_warnings(time.time())]) == (0, [*old.validity_warnings(time.time())])
    not_before = 1_800_040_000  # 15 January 2027, in Tokyo the 16th
    tls_contexts.certificate_infos[0] = replace(
        tls_contexts.certificate_infos[0], not_before=not_before, not_after=not_before + 30 * DAY_S
    )
    for after, warnings in (
        (-1, ["is not valid before 2027-01-15: clients reject it until then"]),
        (0, []),
        (16 * DAY_S, []),
        (16 * DAY_S + 1, ["expires on 2027-02-14"]),
        (30 * DAY_S, ["expired on 2027-02-14: clients reject it"]),
    ):
        assert [*tls_contexts.validity_warnings(not_before + after)] == [
            f"{pki}/leaf.crt {warning}" for warning in warnings
        ]


@pytest.mark.parametrize(
    ("written", "sent"),
    [
        ("https://phone.example.com", "https://phone.example.com"),
        ("HTTPS://Phone.example.com:8443", "https://phone.example.com:8443"),
        ("http://[2001:db8::1]:8080", "http://[2001:db8::1]:8080"),
        ("http://localhost", "http://localhost"),
        ("capacitor://localhost", "capacitor://localhost"),
        ("chrome-extension://abcdefghijklmnop", "chrome-extension://abcdefghijklmnop"),
        ("file://", "file://"),
        ("null", "null"),
        ("NULL", "NULL"),  # case does not matter
        ("FILE://", "FILE://"),
        ("ws://localhost:80", "http://localhost"),
        ("ws://localhost:443", "http://localhost:443"),
        ("https://phone.example.com/", "https://phone.example.com"),
        ("https://phone.example.com/sip?a", "https://phone.example.com"),
        (" phone.example.com", "https://phone.example.com"),
        ("phone.example.com:8443", "https://phone.example.com:8443"),
        ("https://phone.example.com:443", "https://phone.example.com"),
        ("http://phone.example.com:80", "http://phone.example.com"),
        ("wss://phone.example.com:443", "https://phone.example.com"),
        ("https://büro.example", "https://xn--bro-hoa.example"),
    ],
)
def test_origins_are_normalized_as_browsers_send_them(written, sent):
    settings = StreamSettings(origins=[written])
    assert (settings.origins, settings.websocket_origin_errors) == ((sent,), [])


@pytest.mark.parametrize(
    ("origin", "warning"),
    [
        ("https://*.example.com", "has a wildcard"),
        ("*", "has a wildcard"),
        ("https://", "is not a web origin"),
        ("", "is not a web origin"),
        ("https://phone.example.com:port", "is not a web origin"),
    ],
)
def test_origin_that_can_never_match_is_reported_by_check(origin, warning):
    settings = StreamSettings(origins=[origin, "https://phone.example.com", origin])
    assert settings.origins[0] == origin
    assert [f'origins: "{origin}" {warning}' in origin_error for origin_error in settings.websocket_origin_errors] == [
        True,
        True,
    ]


@pytest.mark.parametrize(("files", "default_limit"), [(1_024, 100), (4_096, 3_096), (1 << 20, 100_000)])
def test_default_connection_limit_follows_the_open_file_limit(files, default_limit, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, files))
    assert StreamSettings().connections == default_limit
