"""Calls between SIPp on TCP or TLS and SIPp on UDP."""

from __future__ import annotations

import select
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd
from tests.e2e.conftest import run_server
from tests.e2e.sipp_runner import Sipp
from tests.support.servers.stream_phone import insecure_tls_context
from tests.support.streams.pki import certificate

pytestmark = pytest.mark.ours
CALLS = 20
OVER_TCP = ("-t", "t1")


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("sipp-streams")


@pytest.fixture(scope="module")
def ports() -> dict[str, int]:
    return {"tcp": find_free_port(), "tls": find_free_port()}


@pytest.fixture(scope="module")
def server(directory: Path, ports: dict[str, int]) -> Iterator[Sipherd]:
    path, key = certificate(directory, "sip.test")
    streams = {name: [f"127.0.0.1:{port}"] for name, port in ports.items()}
    settings = f'[tls]\ncertificate = "{path}"\nkey = "{key}"\n'
    yield from run_server(directory, stream_listen_addresses=streams, settings=settings)


@contextmanager
def tunnel(port: int) -> Iterator[int]:
    """Yield the port of a TCP-to-TLS tunnel, because Debian's SIPp has no TLS."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def carry() -> None:
            tcp_socket, far = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
            with tcp_socket, insecure_tls_context().wrap_socket(far) as far:
                far.setblocking(False)
                while True:
                    # select does not see data that TLS has already decrypted
                    ready = [far] if far.pending() else select.select([tcp_socket, far], [], [])[0]
                    for sock in ready:
                        try:
                            data = sock.recv(65_536)
                        except ssl.SSLWantReadError:  # a TLS record without SIP data
                            continue
                        if not data:
                            return
                        (far if sock is tcp_socket else tcp_socket).sendall(data)

        threading.Thread(target=carry, daemon=True).start()
        yield listener.getsockname()[1]


def call(directory: Path, server: Sipherd, port: int, streams: str) -> None:
    """Make calls between two SIPp instances; `streams` names the one that uses TCP."""
    udp = f"127.0.0.1:{server.port}"
    to = f"127.0.0.1:{port}" if streams == "caller" else udp
    options = {"caller": (), "callee": (), streams: OVER_TCP}
    uas = Sipp(directory, "uas", udp, calls=CALLS, options=options["callee"])
    target = uas.address + (";transport=tcp" if streams == "callee" else "")
    user = f"sipp-{port}-{streams}"
    register = Sipp(directory, "register_only", udp, user=user, options=("-key", "target", target))
    register.wait().check(1)
    calling = Sipp(directory, "uac", to, calls=CALLS, rate=20, user=user, options=options["caller"])
    calling.wait().check(CALLS)
    uas.wait().check(CALLS)


@pytest.mark.parametrize("streams", ["caller", "callee"])
def test_calls_between_tcp_and_udp(server, directory, ports, streams):
    call(directory, server, ports["tcp"], streams)


def test_calls_between_tls_and_udp(server, directory, ports):
    with tunnel(ports["tls"]) as port:
        call(directory, server, port, "caller")
