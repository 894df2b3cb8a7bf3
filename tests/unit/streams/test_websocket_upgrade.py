"""SIP over WebSocket, from the HTTP upgrade on, with wsproto as the browser."""

from __future__ import annotations

import socket
import struct

import pytest
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, Ping, RejectConnection, Request, TextMessage

from proxy.constants import WS
from proxy.limits.counters import CONNECTIONS_CLOSED_FOR_BAD_SIP
from proxy.sip.browsers import is_browser
from tests.support.streams.loop_harness import REQUEST, RESPONSE, Harness, from_ring, harness
from workers.streams.websocket_upgrade import WebSocketUpgrade


class Browser:
    def __init__(self, server: Harness, origin: str = "https://phone.test", protocol: str = "sip"):
        self.server, self.socket = server, server.connect()
        self.ws = WSConnection(ConnectionType.CLIENT)
        upgrade = Request(
            host="sip.test", target="/", subprotocols=[protocol], extra_headers=[(b"Origin", origin.encode())]
        )
        self.socket.sendall(self.ws.send(upgrade))
        self.first = self.events()[0]

    def events(self) -> list[object]:
        self.server.run_iterations()
        self.ws.receive_data(self.socket.recv(65_536))
        return list(self.ws.events())

    def send(self, text: bytes) -> None:
        self.socket.sendall(self.ws.send(TextMessage(text.decode())))
        self.server.run_iterations()


def test_request_and_response_over_websocket() -> None:
    with harness(transport=WS) as server:
        browser = Browser(server)
        assert isinstance(browser.first, AcceptConnection)
        assert browser.first.subprotocol == "sip"
        without_length = (REQUEST % (1, 1)).replace(b"Content-Length: 0\r\n", b"")
        browser.send(without_length)
        source, data = server.workers.messages[0]
        assert data == without_length
        server.send(from_ring(source), RESPONSE % (1, 1))
        assert [event.data for event in browser.events()] == [(RESPONSE % (1, 1)).decode()]
        server.send(from_ring(source), (RESPONSE % (1, 1)).replace(b"OK", b"B\xf6b"))
        assert b"B\xf6b" in browser.events()[0].data, "invalid UTF-8 is sent as a binary frame"
        browser.send(b"\r\n\r\n")
        assert [event.data for event in browser.events()] == ["\r\n"]
        browser.socket.close()


@pytest.mark.parametrize("origin", [b"Origin: https://any.test\r\n", b""])
def test_connection_with_an_origin_is_marked_as_a_browsers(origin: bytes) -> None:
    with harness(transport=WS) as server:
        client, request = server.connect(), REQUEST % (1, 1)
        frame = b"\x81\xfe" + len(request).to_bytes(2, "big") + bytes(4) + request  # masked with zeros
        client.sendall(HANDSHAKE + origin + b"\r\n" + frame)
        server.run_iterations()
        assert is_browser(from_ring(server.workers.messages[0][0])) == bool(origin)
        client.close()


def test_idle_websocket_is_pinged() -> None:
    with harness(transport=WS) as server:
        browser = Browser(server)
        server.loop.timers.fire_due(server.loop.now + 21)
        assert [type(event) for event in browser.events()] == [Ping]
        browser.socket.close()


@pytest.mark.parametrize(
    ("frame", "expected"),
    [
        (b"\x89\x82\0\0\0\0hi", b"\x8a\x02hi"),  # a ping
        (b"\x88\x85\0\0\0\0\x0f\xa1bye", b"\x88\x05\x0f\xa1bye"),  # a Close frame with a reason
        (b"\x82\x83\0\0\0\0\r\n\0", b"\x81\x02\r\n"),  # a keepalive in a binary frame
        (b"\x81\x05hello", b"\x88\x13\x03\xeaincorrect masking"),  # a protocol error: 1002
    ],
)
def test_control_and_keepalive_frames_get_a_response(frame: bytes, expected: bytes) -> None:
    with harness(transport=WS) as server:
        browser = Browser(server)
        browser.socket.sendall(frame)
        server.run_iterations()
        assert browser.socket.recv(99) == expected
        assert bool(server.loop.connections) == (expected[0] != 0x88)
        assert server.counters.values.get(CONNECTIONS_CLOSED_FOR_BAD_SIP, 0) == (frame[0] == 0x81)
        browser.socket.close()


def test_incomplete_frame_times_out_with_going_away() -> None:
    """No Close frame is sent if the client has already disconnected."""
    with harness(transport=WS) as server:
        slow, closing = Browser(server).socket, Browser(server).socket
        for sock in (slow, closing):
            sock.sendall(b"\x81\x85\0\0\0\0he")
        server.run_iterations(2)
        connections = [*server.loop.connections.values()]
        closing.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        closing.close()
        server.loop.timers.fire_due(server.loop.now + 4.5)
        assert (slow.recv(99), server.loop.connections) == (b"\x88\x02\x03\xe9", {})
        assert [connection.partial_message_bytes() for connection in connections] == [0, 0], (
            "buffers are released, because timers still reference the connections"
        )
        slow.close()


