"""Large requests are sent over UDP, and over TCP only if that gets no response."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import Sipherd
from loadtests.phones.phone import Phone
from loadtests.phones.wire import ReceivedSipMessage
from tests.e2e.conftest import run_server

pytestmark = pytest.mark.ours
LIMIT = 3_000
LONG_HEADER = "Identity: " + "y" * LIMIT + "\r\n"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sipherd]:
    streams = {"tcp": [f"127.0.0.1:{find_free_port()}"]}
    settings = f"[streams]\nudp_bytes = {LIMIT}\n"
    directory = tmp_path_factory.mktemp("large")
    yield from run_server(directory, stream_listen_addresses=streams, settings=settings)


def first_bytes(listener: socket.socket) -> ReceivedSipMessage:
    listener.settimeout(20)
    connection, _ = listener.accept()
    with connection:
        return ReceivedSipMessage(connection.recv(65_535))


def test_large_request_without_a_response_is_sent_over_tcp(server):
    port = find_free_port()
    with socket.create_server(("127.0.0.1", port)) as carrier, Phone("large", (server.host, server.port)) as caller:
        caller.send(caller.build_invite(f"sip:1@127.0.0.1:{port}", LONG_HEADER))
        data = first_bytes(carrier)
        assert data.method == "INVITE"
        assert data.get("Via").startswith("SIP/2.0/TCP")


def test_large_request_with_a_response_stays_on_udp(server):
    with (
        Phone("carrier", (server.host, server.port)) as carrier,
        socket.create_server(carrier.sock.getsockname()) as listener,
        Phone("caller", (server.host, server.port)) as caller,
    ):
        invite = caller.build_invite(f"sip:1@{carrier.address}", LONG_HEADER)
        caller.send(invite)
        carrier.respond(carrier.expect(method="INVITE"), 486, "Busy Here")
        assert caller.expect(486, "INVITE")
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):  # TCP was not tried first either
            listener.accept()


def test_large_request_reaches_a_carrier_without_tcp(server):
    with Phone("carrier", (server.host, server.port)) as carrier, Phone("caller", (server.host, server.port)) as caller:
        port = carrier.sock.getsockname()[1]
        for headers, params in ((LONG_HEADER, ""), (LONG_HEADER, ";transport=udp"), ("", "")):
            caller.send(caller.build_invite(f"sip:1@127.0.0.1:{port}{params}", headers))
            packet = carrier.expect(method="INVITE")
            assert packet.get("Via").startswith("SIP/2.0/UDP")
            carrier.respond(packet, 486, "Busy Here")
            assert caller.expect(486, "INVITE")
            carrier.expect(method="ACK")
            carrier.discard_received()
            caller.discard_received()
