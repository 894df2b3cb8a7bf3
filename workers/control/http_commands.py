"""The `[control] http` endpoint: JSON-RPC commands at `/mi` and the status page at `/`.

Any web page open in an operator's browser can send requests here, so both paths are protected.
`/mi` rejects requests with an Origin header. `/` cannot be read or framed by other pages, rejects
host names that could be used for DNS rebinding, and accepts a POST only from the status page
itself.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl

import h11

from workers.control.commands import Commands
from workers.control.forks import Answer, Forks
from workers.control.health import judge_now, pages_of
from workers.control.http_endpoint import (
    CHALLENGE,
    GET,
    HttpEndpoint,
    HttpRefusal,
    HttpReply,
    WrongPassword,
    check_host,
    own_names,
    path_of,
)
from workers.control.markup import STYLE
from workers.control.status_page import Page, press
from workers.runtime.child import Child
from workers.settings.value_types import Endpoint

Run = Callable[[bytes], Awaitable[Answer]]  # the request handler that also serves `sipherd ctl`
PATHS: Final = {b"/mi", b"/mi/"}
PAGE: Final = b"/"
JSON: Final = "application/json"
HTML: Final = "text/html; charset=utf-8"
_STYLE_SUM: Final = base64.b64encode(hashlib.sha256(STYLE.encode()).digest()).decode()
HEADERS: Final = (
    (
        "Content-Security-Policy",
        f"default-src 'none'; style-src 'sha256-{_STYLE_SUM}'; form-action 'self'; "
        "frame-ancestors 'none'; base-uri 'none'",
    ),
    ("X-Frame-Options", "DENY"),
    ("X-Content-Type-Options", "nosniff"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Referrer-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
)
FIELDS: Final = 20


class HttpCommands(HttpEndpoint):
    """The HTTP endpoint for management commands and the status page."""

    events = ("management interface listening", "management interface cannot listen")
    most = 64
    answer_s = 60.0

    def __init__(
        self, child: Child, address: Endpoint, run: Run, commands: Commands, forks: Forks
    ) -> None:
        super().__init__(address, child.log)
        self._child = child
        self._run, self._commands, self._forks = run, commands, forks
        settings = child.config.control
        self._login = b""
        if settings.password:
            login = f"{settings.username}:{settings.password}".encode()
            self._login = b"Basic " + base64.b64encode(login)

    def check(self, request: h11.Request) -> None:
        """Reject requests with a wrong path, method or credentials, and cross-site requests."""
        headers = dict(request.headers)
        if path_of(request) == PAGE:
            self._check_browser(request.method, headers)
        elif path_of(request) not in PATHS:
            raise HttpRefusal(HTTPStatus.NOT_FOUND)
        elif request.method != b"POST":
            raise HttpRefusal(HTTPStatus.METHOD_NOT_ALLOWED, Allow="POST")
        elif b"origin" in headers:
            raise HttpRefusal(HTTPStatus.FORBIDDEN)
        given = headers.get(b"authorization", b"")
        if self._login and not given:
            raise HttpRefusal(HTTPStatus.UNAUTHORIZED, WWW_Authenticate=CHALLENGE)
        if self._login and not hmac.compare_digest(given, self._login):
            raise WrongPassword(_user_in(given))

    def _check_browser(self, method: bytes, headers: dict[bytes, bytes]) -> None:
        host = headers.get(b"host", b"")
        check_host(host, own_names(self._child.config))
        if method in GET:
            return
        changes = self._child.config.control.changes
        if method != b"POST" or not changes:
            raise HttpRefusal(HTTPStatus.METHOD_NOT_ALLOWED, Allow="GET")
        if not host or headers.get(b"origin", b"").partition(b"://")[2] != host:
            raise HttpRefusal(
                HTTPStatus.FORBIDDEN,
                "Changes are accepted only from this server's own status page.",
            )

    async def answer(self, path: bytes, body: bytes, method: bytes = b"POST") -> HttpReply:
        """Return the status page or a command's result. A JSON-RPC notification gets 202."""
        if path == PAGE:
            try:
                said = parse_qsl(body.decode("utf-8", "replace"), True, max_num_fields=FIELDS)
            except ValueError:
                raise HttpRefusal(HTTPStatus.BAD_REQUEST, "Too many form fields.") from None
            try:
                return await self._page(dict(said), method not in GET)
            except (OSError, TimeoutError) as error:
                reason = f"The status page is unavailable: {str(error) or 'timed out'}."
                raise HttpRefusal(HTTPStatus.INTERNAL_SERVER_ERROR, reason) from None
        if not body.strip():
            raise HttpRefusal(HTTPStatus.BAD_REQUEST)
        if answer := await self._run(body):
            return HttpReply(HTTPStatus.OK, answer, JSON)
        return HttpReply(HTTPStatus.ACCEPTED, b"")

    async def _page(self, fields: dict[str, str], presses: bool) -> HttpReply:
        commands, ask = self._commands, self._forks.ask
        if presses:
            way = bytes(await ask(partial(press, commands, fields)))
            if not way.startswith(PAGE):
                raise HttpRefusal(HTTPStatus.CONFLICT, way.decode())
            return HttpReply(HTTPStatus.SEE_OTHER, b"", headers=(("Location", way.decode()),))
        health = judge_now(pages_of(self._child.tables))

        def rendered() -> bytes:
            return Page(self._child, commands, health).render(fields)

        return HttpReply(HTTPStatus.OK, await ask(rendered), HTML, HEADERS)


def _user_in(login: bytes) -> str:
    """Return the username from a Basic Authorization header, or "" if it is malformed."""
    try:
        plain = base64.b64decode(login.partition(b" ")[2])
    except ValueError:
        return ""
    return plain.partition(b":")[0].decode("utf-8", "replace")
