"""The sockets of a simulated user agent: UDP, or a TCP, TLS or WebSocket connection that is reopened when it breaks."""

from __future__ import annotations

import re
import selectors
import socket
import ssl
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Final

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import UserAgent
from loadtests.reliability.ledger.traffic import VIRTUAL_IP

PORT_BY_TRANSPORT: Final = {"udp": 5060, "tcp": 5060, "tls": 5061, "wss": 443}
_SO_RCVBUFFORCE: Final = 33
_CONTENT_LENGTH_PATTERN: Final = re.compile(rb"(?i)\ncontent-length: *(\d+)")
_WEBSOCKET_UPGRADE: Final = (
    f"GET / HTTP/1.1\r\nHost: {VIRTUAL_IP}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: sip\r\n\r\n"
).encode()


class DatagramLink:
    """A UDP socket. Its key in `selector` has the function to call when it is ready."""

    def __init__(
        self,
        agent: UserAgent,
        selector: selectors.BaseSelector,
        deliver: Callable[[bytes], object],
        server: str = VIRTUAL_IP,
    ) -> None:
        self._selector, self._deliver = selector, deliver
        self._server_address = server, PORT_BY_TRANSPORT["udp"]
        self._response_address = self._server_address
        self._socket = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 4 << 20)  # a carrier has thousands of calls
        self._socket.bind(agent.address)
        selector.register(self._socket, selectors.EVENT_READ, self._on_ready)

    def send(self, data: bytes) -> None:
        with suppress(OSError):  # no node has the address
            self._socket.sendto(data, self._response_address if data.startswith(b"SIP/") else self._server_address)

    def close(self) -> None:
        self._selector.unregister(self._socket)
        self._socket.close()

    def _on_ready(self) -> None:
        with suppress(BlockingIOError):
            while self._socket.fileno() >= 0:
                data, source = self._socket.recvfrom(65_535)
                if source[1] != self._server_address[1]:  # a node's probe of its connection, with rport (RFC 3581)
                    self._response_address = source
                self._deliver(data)
                self._response_address = self._server_address


class GatewayLink(DatagramLink):
    """A UDP socket and a TCP listener. Like FreeSWITCH, it never opens a connection for a response.

    A response goes on the connection of the original request, and its repetition on that of the retransmission.
    """

    def __init__(self, agent: UserAgent, selector: selectors.BaseSelector, deliver: Callable[[bytes], object]) -> None:
        super().__init__(agent, selector, deliver)
        self._listener = socket.create_server(agent.address)
        selector.register(self._listener, selectors.EVENT_READ, self._accept)
        self._unread_by_connection: dict[socket.socket, bytes] = {}
        self._connection_by_transaction: dict[tuple[str, str], socket.socket] = {}  # by branch and method

    def send(self, data: bytes) -> None:
        message = ReceivedSipMessage(data)
        connection = self._connection_by_transaction.get((message.branch, message.method))
        if connection is None:
            super().send(data)
        else:
            with suppress(OSError):
                connection.sendall(data)

    def close(self) -> None:
        super().close()
        for sock in (self._listener, *self._unread_by_connection):
            self._selector.unregister(sock)
            sock.close()

    def _accept(self) -> None:
        connection = self._listener.accept()[0]
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._unread_by_connection[connection] = b""
        self._selector.register(connection, selectors.EVENT_READ, partial(self._read, connection))

    def _read(self, connection: socket.socket) -> None:
        data = b""
        with suppress(OSError):
            data = connection.recv(65_535)
        unread = self._unread_by_connection.pop(connection) + data
        if not data:
            self._selector.unregister(connection)
            connection.close()
            return
        while (bounds := _find_message(unread)) and bounds[1] <= len(unread):
            message, unread = unread[: bounds[1]].lstrip(), unread[bounds[1] :]
            if message:
                self._deliver_request(connection, message)
        self._unread_by_connection[connection] = unread

    def _deliver_request(self, connection: socket.socket, data: bytes) -> None:
        request = ReceivedSipMessage(data)
        key = request.branch, request.method
        original = self._connection_by_transaction.get(key, connection)
        self._connection_by_transaction[key] = connection
        self._deliver(data)
        self._connection_by_transaction[key] = original