@pytest.mark.parametrize(("settings", "status"), [({"protocol": "chat"}, 400), ({"origin": "https://evil.test"}, 403)])
def test_wrong_subprotocol_or_origin_is_rejected(settings: dict[str, str], status: int) -> None:
    with harness(transport=WS, origins=("https://phone.test",)) as server:
        browser = Browser(server, **settings)
        assert isinstance(browser.first, RejectConnection)
        assert browser.first.status_code == status
        browser.socket.close()


def test_each_allowed_origin_is_accepted() -> None:
    origins = ("https://phone.test", "https://desk.test")
    with harness(transport=WS, origins=origins) as server:
        for origin in origins:
            browser = Browser(server, origin)
            assert isinstance(browser.first, AcceptConnection)
            browser.socket.close()


HANDSHAKE = (
    b"GET / HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Protocol: msrp\r\nSec-WebSocket-Protocol: sip, xmpp\r\n"
)


def test_subprotocols_on_several_lines_and_version_negotiation() -> None:
    with harness(transport=WS) as server, server.connect() as one, server.connect() as old:
        one.sendall(HANDSHAKE + b"\r\n")
        old.sendall(HANDSHAKE.replace(b"Version: 13", b"Version: 8") + b"\r\n")
        server.run_iterations()
        assert one.recv(4096).startswith(b"HTTP/1.1 101 ")
        assert old.recv(4096) == (
            b"HTTP/1.1 426 Upgrade Required\r\nContent-Length: 0\r\nConnection: close\r\n"
            b"Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\r\n"
        )


@pytest.mark.parametrize(
    ("old", "new", "status"),
    [
        (b"Upgrade: websocket", b"Upgrade: WebSocket", b"101"),
        (b"https://phone", b"HTTPS://PHONE", b"101"),
        (b"Origin", b"Referer", b"403"),
        (b"-Key", b"-Lock", b"426"),
    ],
)
def test_fragmented_upgrade_request_needs_an_origin_and_a_key(old: bytes, new: bytes, status: bytes):
    upgrade = WebSocketUpgrade(("https://Phone.test",))
    request = (HANDSHAKE + b"Origin: https://phone.test\r\n\r\n").replace(old, new)
    assert (upgrade.feed(request[:30]), upgrade.feed(request[30:])) == (None, status == b"101")
    assert upgrade.response[9:12] == status


@pytest.mark.parametrize(
    ("lines", "source"),
    [
        (b"X-Forwarded-For: 198.51.100.7\r\n", b"198.51.100.7"),
        (b"X-Forwarded-For: 192.0.2.66, 198.51.100.7:4711, 127.0.0.9\r\n", b"198.51.100.7"),
        (b"X-Forwarded-For: a, b, 198.51.100.7, 127.0.0.8, 127.0.0.9\r\n", b"198.51.100.7"),
        (b"X-Forwarded-For: 192.0.2.66\r\nX-Forwarded-For: ::ffff:198.51.100.7\r\n", b"198.51.100.7"),
        (b"X-Forwarded-For: [2001:db8::7]:443\r\n", b"2001:db8::7"),
        (b"X-Forwarded-For: 2001:db8::7\r\n", b"2001:db8::7"),
        (b"X-Forwarded-For: 198.51.100.7, ,\r\n", b"198.51.100.7"),
        (b"X-Forwarded-For: 192.0.2.66, unknown\r\n", b"127.0.0.1"),
        (b"", b"127.0.0.1"),
    ],
)
def test_forwarded_address_is_used_only_from_trusted_proxies(lines: bytes, source: bytes) -> None:
    request = REQUEST % (1, 1)
    frame = b"\x81\xfe" + len(request).to_bytes(2, "big") + bytes(4) + request
    for proxies, expected in ((("127.0.0.0/8",), source), ((), b"127.0.0.1")):
        with harness(transport=WS, proxies=proxies) as server, server.connect() as browser:
            browser.sendall(HANDSHAKE + lines + b"\r\n" + frame)
            server.run_iterations()
            ((address, data),) = server.workers.messages
            assert (address.host, address.transport, data) == (expected, WS, request)
            assert address.port == browser.getsockname()[1]


def test_per_source_limit_applies_behind_a_reverse_proxy() -> None:
    lines = HANDSHAKE + b"X-Forwarded-For: 198.51.100.7\r\n\r\n"
    with harness(transport=WS, proxies=("127.0.0.0/8",), per_source=1) as server:
        responses = []
        with server.connect() as one, server.connect() as two:
            for browser in (one, two):
                browser.sendall(lines)
                server.run_iterations()
                responses.append(browser.recv(4096)[9:12])
        assert responses == [b"101", b"503"]


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (HANDSHAKE.replace(b"websocket", b"h2c") + b"\r\n", b"426 Upgrade Required"),
        (HANDSHAKE + b"Transfer-Encoding: gzip\r\n\r\n", b"501 Not Implemented"),
        (HANDSHAKE + b"X: " + bytes(16_384), b"431 Request Header Fields Too Large"),
        (b"\x16\x03\x01\r\n\r\n", b"400 Bad Request"),
    ],
)
def test_non_websocket_request_gets_an_http_error(data: bytes, status: bytes) -> None:
    with harness(transport=WS) as server, server.connect() as phone:
        phone.sendall(data)
        server.run_iterations()
        assert phone.recv(4096).startswith(b"HTTP/1.1 " + status)
        assert not server.loop.connections
