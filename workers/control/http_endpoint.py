"""The control process's minimal HTTP server: one request per connection, parsed by h11.

A missing `Host` header is tolerated although HTTP/1.1 requires it, because scripts often omit it.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Any, ClassVar, Final, NamedTuple

import h11

from proxy.limits.source_keys import parse_source_key
from workers.control.child_processes import CommandResponseBody
from workers.control.connections import READ_CHUNK_BYTES, BufferedSocketStream, ServerWithConnectionLimit
from workers.runtime.logs import Log
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint

MAX_HEADER_BYTES: Final = 16_384
MAX_BODY_BYTES: Final = 1 << 20
REQUEST_READ_TIMEOUT_S: Final = 5.0  # time allowed for receiving a request
_DISCARD_BODY_TIMEOUT_S: Final = 2.0  # time allowed for sending the rest of a rejected request
_TEXT_PLAIN: Final = "text/plain; charset=utf-8"
_STATUS_CONTINUE: Final = HTTPStatus.CONTINUE
READ_ONLY_HTTP_METHODS: Final = (b"GET", b"HEAD")
END_OF_HEADERS: Final = re.compile(rb"\n\r?\n")
_HOST_HEADER_PATTERN: Final = re.compile(rb"\nhost:", re.IGNORECASE)
MAX_BODY_CHUNKS: Final = 2_048  # chunks in one request body
_BODY_CHUNKS_PER_LOOP_YIELD: Final = 32  # yield to the event loop after this many chunks
BASIC_CHALLENGE: Final = 'Basic realm="sipherd"'
AUTH_FAILURE_DELAY_S: Final = 1.0  # delay after a wrong password
# concurrent delays per source; at this limit its passwords are not checked
MAX_AUTH_DELAYS_PER_SOURCE: Final = 8

BIND_RETRY_DELAY_S: Final = 5.0  # delay before retrying a failed bind
ACCEPT_RETRY_DELAY_S: Final = 1.0  # delay before accepting again after accept() has failed
LISTEN_BACKLOG: Final = 128


async def _keep_listening(
    address: Endpoint, connections: ServerWithConnectionLimit, log_messages: tuple[str, str], log: Log
) -> None:
    """Listen on `address` until cancelled, retrying while it is in use or unavailable.

    `log_messages` holds the log messages for success and failure. A failure is not fatal, because
    the same process also serves `sipherd ctl`.
    """
    success_message, failure_message = log_messages
    last_error, listener = "", None
    while True:
        try:
            if listener is None:
                listener = _listen(address)
                log.info(success_message, address=str(address))
            connections.listen(listener)
        except (OSError, MemoryError) as error:
            reason = getattr(error, "strerror", None) or repr(error)
            if last_error != (last_error := reason):
                log.error(failure_message, address=str(address), reason=last_error)
        await asyncio.sleep(BIND_RETRY_DELAY_S if listener is None else ACCEPT_RETRY_DELAY_S)


def _listen(address: Endpoint) -> socket.socket:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    listener = socket.create_server((address.host, address.port), family=family, backlog=LISTEN_BACKLOG)
    listener.setblocking(False)
    return listener


class HttpResponse(NamedTuple):
    """An HTTP response: status, body, content type and extra headers."""

    status: HTTPStatus
    body: CommandResponseBody
    content_type: str = _TEXT_PLAIN
    headers: tuple[tuple[str, str], ...] = ()


class HttpRejection(Exception):
    """An exception that rejects an HTTP request and carries the error response."""

    def __init__(self, status: HTTPStatus, reason: str = "", **headers: str) -> None:
        super().__init__(reason or status.phrase)
        header_pairs = tuple((name.replace("_", "-"), value) for name, value in headers.items())
        self.response = HttpResponse(status, f"{self}\n".encode(), headers=header_pairs)


class HttpWrongPassword(HttpRejection):
    """A 401 response to an HTTP request with wrong credentials."""

    def __init__(self, user: str, challenge: str = BASIC_CHALLENGE) -> None:
        super().__init__(HTTPStatus.UNAUTHORIZED, WWW_Authenticate=challenge)
        self.user = user


def own_host_names(config: Config) -> tuple[str, ...]:
    """Return the names that belong to this server: its host name, its SIP domains and `[control] host_names`."""
    return socket.gethostname().lower(), *config.node.domains, *config.control.host_names


def check_host_header(host: bytes, local_names: Iterable[str]) -> None:
    """Reject a Host header that could be used for DNS rebinding.

    IP addresses, names without a dot and names within the server's own domains are accepted,
    because no third party's DNS controls them.
    """
    # an IPv6 literal is cut at its first colon
    name = host.decode("ascii", "replace").lower().partition(":")[0]
    if "." in name and not any(f".{name}".endswith(f".{local_name}") for local_name in local_names):
        try:
            ipaddress.ip_address(name)
        except ValueError:
            reason = "Use the server's IP address or host name in the URL, or add this name to [control] host_names."
            raise HttpRejection(HTTPStatus.MISDIRECTED_REQUEST, reason) from None


class HttpEndpoint(ABC):
    """Base class for the control process's HTTP listeners. Subclasses handle the requests."""

    # log messages for listening and for failing to listen
    log_messages_for_bind_result: ClassVar[tuple[str, str]]
    max_connections: ClassVar[int]
    response_timeout_s: ClassVar[float]  # time allowed for the client to read the response

    def __init__(self, address: Endpoint, log: Log) -> None:
        self._address, self._log = address, log
        self.connections = ServerWithConnectionLimit(str(address), self.max_connections, self.handle_connection, log)
        # active wrong-password delays, by source
        self._auth_delays_by_source: Counter[int] = Counter()

    @abstractmethod
    def reject_if_not_allowed(self, request: h11.Request) -> None:
        """Raise `HttpRejection` if this endpoint does not accept the request."""

    async def handle_request(self, path: bytes) -> HttpResponse:
        """Return the response for a path, if it depends on nothing else."""
        raise NotImplementedError

    async def respond(self, request: h11.Request, body: bytes, stream: BufferedSocketStream) -> HttpResponse:
        """Return the response to a complete request. Override this or `handle_request`."""
        return await self.handle_request(request_path(request))

    def rejection_response(self, request: h11.Request, rejection: HttpRejection) -> HttpResponse:
        """Return the response to a rejected request. Override this for another format."""
        return rejection.response

    async def serve(self) -> None:
        """Accept connections for the lifetime of the process."""
        await _keep_listening(self._address, self.connections, self.log_messages_for_bind_result, self._log)

    async def handle_connection(self, stream: BufferedSocketStream) -> None:
        """Read one HTTP request from a connection and send the response."""
        http = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEADER_BYTES)
        has_body, request = True, None
        try:
            async with _limit_read_time(stream):
                request = await _read_request(stream, http)
                has_body = request.method != b"HEAD"
                self._throttle_and_check(request, stream)
                if int(dict(request.headers).get(b"content-length", 0)) > MAX_BODY_BYTES:
                    raise HttpRejection(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
                body = await _read_body(stream, http)
            self.connections.mark_recently_used(stream)
            response = await self.respond(request, body, stream)
        except HttpRejection as error:
            response = error.response if request is None else self.rejection_response(request, error)
            if isinstance(error, HttpWrongPassword):
                await self._delay_failed_auth(stream, error.user)
        except h11.RemoteProtocolError as error:
            response = HttpResponse(HTTPStatus(error.error_status_hint), f"{error}\n".encode())
        async with asyncio.timeout(self.response_timeout_s):
            for part in _serialize_response(http, response, has_body):
                await stream.send(part)
            if stream.tls:
                await stream.tls.send_close_notify()
        if _is_body_outstanding(http) and response.status != HTTPStatus.REQUEST_TIMEOUT:
            await _discard_rest_of_request(stream)

    def _throttle_and_check(self, request: h11.Request, stream: BufferedSocketStream) -> None:
        """Raise `HttpRejection` if an HTTP request must not be served.

        A request with credentials gets 429 while too many wrong passwords from the same source are
        still being delayed. All other requests are checked by `reject_if_not_allowed`.
        """
        has_credentials = any(name == b"authorization" for name, _ in request.headers)
        if has_credentials and self._auth_delays_by_source[_source_address_key(stream)] >= MAX_AUTH_DELAYS_PER_SOURCE:
            raise HttpRejection(HTTPStatus.TOO_MANY_REQUESTS, Retry_After="1")
        self.reject_if_not_allowed(request)

    async def _delay_failed_auth(self, stream: BufferedSocketStream, user: str) -> None:
        """Log a wrong HTTP password and delay the response, to slow down password guessing.

        During the delay, this connection is the first to be closed if the connection limit is
        reached.
        """
        self._log.warning("login refused", source=stream.peer_ip, user=user, reason="wrong password")
        source = _source_address_key(stream)
        self._auth_delays_by_source[source] += 1
        self.connections.mark_connection_to_evict_first(stream)
        # Use a timer that outlives the connection, which the client could get evicted by opening
        # others.
        asyncio.get_running_loop().call_later(AUTH_FAILURE_DELAY_S, self._end_auth_delay, source)
        await asyncio.sleep(AUTH_FAILURE_DELAY_S)

    def _end_auth_delay(self, source: int) -> None:
        self._auth_delays_by_source[source] -= 1
        if not self._auth_delays_by_source[source]:
            del self._auth_delays_by_source[source]


def _source_address_key(stream: BufferedSocketStream) -> int:
    """Return the key under which wrong passwords from this connection's source are counted."""
    return parse_source_key(stream.peer_ip) if stream.peer_ip else 0


def request_path(request: h11.Request) -> bytes:
    """Return a request's path, also if the target is an absolute URL (RFC 9112 §3.2.2)."""
    path = request.target.partition(b"?")[0]
    if path.lower().startswith((b"http://", b"https://")):
        return b"/" + path.partition(b"://")[2].partition(b"/")[2]
    return path


@asynccontextmanager
async def _limit_read_time(stream: BufferedSocketStream) -> AsyncIterator[None]:
    """Reject a stalled request with 408. An unused connection, such as a browser's spare one, just times out."""
    try:
        async with asyncio.timeout(REQUEST_READ_TIMEOUT_S):
            yield
    except TimeoutError:
        if stream.has_received_data:
            raise HttpRejection(HTTPStatus.REQUEST_TIMEOUT) from None
        raise


async def _read_request(stream: BufferedSocketStream, http: h11.Connection) -> h11.Request:
    """Read the request line and headers of an HTTP request, and parse them with the h11 connection `http`.

    An empty Host header is added if there is none, because h11 would reject the request otherwise.
    """
    head = bytearray()
    while not (end := END_OF_HEADERS.search(head)) and len(head) <= MAX_HEADER_BYTES:
        # not HTTP (TLS, for example), so no line end may ever arrive
        if head and head[0] <= ord(" "):
            raise HttpRejection(HTTPStatus.BAD_REQUEST)
        chunk = await stream.read()
        if not chunk:
            raise ConnectionResetError
        head += chunk
    if end is None or end.end() > MAX_HEADER_BYTES:
        raise HttpRejection(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
    if not _HOST_HEADER_PATTERN.search(head, 0, end.end()):
        line_end = head.index(b"\n") + 1
        head[line_end:line_end] = b"Host:\r\n"
    http.receive_data(bytes(head))
    request = http.next_event()
    if not isinstance(request, h11.Request) or not request.http_version.startswith(b"1."):
        raise HttpRejection(HTTPStatus.BAD_REQUEST)
    return request


async def _read_body(stream: BufferedSocketStream, http: h11.Connection) -> bytes:
    body, chunk_count = bytearray(), 0
    while not isinstance(event := http.next_event(), h11.EndOfMessage):
        if isinstance(event, h11.Data):
            body += event.data
            chunk_count += 1
            if len(body) > MAX_BODY_BYTES or chunk_count > MAX_BODY_CHUNKS:
                raise HttpRejection(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            if chunk_count % _BODY_CHUNKS_PER_LOOP_YIELD == 0:
                await asyncio.sleep(0)  # let other connections run
        elif event is h11.NEED_DATA:
            if http.they_are_waiting_for_100_continue:
                continue_response = h11.InformationalResponse(status_code=_STATUS_CONTINUE, headers=[])
                await stream.send(http.send(continue_response) or b"")
            http.receive_data(await stream.read())
        else:
            raise ConnectionResetError
    return bytes(body)


def _is_body_outstanding(http: h11.Connection) -> bool:
    """Return True if the client may still be sending the body of its request."""
    with suppress(h11.RemoteProtocolError):
        for _ in range(MAX_BODY_CHUNKS):
            if http.their_state is not h11.SEND_BODY or http.next_event() is h11.NEED_DATA:
                break
    return http.their_state is h11.SEND_BODY


async def _discard_rest_of_request(stream: BufferedSocketStream) -> None:
    """Read and discard the rest of a rejected request until the client closes the connection.

    Closing a socket with unread input causes a TCP reset, which could make the client lose the
    response (RFC 9112 §9.6).
    """
    with suppress(OSError):  # includes the timeout
        stream.connection.shutdown(socket.SHUT_WR)
        async with asyncio.timeout(_DISCARD_BODY_TIMEOUT_S):
            while await asyncio.get_running_loop().sock_recv(stream.connection, READ_CHUNK_BYTES):
                await asyncio.sleep(0)  # let other connections run


def _serialize_response(http: h11.Connection, response: HttpResponse, has_body: bool) -> Iterator[CommandResponseBody]:
    """Serialize an HTTP response and yield the chunks of bytes to send.

    `http` is the connection's h11 state. If `has_body` is False, only the status line and the
    headers are sent.
    """
    headers = [
        ("Content-Type", response.content_type),
        ("Content-Length", str(len(response.body))),
        ("Connection", "close"),
        *response.headers,
    ]
    status = response.status
    if status == HTTPStatus.NO_CONTENT:  # RFC 9110 §8.6
        del headers[:2]
    head = h11.Response(status_code=status, headers=headers, reason=status.phrase)
    yield http.send(head) or b""
    if has_body and response.body:
        data: Any = response.body  # any buffer that a socket accepts
        yield from http.send_with_data_passthrough(h11.Data(data=data)) or ()
    yield http.send(h11.EndOfMessage()) or b""
