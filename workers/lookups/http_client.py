"""An HTTP/1.1 client for the lookups of policies, with persistent connections.

A request on an open connection needs no task and no coroutine, which would cost more than the rest
of a call. The client follows no redirects, keeps no cookies, uses no proxy and does not decompress.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from base64 import b64encode
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes, urlsplit

from workers.lookups.http_response import HttpResponseParser

# idle connection lifetime: some web servers close theirs after 2 s
IDLE_CONNECTION_TIMEOUT_S: Final = 1.5
MAX_IDLE_CONNECTIONS: Final = 1_000
ADDRESS_LIFETIME_S: Final = 10.0  # how long a host name is not resolved again
MAX_KNOWN_ORIGINS: Final = 1_000
HAPPY_EYEBALLS_DELAY_S: Final = 0.25  # RFC 8305 §5
READ_BYTES: Final = 65_536
COMMON_HEADERS: Final = "User-Agent: sipherd\r\nAccept: */*\r\nAccept-Encoding: identity\r\n"
_URL_PATTERN: Final = re.compile(r"(?is)(https?://[^/?#]*)([^#]*)")
_NEEDS_ESCAPE: Final = re.compile(r"[^A-Za-z0-9%/?:@!$&'()*+,;=._~-]|%(?![0-9A-Fa-f]{2})")

# Called with the status and the body; or with 0, b"" and a TimeoutError, OSError or ValueError.
ResponseCallback = Callable[[int, bytes, Exception | None], None]


class Origin(NamedTuple):
    """A web server, and the headers that every request to it has."""

    host: str
    port: int
    uses_tls: bool
    headers: str


class Exchange:
    """One HTTP request in progress, with its timeout and the callback for its response."""

    def __init__(self, origin: Origin, request: bytes, callback: ResponseCallback) -> None:
        self.origin = origin
        self.request = request
        self.callback: ResponseCallback | None = callback  # None once it has been called
        self.may_repeat = False
        self.timer: asyncio.TimerHandle | None = None
        self.connect_task: asyncio.Task[None] | None = None
        self.connection: HttpConnection | None = None

    def finish(self, status: int, body: bytes, error: Exception | None) -> None:
        """Pass the HTTP response or the error to the callback, unless it was called already."""
        callback, self.callback = self.callback, None
        if callback is not None:
            if self.timer is not None:
                self.timer.cancel()
            self.timer = self.connect_task = self.connection = None
            callback(status, body, error)

    def time_out(self) -> None:
        """Stop connecting or waiting, and report a TimeoutError."""
        if self.connect_task is not None:
            self.connect_task.cancel()
        if self.connection is not None:
            self.connection.close()
        self.finish(0, b"", TimeoutError())


class HttpConnection(asyncio.BufferedProtocol):
    """A connection to a web server, which carries one HTTP request and response at a time."""

    def __init__(self, client: HttpClient, origin: Origin) -> None:
        self.client = client
        self.origin = origin
        self.transport: Any = None
        self.exchange: Exchange | None = None
        self.parser: HttpResponseParser | None = None  # None until the response begins
        self.idle_since = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self.transport = transport

    def send(self, exchange: Exchange) -> None:
        """Send a request."""
        self.exchange, self.parser, exchange.connection = exchange, None, self
        self.transport.write(exchange.request)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next read, which all connections share."""
        return self.client.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Parse received bytes, and finish the exchange if its response is complete."""
        exchange = self.exchange
        if exchange is None:  # nothing was requested
            self.close()
            return
        parser = self.parser = self.parser or HttpResponseParser(self.client.max_body)
        try:
            if not parser.feed(self.client.read_buffer[:nbytes].tobytes()):
                return
        except ValueError as error:
            self.close()
            exchange.finish(0, b"", error)
            return
        self.exchange = None
        if parser.is_reusable and not self.transport.get_write_buffer_size():
            self.client.keep_idle(self)
        else:
            self.close()
        exchange.finish(parser.status, parser.body, None)

    def connection_lost(self, exc: Exception | None) -> None:
        """Complete, retry or fail the HTTP request in progress when the connection closes."""
        exchange, parser, self.exchange = self.exchange, self.parser, None
        if exchange is None:
            return
        if parser is not None and parser.ends_with_connection and exc is None:
            exchange.finish(parser.status, parser.body, None)
        elif parser is None and exchange.may_repeat:
            # The server has probably just closed an idle connection (RFC 9112 §9.3.1).
            exchange.may_repeat = False
            self.client.connect(exchange)
        else:
            exchange.finish(0, b"", ConnectionError("closed before the response was complete"))

    def close(self) -> None:
        """Close the connection at once, without calling the callback of a request in progress."""
        self.exchange = None
        self.transport.abort()


class HttpClient:
    """An HTTP client for GET and POST requests, with a pool of persistent connections.

    A response body longer than `max_body` is truncated to `max_body` + 1 bytes.
    """

    def __init__(self, max_body: int) -> None:
        self.max_body = max_body
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        self._idle_connections: dict[
            Origin, list[HttpConnection]
        ] = {}  # the last one was used last
        self._idle_count = 0
        self._last_address_by_origin: dict[
            Origin, tuple[str, float]
        ] = {}  # the last that worked, and its expiry

    def request(
        self,
        url: str,
        body: bytes | None,
        content_type: str,
        seconds: float,
        callback: ResponseCallback,
        may_repeat: bool,
    ) -> None:
        """Start a POST, or a GET if `body` is None; `callback` is called once within `seconds`.

        With `may_repeat`, the request is sent once more if the server closes without a response.
        """
        try:
            exchange = Exchange(*build_request(url, body, content_type), callback)
        except ValueError as error:
            callback(0, b"", error)
            return
        loop = asyncio.get_running_loop()
        exchange.may_repeat = may_repeat
        exchange.timer = loop.call_later(seconds, exchange.time_out)
        idle = self._idle_connections.get(exchange.origin)
        while idle:
            connection = idle.pop()
            self._idle_count -= 1
            if not connection.transport.is_closing():
                connection.send(exchange)
                return
        self.connect(exchange)

    def connect(self, exchange: Exchange) -> None:
        """Send a request on a new connection."""
        exchange.connection = None
        exchange.connect_task = asyncio.create_task(self._connect_and_send(exchange))

    async def _connect_and_send(self, exchange: Exchange) -> None:
        origin, now = exchange.origin, asyncio.get_running_loop().time()
        address, expires_at = self._last_address_by_origin.get(origin, ("", 0.0))
        connection = None
        try:
            if now < expires_at:
                connection = await self._try_address(origin, address)
            if connection is None:
                connection = await self._open(origin, origin.host)
                self._remember_address(connection, now + ADDRESS_LIFETIME_S)
        except (OSError, ValueError) as error:
            # The system's own TimeoutError means that there is no connection.
            exchange.finish(0, b"", ConnectionError() if isinstance(error, TimeoutError) else error)
            return
        exchange.connect_task = None
        if connection.transport.is_closing():
            exchange.finish(0, b"", ConnectionError("closed before the request was sent"))
        else:
            connection.send(exchange)

    async def _try_address(self, origin: Origin, address: str) -> HttpConnection | None:
        """Connect to the address that worked last; return None if it fails or is slow."""
        try:
            async with asyncio.timeout(4 * HAPPY_EYEBALLS_DELAY_S):
                return await self._open(origin, address)
        except OSError:
            self._last_address_by_origin.pop(origin, None)
            return None

    async def _open(self, origin: Origin, host: str) -> HttpConnection:
        _, connection = await asyncio.get_running_loop().create_connection(
            lambda: HttpConnection(self, origin),
            host,
            origin.port,
            ssl=_tls_context() if origin.uses_tls else None,
            server_hostname=origin.host.rstrip(".") if origin.uses_tls else None,
            happy_eyeballs_delay=HAPPY_EYEBALLS_DELAY_S,
        )
        return connection

    def _remember_address(self, connection: HttpConnection, expires_at: float) -> None:
        peer = connection.transport.get_extra_info("peername")
        if len(self._last_address_by_origin) >= MAX_KNOWN_ORIGINS:
            self._last_address_by_origin.clear()
        if peer and peer[0] != connection.origin.host:
            self._last_address_by_origin[connection.origin] = peer[0], expires_at

    def keep_idle(self, connection: HttpConnection) -> None:
        """Keep a connection for the next request to its server."""
        if self._idle_count >= MAX_IDLE_CONNECTIONS:
            connection.close()
            return
        connection.idle_since = asyncio.get_running_loop().time()
        self._idle_connections.setdefault(connection.origin, []).append(connection)
        self._idle_count += 1

    def close_idle_connections(self, idle_s: float = IDLE_CONNECTION_TIMEOUT_S) -> None:
        """Close the connections that have been idle for `idle_s`; call this regularly."""
        cutoff = asyncio.get_running_loop().time() - idle_s
        for origin, idle in list(self._idle_connections.items()):
            while idle and idle[0].idle_since <= cutoff:
                idle.pop(0).transport.close()
                self._idle_count -= 1
            if not idle:
                del self._idle_connections[origin]


def build_request(url: str, body: bytes | None, content_type: str) -> tuple[Origin, bytes]:
    """Return the server and the bytes of a GET or POST; raise ValueError if they are invalid."""
    parts = _URL_PATTERN.match(url)
    if parts is None or not content_type.isprintable():
        raise ValueError("invalid URL or content type")
    origin = _parse_origin(parts[1])
    target = _NEEDS_ESCAPE.sub(_percent_encode, parts[2])
    if not target.startswith("/"):
        target = "/" + target
    if body is None:
        return origin, f"GET {target} HTTP/1.1\r\n{origin.headers}\r\n".encode()
    about_body = f"Content-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
    return origin, f"POST {target} HTTP/1.1\r\n{origin.headers}{about_body}\r\n".encode() + body


def _percent_encode(match: re.Match[str]) -> str:
    return quote(match[0], safe="")


@lru_cache(maxsize=MAX_KNOWN_ORIGINS)
def _parse_origin(text: str) -> Origin:
    """Parse a URL that ends before its path. A user and password become Basic authentication."""
    url = urlsplit(text)
    if not url.hostname or not text.isprintable():
        raise ValueError("the URL has no valid host")
    host, uses_tls = url.hostname.encode("idna").decode(), url.scheme == "https"
    default_port = 443 if uses_tls else 80
    port = url.port or default_port
    authority = f"[{host}]" if ":" in host else host
    if port != default_port:
        authority += f":{port}"
    headers = f"Host: {authority}\r\n{COMMON_HEADERS}"
    if url.username or url.password:
        credentials = unquote_to_bytes(f"{url.username}:{url.password or ''}")
        headers += f"Authorization: Basic {b64encode(credentials).decode()}\r\n"
    return Origin(host, port, uses_tls, headers)


@cache
def _tls_context() -> ssl.SSLContext:
    """Return the context that verifies servers against the system's certificate authorities."""
    context = ssl.create_default_context()
    context.set_alpn_protocols(["http/1.1"])
    return context
