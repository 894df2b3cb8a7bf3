"""A scripted phone with one TCP, TLS or WebSocket connection."""

from __future__ import annotations

import socket
import time
from collections import deque

from wsproto import ConnectionType, WSConnection
from wsproto.events import Message, Ping, Request, TextMessage

from loadtests.phones.phone import Phone
from loadtests.phones.tcp_tls_phones import insecure_tls_context
from proxy.streams.framing import SipStreamFramer


class StreamPhone(Phone):
    """A `Phone` that opens a connection and advertises an unreachable address."""

    def __init__(
        self,
        user: str,
        server: tuple[str, int],
        transport: str = "TCP",
        local: str = "",
        proxy_header: bytes = b"",
        http_headers: tuple[tuple[str, str], ...] = (),
    ) -> None:
        super().__init__(user, server)
        self.local, self.proxy_header, self.http_headers = local, proxy_header, http_headers
        self.sock.close()
        self.transport = transport
        self.framer = SipStreamFramer()
        self.waiting: deque[bytes] = deque()
        self.address = f"{user}.invalid"
        self.contact = f"<sip:{user}@{self.address};transport={transport.lower()}>"
        self.connect()

    def connect(self) -> None:
        """Open or reopen the connection."""
        self.sock = socket.create_connection(self.server, 20, (self.local, 0) if self.local else None)
        if self.proxy_header:
            self.sock.sendall(self.proxy_header)
        if self.transport in ("TLS", "WSS"):
            self.sock = insecure_tls_context().wrap_socket(self.sock)
        self.ws = WSConnection(ConnectionType.CLIENT) if self.transport in ("WS", "WSS") else None
        self.partial_message = b""
        if self.ws:
            upgrade = Request(host="sip.test", target="/", subprotocols=["sip"], extra_headers=list(self.http_headers))
            self.sock.sendall(self.ws.send(upgrade))
            self.ws.receive_data(self.sock.recv(65_536))
            next(self.ws.events())

    def send(self, data: str | bytes, destination: tuple[str, int] | None = None) -> None:
        raw = data.encode("utf-8", "surrogateescape") if isinstance(data, str) else data
        self.sock.sendall(self.ws.send(TextMessage(raw.decode())) if self.ws else raw)

    def receive_raw(self, timeout: float = 2.0) -> bytes | None:
        deadline = time.monotonic() + timeout
        while not self.waiting:
            self.sock.settimeout(max(deadline - time.monotonic(), 0.001))
            try:
                data = self.sock.recv(65_535)
            except (TimeoutError, ConnectionError):
                return None
            if not data:
                return None
            self.waiting.extend(self.messages(data))
        return self.waiting.popleft()

    def messages(self, data: bytes) -> list[bytes]:
        """Return the messages that this data completes."""
        if self.ws is None:
            return self.framer.feed(data)
        self.ws.receive_data(data)
        messages = []
        for event in self.ws.events():
            if isinstance(event, Ping):
                self.sock.sendall(self.ws.send(event.response()))
            elif isinstance(event, Message):
                self.partial_message += event.data.encode()
                if event.message_finished:
                    messages.append(self.partial_message)
                    self.partial_message = b""
        return messages
