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
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from typing import Any, ClassVar, Final, NamedTuple

import h11

from proxy.limits.source import source_of
from workers.control.connections import Connections, Stream
from workers.control.forks import Answer
from workers.runtime.logs import Log
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint

HEADER_BYTES: Final = 16_384
BODY_BYTES: Final = 1 << 20
REQUEST_S: Final = 5.0  # time allowed for receiving a request
PLAIN: Final = "text/plain; charset=utf-8"
CONTINUE: Final = HTTPStatus.CONTINUE
GET: Final = (b"GET", b"HEAD")
HEAD_ENDS: Final = re.compile(rb"\n\r?\n")
HOST: Final = re.compile(rb"\nhost:", re.IGNORECASE)
PIECES: Final = 2_048  # chunks in one request body
PAUSE_AFTER: Final = 32  # yield to the event loop after this many chunks
CHALLENGE: Final = 'Basic realm="sipherd"'
PENALTY_S: Final = 1.0  # delay after a wrong password
PENALTIES: Final = 8  # concurrent delays per source; at this limit its passwords are not checked

AGAIN_S: Final = 5.0  # delay before retrying a failed bind
PAUSE_S: Final = 1.0  # delay before accepting again after accept() has failed
BACKLOG: Final = 128


async def keep_listening(
    address: Endpoint, connections: Connections, events: tuple[str, str], log: Log
) -> None:
    """Listen on `address` until cancelled, retrying while it is in use or unavailable.

    `events` holds the log messages for success and failure. A failure is not fatal, because the
    same process also serves `sipherd ctl`.
    """
    served, not_served = events
    told, listener = "", None
    while True:
        try:
            if listener is None:
                listener = _listen(address)
                log.info(served, address=str(address))
            connections.listen(listener)
        except (OSError, MemoryError) as error:
            reason = getattr(error, "strerror", None) or repr(error)
            if told != (told := reason):
                log.error(not_served, address=str(address), reason=told)
        await asyncio.sleep(AGAIN_S if listener is None else PAUSE_S)


def _listen(address: Endpoint) -> socket.socket:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    listener = socket.create_server((address.host, address.port), family=family, backlog=BACKLOG)
    listener.setblocking(False)
    return listener


class HttpReply(NamedTuple):
    """An HTTP response: status, body, content type and extra headers."""

    status: HTTPStatus
    body: Answer
    kind: str = PLAIN
    headers: tuple[tuple[str, str], ...] = ()


class HttpRefusal(Exception):
    """An exception that rejects an HTTP request and carries the error response."""

    def __init__(self, status: HTTPStatus, reason: str = "", **headers: str) -> None:
        super().__init__(reason or status.phrase)
        named = tuple((name.replace("_", "-"), value) for name, value in headers.items())
        self.answer = HttpReply(status, f"{self}\n".encode(), headers=named)


class WrongPassword(HttpRefusal):
    """A 401 response to an HTTP request with wrong credentials."""

    def __init__(self, user: str) -> None:
        super().__init__(HTTPStatus.UNAUTHORIZED, WWW_Authenticate=CHALLENGE)
        self.user = user


def own_names(config: Config) -> tuple[str, ...]:
    """Return this server's host name and SIP domains, which a reload may change."""
    return socket.gethostname().lower(), *config.node.domains


def check_host(host: bytes, own: Iterable[str]) -> None:
    """Reject a Host header that could be used for DNS rebinding.

    IP addresses, names without a dot and names within the server's own domains are accepted,
    because no third party's DNS controls them.
    """
    # an IPv6 literal is cut at its first colon
    name = host.decode("ascii", "replace").lower().partition(":")[0]
    if "." in name and not any(f".{name}".endswith(f".{each}") for each in own):
        try:
            ipaddress.ip_address(name)
        except ValueError:
            reason = (
                "Use the server's IP address, its host name or one of [node] domains in the URL."
            )
            raise HttpRefusal(HTTPStatus.MISDIRECTED_REQUEST, reason) from None


