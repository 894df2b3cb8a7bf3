"""An HTTP/1.1 client for the lookups of policies, with persistent connections.

A request on an open connection uses no task, coroutine or asyncio timer, because those would cost
more CPU time than the rest of the SIP call. The client follows no redirects, keeps no cookies, uses
no proxy and does not decompress.

With aiohttp in its place, the benchmark's `http` call costs 2.5 times the CPU time at full load, and
1.6 times at 500 CPS (measured on a busy machine).
"""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import time
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from math import inf
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes, urlsplit

from workers.lookups.connector import MAX_CACHED_ADDRESSES, AddressCachingTcpConnector
from workers.lookups.http_response import HttpResponseParser

# idle connection lifetime: some web servers close theirs after 2 s
_IDLE_CONNECTION_TIMEOUT_S: Final = 1.5
_MAX_IDLE_CONNECTIONS: Final = 1_000
_MIN_TIMEOUT_CHECK_INTERVAL_S: Final = 0.01  # requests that expire within this time share one check
# more than a TLS record, so that OpenSSL holds back no decrypted bytes
READ_CHUNK_BYTES: Final = 65_536
_COMMON_HEADERS: Final = "User-Agent: sipherd\r\nAccept: */*\r\nAccept-Encoding: identity\r\n"
_URL_PATTERN: Final = re.compile(r"(?is)(https?://[^/?#]*)([^#]*)")
_UNSAFE_URL_CHAR_PATTERN: Final = re.compile(r"[^A-Za-z0-9%/?:@!$&'()*+,;=._~-]|%(?![0-9A-Fa-f]{2})")
_WOULD_BLOCK_ERRORS: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

# Called with the status and the body; or with 0, b"" and a TimeoutError, OSError or ValueError.
ResponseCallback = Callable[[int, bytes, Exception | None], None]


class InvalidResponse(ValueError):
    """What the server sent is not HTTP/1.1."""


class HttpOrigin(NamedTuple):
    """A web server's host and port, and the headers that are sent with every request to it."""

    host: str
    port: int
    uses_tls: bool
    headers: str


class PendingHttpRequest:
    """One HTTP request in progress, with its deadline and the callback for its response."""

    def __init__(
        self, origin: HttpOrigin, request: bytes, callback: ResponseCallback, deadline: float, may_retry: bool
    ) -> None:
        self.origin = origin
        self.request = request
        self.callback = callback
        self.deadline = deadline
        self.may_retry = may_retry
        self.connect_task: asyncio.Task[None] | None = None
        self.connection: HttpConnection | None = None

    def abort(self) -> None:
        """Abort this HTTP request by cancelling its connection attempt or closing its connection."""
        if self.connect_task is not None:
            self.connect_task.cancel()
        if self.connection is not None:
            self.connection.close()


class HttpConnection:
    """A connection to a web server, which carries one HTTP request and response at a time."""

    def __init__(self, client: HttpClient, origin: HttpOrigin, sock: socket.socket) -> None:
        self.client = client
        self.origin = origin
        self.sock = sock
        self.is_open = True
        # the rest of a request that the socket has not accepted yet
        self.unsent_request_data = b""
        self.exchange: PendingHttpRequest | None = None
        self.parser: HttpResponseParser | None = None  # None until the response begins
        self.idle_since = 0.0
        asyncio.get_running_loop().add_reader(sock.fileno(), self.on_readable)

    def send_http_request(self, pending_request: PendingHttpRequest) -> None:
        """Start sending the HTTP request of `pending_request` on this connection. Bytes that the
        socket does not accept at once are sent when it becomes writable.
        """
        self.exchange, self.parser, pending_request.connection = pending_request, None, self
        self._write(pending_request.request)
        if self.unsent_request_data:
            asyncio.get_running_loop().add_writer(self.sock.fileno(), self._on_writable)

    def _on_writable(self) -> None:
        """Send more of a request that did not fit into the socket's buffer."""
        self._write(self.unsent_request_data)
        if self.is_open and not self.unsent_request_data:
            asyncio.get_running_loop().remove_writer(self.sock.fileno())

    def _write(self, data: bytes) -> None:
        try:
            self.unsent_request_data = data[self.sock.send(data) :]
        except _WOULD_BLOCK_ERRORS:
            self.unsent_request_data = data
        except OSError:
            self._on_connection_lost(False)

    def on_readable(self) -> None:
        """Read and parse received bytes, and finish the exchange if its response is complete."""
        try:
            data = self.sock.recv(READ_CHUNK_BYTES)
        except _WOULD_BLOCK_ERRORS:
            return
        except OSError:
            self._on_connection_lost(False)
            return
        exchange = self.exchange
        if exchange is None or not data:
            self._on_connection_lost(True)
            return
        if self.parser is None:
            self.parser = HttpResponseParser(self.client.max_body_bytes)
        parser = self.parser
        try:
            if not parser.feed(data):
                return
        except ValueError as error:
            self.close()
            self.client.complete_request(exchange, 0, b"", InvalidResponse(error))
            return
        self.exchange = None
        if parser.is_connection_reusable and not self.unsent_request_data:
            self.client.keep_connection_for_reuse(self)
        else:
            self.close()
        self.client.complete_request(exchange, parser.status, parser.body, None)

    def _on_connection_lost(self, is_clean_close: bool) -> None:
        """Close the connection, and complete, retry or fail the HTTP request in progress."""
        exchange, parser, client = self.exchange, self.parser, self.client
        self.close()
        if exchange is None:
            return
        if parser is not None and parser.body_ends_at_connection_close and is_clean_close:
            client.complete_request(exchange, parser.status, parser.body, None)
        elif parser is None and exchange.may_retry:
            # The server has probably just closed an idle connection (RFC 9112 §9.3.1).
            exchange.may_retry = False
            client.send_on_new_connection(exchange)
        else:
            error = ConnectionResetError("closed before the response was complete")
            client.complete_request(exchange, 0, b"", error)

    def close(self) -> None:
        """Close the socket at once, without calling the callback of a request in progress."""
        if not self.is_open:
            return
        loop = asyncio.get_running_loop()
        loop.remove_reader(self.sock.fileno())
        if self.unsent_request_data:
            loop.remove_writer(self.sock.fileno())
        self.is_open, self.exchange, self.unsent_request_data = False, None, b""
        if isinstance(self.sock, ssl.SSLSocket):
            _send_close_notify(self.sock)
        self.sock.close()