@cache
def _tls_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


class StreamLink:
    """A connection without keepalives. After it breaks, the phone reconnects and registers again."""

    reconnect_delay_s = 0.05

    def __init__(self, agent: UserAgent, selector: selectors.BaseSelector, deliver: Callable[[bytes], object]) -> None:
        self._agent, self._selector, self._deliver = agent, selector, deliver
        self._is_websocket = agent.transport == "wss"
        self._is_closed = False
        self._connect()

    def send(self, data: bytes) -> None:
        # The mask of the WebSocket frame is zero.
        self._unsent += struct.pack("!BBHI", 0x81, 0xFE, len(data), 0) + data if self._is_websocket else data
        with suppress(OSError):  # the next read reports it
            self._flush()

    def close(self) -> None:
        self._is_closed = True
        self._disconnect()

    def _connect(self) -> None:
        self._socket = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.bind((self._agent.address[0], 0))
        self._socket.connect_ex((VIRTUAL_IP, PORT_BY_TRANSPORT[self._agent.transport]))
        self._state, self._unsent, self._unread = "connecting", b"", b""
        self._selector.register(self._socket.fileno(), selectors.EVENT_WRITE, self._on_ready)

    def _disconnect(self) -> None:
        if self._state != "broken":
            self._state = "broken"
            self._selector.unregister(self._socket.fileno())
            self._socket.close()

    def _reconnect(self) -> None:
        if not self._is_closed:
            self._connect()
            self._agent.register(lambda *_: None)

    def _on_ready(self) -> None:
        try:
            self._continue_handshakes()
            while data := self._socket.recv(65_535):
                self._unread += data
                self._deliver_messages()
        except (BlockingIOError, ssl.SSLWantReadError):
            return
        except OSError:
            pass
        self._disconnect()
        self._agent.scheduler.call_later(self.reconnect_delay_s, self._reconnect)

    def _continue_handshakes(self) -> None:
        if self._state == "connecting":
            self._socket.getpeername()  # raises if the connection has failed
            self._selector.modify(self._socket.fileno(), selectors.EVENT_READ, self._on_ready)
            if self._agent.transport != "tcp":
                self._socket = _tls_context().wrap_socket(self._socket, do_handshake_on_connect=False)
            self._state = "connected"
        if self._state == "connected":
            if isinstance(self._socket, ssl.SSLSocket):
                self._socket.do_handshake()
            if self._is_websocket:
                self._socket.sendall(_WEBSOCKET_UPGRADE)
            self._state = "upgrading" if self._is_websocket else "open"
            self._flush()

    def _flush(self) -> None:
        if self._state == "open" and self._unsent:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]

    def _deliver_messages(self) -> None:
        while bounds := (_find_frame if self._is_websocket and self._state == "open" else _find_message)(self._unread):
            start, end = bounds
            if end > len(self._unread):
                return
            message, self._unread = self._unread[start:end].lstrip(), self._unread[end:]
            if self._state == "upgrading":
                self._state = "open"
                self._flush()
            elif b"SIP/2.0" in message:
                self._deliver(message)


def _find_message(data: bytes) -> tuple[int, int] | None:
    head, separator, _ = data.partition(b"\r\n\r\n")
    length = _CONTENT_LENGTH_PATTERN.search(head)
    return (0, len(head + separator) + (int(length[1]) if length else 0)) if separator else None


def _find_frame(data: bytes) -> tuple[int, int] | None:
    if len(data) < 4:
        return None
    return (4, 4 + int.from_bytes(data[2:4])) if data[1] == 126 else (2, 2 + data[1])