class HttpEndpoint(ABC):
    """Base class for the control process's HTTP listeners. Subclasses handle the requests."""

    events: ClassVar[tuple[str, str]]  # log messages for listening and for failing to listen
    most: ClassVar[int]
    answer_s: ClassVar[float]  # time allowed for the client to read the response

    def __init__(self, address: Endpoint, log: Log) -> None:
        self._address, self._log = address, log
        self.connections = Connections(str(address), self.most, self.converse, log)
        self._penalties: Counter[int] = Counter()  # active wrong-password delays, by source

    @abstractmethod
    def check(self, request: h11.Request) -> None:
        """Raise `HttpRefusal` if this endpoint does not accept the request."""

    @abstractmethod
    async def answer(self, path: bytes, body: bytes, method: bytes) -> HttpReply:
        """Return the response to a complete request. For a GET, `body` is the query string."""

    async def serve(self) -> None:
        """Accept connections for the lifetime of the process."""
        await keep_listening(self._address, self.connections, self.events, self._log)

    async def converse(self, stream: Stream) -> None:
        """Read one HTTP request from a connection and send the response."""
        http = h11.Connection(h11.SERVER, max_incomplete_event_size=HEADER_BYTES)
        has_body = True
        try:
            async with asyncio.timeout(REQUEST_S):
                request = await _read_request(stream, http)
                has_body = request.method != b"HEAD"
                self._check(request, stream)
                body = await _read_body(stream, http)
            if request.method in GET:
                body = request.target.partition(b"?")[2]
            self.connections.used(stream)
            answer = await self.answer(path_of(request), body, request.method)
        except WrongPassword as error:
            answer = error.answer
            await self._punish(stream, error.user)
        except HttpRefusal as error:
            answer = error.answer
        except h11.RemoteProtocolError as error:
            answer = HttpReply(HTTPStatus(error.error_status_hint), f"{error}\n".encode())
        async with asyncio.timeout(self.answer_s):
            for part in _written(http, answer, has_body):
                await stream.send(part)

    def _check(self, request: h11.Request, stream: Stream) -> None:
        """Validate a request, replying 429 to a source with too many recent wrong passwords."""
        is_login = any(name == b"authorization" for name, _ in request.headers)
        if is_login and self._penalties[_network(stream)] >= PENALTIES:
            raise HttpRefusal(HTTPStatus.TOO_MANY_REQUESTS, Retry_After="1")
        self.check(request)

    async def _punish(self, stream: Stream, user: str) -> None:
        """Log a wrong password, delay the response and mark the connection for eviction."""
        self._log.warning("login refused", source=stream.source, user=user, reason="wrong password")
        source = _network(stream)
        self._penalties[source] += 1
        self.connections.unwanted(stream)
        # Use a timer that outlives the connection, which the client could get evicted by opening
        # others.
        asyncio.get_running_loop().call_later(PENALTY_S, self._forgive, source)
        await asyncio.sleep(PENALTY_S)

    def _forgive(self, source: int) -> None:
        self._penalties[source] -= 1
        if not self._penalties[source]:
            del self._penalties[source]


def _network(stream: Stream) -> int:
    """Return the key under which wrong passwords from this connection's source are counted."""
    return source_of(stream.source) if stream.source else 0


def path_of(request: h11.Request) -> bytes:
    """Return a request's path, also if the target is an absolute URL (RFC 9112 §3.2.2)."""
    path = request.target.partition(b"?")[0]
    if path.lower().startswith(b"http://"):
        return b"/" + path[len(b"http://") :].partition(b"/")[2]
    return path


async def _read_request(stream: Stream, http: h11.Connection) -> h11.Request:
    """Read and parse a request's head, adding an empty Host header if it has none."""
    head = bytearray()
    while not (end := HEAD_ENDS.search(head)) and len(head) <= HEADER_BYTES:
        # not HTTP (TLS, for example), so no line end may ever arrive
        if head and head[0] <= ord(" "):
            raise HttpRefusal(HTTPStatus.BAD_REQUEST)
        piece = await stream.read()
        if not piece:
            raise ConnectionResetError
        head += piece
    if end is None or end.end() > HEADER_BYTES:
        raise HttpRefusal(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
    if not HOST.search(head, 0, end.end()):
        at = head.index(b"\n") + 1
        head[at:at] = b"Host:\r\n"
    http.receive_data(bytes(head))
    request = http.next_event()
    if not isinstance(request, h11.Request) or not request.http_version.startswith(b"1."):
        raise HttpRefusal(HTTPStatus.BAD_REQUEST)
    return request


async def _read_body(stream: Stream, http: h11.Connection) -> bytes:
    body, pieces = bytearray(), 0
    while not isinstance(event := http.next_event(), h11.EndOfMessage):
        if isinstance(event, h11.Data):
            body += event.data
            pieces += 1
            if len(body) > BODY_BYTES or pieces > PIECES:
                raise HttpRefusal(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            if pieces % PAUSE_AFTER == 0:
                await asyncio.sleep(0)  # let other connections run
        elif event is h11.NEED_DATA:
            if http.they_are_waiting_for_100_continue:
                going_on = h11.InformationalResponse(status_code=CONTINUE, headers=[])
                await stream.send(http.send(going_on) or b"")
            http.receive_data(await stream.read())
        else:
            raise ConnectionResetError
    return bytes(body)


def _written(http: h11.Connection, answer: HttpReply, has_body: bool) -> Iterator[Answer]:
    """Serialize an HTTP response into the byte chunks to send."""
    headers = [
        ("Content-Type", answer.kind),
        ("Content-Length", str(len(answer.body))),
        ("Connection", "close"),
        *answer.headers,
    ]
    status = answer.status
    head = h11.Response(status_code=status, headers=headers, reason=status.phrase)
    yield http.send(head) or b""
    if has_body and answer.body:
        data: Any = answer.body  # any buffer that a socket accepts
        yield from http.send_with_data_passthrough(h11.Data(data=data)) or ()
    yield http.send(h11.EndOfMessage()) or b""