class HttpClient:
    """An HTTP client for GET and POST requests, with a pool of persistent connections.

    A response body longer than `max_body_bytes` is truncated to `max_body_bytes` + 1 bytes.
    """

    def __init__(self, max_body_bytes: int) -> None:
        self.max_body_bytes = max_body_bytes
        self._connector = AddressCachingTcpConnector()
        self._connect_tasks: set[asyncio.Task[None]] = set()
        self._active_exchanges: set[PendingHttpRequest] = set()
        self._timer: asyncio.TimerHandle | None = None  # for the earliest deadline
        self._timeout_check_at = inf
        # in the order in which they became idle
        self._idle_connections: dict[HttpOrigin, list[HttpConnection]] = {}
        self._idle_connection_count = 0

    def trust_authorities(self, certificates: bytes) -> None:
        """Trust these CA certificates (DER) besides the system's, from the next connection on."""
        if certificates != self._connector.private_authorities:
            self._connector.private_authorities = certificates
            self.close_idle_connections(0.0)

    def request(
        self,
        url: str,
        body: bytes | None,
        content_type: str,
        seconds: float,
        callback: ResponseCallback,
        may_retry: bool,
        headers: str = "",
    ) -> None:
        """Start a POST, or a GET if `body` is None; `callback` is called once within `seconds`.

        With `may_retry`, the request is sent once more if the server closes without a response.
        """
        try:
            origin, request = build_request(url, body, content_type, headers)
        except ValueError as error:
            callback(0, b"", error)
            return
        exchange = PendingHttpRequest(origin, request, callback, time.monotonic() + seconds, may_retry)
        self._active_exchanges.add(exchange)
        if exchange.deadline < self._timeout_check_at:
            self._schedule_timeout_check(exchange.deadline)
        idle = self._idle_connections.get(origin)
        while idle:
            connection = idle.pop()
            self._idle_connection_count -= 1
            if connection.is_open:
                connection.send_http_request(exchange)
                return
        self.send_on_new_connection(exchange)

    def complete_request(
        self, pending_request: PendingHttpRequest, status: int, body: bytes, error: Exception | None
    ) -> None:
        """Complete an HTTP request by passing its response or error to its callback. Do nothing if
        it is already complete.
        """
        if pending_request in self._active_exchanges:
            self._active_exchanges.remove(pending_request)
            pending_request.connect_task = pending_request.connection = None
            pending_request.callback(status, body, error)

    def _schedule_timeout_check(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timeout_check_at = deadline
        self._timer = asyncio.get_running_loop().call_at(deadline, self._on_timer)

    def _on_timer(self) -> None:
        """Fail the requests that are past their deadline with TimeoutError."""
        now, earliest = time.monotonic(), inf
        expired = []
        for exchange in self._active_exchanges:
            if exchange.deadline <= now:
                expired.append(exchange)
            else:
                earliest = min(earliest, exchange.deadline)
        self._timer, self._timeout_check_at = None, inf
        # even if all have expired, because a callback may raise an exception
        if self._active_exchanges:
            self._schedule_timeout_check(now + _MIN_TIMEOUT_CHECK_INTERVAL_S if expired else earliest)
        for exchange in expired:
            exchange.abort()
            self.complete_request(exchange, 0, b"", TimeoutError())

    def send_on_new_connection(self, pending_request: PendingHttpRequest) -> None:
        """Start a background task that opens a new connection and sends the HTTP request on it."""
        pending_request.connection = None
        pending_request.connect_task = asyncio.create_task(self._connect_and_send(pending_request))
        self._connect_tasks.add(pending_request.connect_task)
        pending_request.connect_task.add_done_callback(self._connect_tasks.discard)

    async def _connect_and_send(self, exchange: PendingHttpRequest) -> None:
        origin = exchange.origin
        try:
            sock = await self._connector.connect(origin.host, origin.port, origin.uses_tls)
        except TimeoutError:  # the system's own timeout, which means that there is no connection
            self.complete_request(exchange, 0, b"", ConnectionError())
        except (OSError, ValueError) as error:
            self.complete_request(exchange, 0, b"", error)
        else:
            exchange.connect_task = None
            HttpConnection(self, origin, sock).send_http_request(exchange)

    def keep_connection_for_reuse(self, connection: HttpConnection) -> None:
        """Put a connection into the pool for reuse by the next request to the same server. If the
        pool is full, close the connection instead.
        """
        if self._idle_connection_count >= _MAX_IDLE_CONNECTIONS:
            connection.close()
            return
        connection.idle_since = time.monotonic()
        self._idle_connections.setdefault(connection.origin, []).append(connection)
        self._idle_connection_count += 1

    def close_idle_connections(self, idle_s: float = _IDLE_CONNECTION_TIMEOUT_S) -> None:
        """Close the connections that have been idle for `idle_s`; call this regularly."""
        cutoff = time.monotonic() - idle_s
        for origin, idle in list(self._idle_connections.items()):
            while idle and idle[0].idle_since <= cutoff:
                idle.pop(0).close()
                self._idle_connection_count -= 1
            if not idle:
                del self._idle_connections[origin]

    async def close(self) -> None:
        """Close all sockets. Requests in progress are dropped without calling their callbacks."""
        while self._active_exchanges:
            self._active_exchanges.pop().abort()
        self.close_idle_connections(0.0)
        await asyncio.gather(*self._connect_tasks, return_exceptions=True)


def describe_failure(error: Exception) -> str:
    """Return why a request has failed, or "" if there simply was no connection. The text contains no part of the URL's
    path and nothing that the server sent.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the server's certificate is not trusted: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"the TLS handshake failed: {error.reason}"
    if isinstance(error, socket.gaierror):
        return f"the host name does not resolve: {error.strerror}"
    if isinstance(error, InvalidResponse):
        return "the response is not valid HTTP"
    return (
        "the server closed the connection before its response was complete"
        if isinstance(error, ConnectionResetError)
        else ""
    )


def _send_close_notify(sock: ssl.SSLSocket) -> None:
    """Send TLS's closure alert without waiting for the server's (RFC 9112 §9.8)."""
    with suppress(OSError):
        sock.unwrap()


def build_request(url: str, body: bytes | None, content_type: str, headers: str = "") -> tuple[HttpOrigin, bytes]:
    """Build an HTTP GET or POST, and return its origin server and its bytes. Raise ValueError if
    the URL or content type is invalid. The lines in `headers` replace default ones of the same name.
    """
    parts = _URL_PATTERN.match(url)
    if parts is None or not content_type.isprintable():
        raise ValueError("invalid URL or content type")
    origin = _parse_origin(parts[1])
    target = _UNSAFE_URL_CHAR_PATTERN.sub(_percent_encode, parts[2])
    if not target.startswith("/"):
        target = "/" + target
    method, lines = "GET", origin.headers
    if body is not None:
        method, lines = "POST", f"{lines}Content-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
    if headers:
        lines = _merge_header_lines(lines, headers)
    return origin, f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + (body or b"")


def _merge_header_lines(defaults: str, overrides: str) -> str:
    by_name = {line.partition(":")[0].lower(): line for line in (defaults + overrides).split("\r\n")}
    return "\r\n".join(by_name.values())  # the last item is empty


def _percent_encode(match: re.Match[str]) -> str:
    return quote(match[0], safe="")


@lru_cache(maxsize=MAX_CACHED_ADDRESSES)
def _parse_origin(text: str) -> HttpOrigin:
    """Parse the part of a URL before the path, such as `https://user:password@host:8443`. A user
    and password become an Authorization header for Basic authentication.
    """
    url = urlsplit(text)
    if not url.hostname or not text.isprintable():
        raise ValueError("the URL has no valid host")
    host, uses_tls = url.hostname.encode("idna").decode(), url.scheme == "https"
    default_port = 443 if uses_tls else 80
    port = url.port or default_port
    authority = f"[{host}]" if ":" in host else host
    if port != default_port:
        authority += f":{port}"
    headers = f"Host: {authority}\r\n{_COMMON_HEADERS}"
    if url.username or url.password:
        credentials = unquote_to_bytes(f"{url.username}:{url.password or ''}")
        headers += f"Authorization: Basic {b64encode(credentials).decode()}\r\n"
    return HttpOrigin(host, port, uses_tls, headers)
