"""HTTP as the control process speaks it: one request on a connection, read by h11, and its answer.

Scripts that scrape or ask leave out `Host`, which HTTP/1.1 demands and nobody here needs.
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
REQUEST_S: Final = 5.0  # for the request to come
PLAIN: Final = "text/plain; charset=utf-8"
CONTINUE: Final = HTTPStatus.CONTINUE
GET: Final = (b"GET", b"HEAD")
HEAD_ENDS: Final = re.compile(rb"\n\r?\n")
HOST: Final = re.compile(rb"\nhost:", re.IGNORECASE)
PIECES: Final = 2_048  # of a body
PAUSE_AFTER: Final = 32  # of them
CHALLENGE: Final = 'Basic realm="sipherd"'
PENALTY_S: Final = 1.0  # for a wrong password
PENALTIES: Final = 8  # at a time for one source: until then it tries no other password

AGAIN_S: Final = 5.0  # until it tries to listen once more
PAUSE_S: Final = 1.0  # of accepting, when the system refuses to
BACKLOG: Final = 128


async def keep_listening(
    address: Endpoint, connections: Connections, events: tuple[str, str], log: Log
) -> None:
    """Listen, and try again while the address is taken or not here; ends by cancellation.

    `events` are the log's words for either. None of it is a reason to go without `sipherd ctl`,
    which the same process answers.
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
    """What is said to a request."""

    status: HTTPStatus
    body: Answer
    kind: str = PLAIN
    headers: tuple[tuple[str, str], ...] = ()


class HttpRefusal(Exception):
    """A request that gets no further."""

    def __init__(self, status: HTTPStatus, reason: str = "", **headers: str) -> None:
        super().__init__(reason or status.phrase)
        named = tuple((name.replace("_", "-"), value) for name, value in headers.items())
        self.answer = HttpReply(status, f"{self}\n".encode(), headers=named)


class WrongPassword(HttpRefusal):
    """Somebody guesses, or mistypes."""

    def __init__(self, user: str) -> None:
        super().__init__(HTTPStatus.UNAUTHORIZED, WWW_Authenticate=CHALLENGE)
        self.user = user


def own_names(config: Config) -> tuple[str, ...]:
    """What this server is called; a reload may bring more."""
    return socket.gethostname().lower(), *config.node.domains


def check_host(host: bytes, own: Iterable[str]) -> None:
    """Refuse a name that may lead here by somebody else's DNS: his page could read along.

    Nobody's DNS leads to an address, to a name without a dot, or to those below our own domains.
    """
    name = host.decode("ascii", "replace").lower().partition(":")[0]  # nothing of an IPv6 address
    if "." in name and not any(f".{name}".endswith(f".{each}") for each in own):
        try:
            ipaddress.ip_address(name)
        except ValueError:
            reason = "Ask by the server's address, its host name or a name of [node] domains."
            raise HttpRefusal(HTTPStatus.MISDIRECTED_REQUEST, reason) from None


class HttpEndpoint(ABC):
    """An address of the control process; the kinds say what is asked there."""

    events: ClassVar[tuple[str, str]]  # the log's words when it is served, and when not
    most: ClassVar[int]  # connections
    answer_s: ClassVar[float]  # for the answer to be read

    def __init__(self, address: Endpoint, log: Log) -> None:
        self._address, self._log = address, log
        self.connections = Connections(str(address), self.most, self.converse, log)
        self._penalties: Counter[int] = Counter()  # under way, by source

    @abstractmethod
    def check(self, request: h11.Request) -> None:
        """Raise Refused for what is not answered here."""

    @abstractmethod
    async def answer(self, path: bytes, body: bytes, method: bytes) -> HttpReply:
        """The answer to a request that has come whole; of a GET, `body` is its query."""

    async def serve(self) -> None:
        """Listen as long as the process lives."""
        await keep_listening(self._address, self.connections, self.events, self._log)

    async def converse(self, stream: Stream) -> None:
        """One request, one answer."""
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
        """Who has just guessed wrongly, many times, is not heard."""
        is_login = any(name == b"authorization" for name, _ in request.headers)
        if is_login and self._penalties[_network(stream)] >= PENALTIES:
            raise HttpRefusal(HTTPStatus.TOO_MANY_REQUESTS, Retry_After="1")
        self.check(request)

    async def _punish(self, stream: Stream, user: str) -> None:
        """Tell the operator, and have the guesser wait, who is the first to lose his place."""
        self._log.warning("login refused", source=stream.source, user=user, reason="wrong password")
        source = _network(stream)
        self._penalties[source] += 1
        self.connections.unwanted(stream)
        # Not with the connection: he can end that by opening others.
        asyncio.get_running_loop().call_later(PENALTY_S, self._forgive, source)
        await asyncio.sleep(PENALTY_S)

    def _forgive(self, source: int) -> None:
        self._penalties[source] -= 1
        if not self._penalties[source]:
            del self._penalties[source]


def _network(stream: Stream) -> int:
    """Who counts as one guesser."""
    return source_of(stream.source) if stream.source else 0


def path_of(request: h11.Request) -> bytes:
    """What is asked for; proxies and some monitors write the whole URL (RFC 9112 §3.2.2)."""
    path = request.target.partition(b"?")[0]
    if path.lower().startswith(b"http://"):
        return b"/" + path[len(b"http://") :].partition(b"/")[2]
    return path


async def _read_request(stream: Stream, http: h11.Connection) -> h11.Request:
    """The head of a request, with a Host if it came without one."""
    head = bytearray()
    while not (end := HEAD_ENDS.search(head)) and len(head) <= HEADER_BYTES:
        if head and head[0] <= ord(" "):  # such as TLS: there may be no line at all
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
                await asyncio.sleep(0)  # others have their turn
        elif event is h11.NEED_DATA:
            if http.they_are_waiting_for_100_continue:
                going_on = h11.InformationalResponse(status_code=CONTINUE, headers=[])
                await stream.send(http.send(going_on) or b"")
            http.receive_data(await stream.read())
        else:
            raise ConnectionResetError
    return bytes(body)


def _written(http: h11.Connection, answer: HttpReply, has_body: bool) -> Iterator[Answer]:
    """The parts of a whole answer."""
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
        data: Any = answer.body  # whatever a socket takes
        yield from http.send_with_data_passthrough(h11.Data(data=data)) or ()
    yield http.send(h11.EndOfMessage()) or b""
