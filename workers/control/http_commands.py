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

from workers.control.child_processes import CommandResponseBody, ForkedProcessRunner
from workers.control.commands import CommandRegistry
from workers.control.health import collect_health_check_inputs, evaluate_current_health
from workers.control.http_endpoint import (
    BASIC_CHALLENGE,
    READ_ONLY_HTTP_METHODS,
    HttpEndpoint,
    HttpRejection,
    HttpResponse,
    HttpWrongPassword,
    check_host_header,
    own_host_names,
    request_path,
)
from workers.control.markup import SCRIPT, STYLESHEET
from workers.control.status_page import StatusPage, run_button_action
from workers.runtime.child import ChildProcessContext
from workers.settings.value_types import Endpoint

# the request handler that also serves `sipherd ctl`
RpcHandler = Callable[[bytes], Awaitable[CommandResponseBody]]
_OPENSIPS_MI_URL_PATHS: Final = {b"/mi", b"/mi/"}
_STATUS_PAGE_PATH: Final = b"/"
JSON_CONTENT_TYPE: Final = "application/json"
_HTML_CONTENT_TYPE: Final = "text/html; charset=utf-8"
_STYLE_HASH, _SCRIPT_HASH = (
    base64.b64encode(hashlib.sha256(text.encode()).digest()).decode() for text in (STYLESHEET, SCRIPT)
)
_SECURITY_HEADERS: Final = (
    (
        "Content-Security-Policy",
        f"default-src 'none'; style-src 'sha256-{_STYLE_HASH}'; script-src 'sha256-{_SCRIPT_HASH}'; "
        "connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    ("X-Frame-Options", "DENY"),
    ("X-Content-Type-Options", "nosniff"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Referrer-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
)
_MAX_FORM_FIELDS: Final = 20


class HttpCommandEndpoint(HttpEndpoint):
    """The HTTP endpoint for management commands and the status page."""

    log_messages_for_bind_result = ("management interface listening", "management interface cannot listen")
    max_connections = 64
    response_timeout_s = 60.0

    def __init__(
        self,
        process_context: ChildProcessContext,
        address: Endpoint,
        run: RpcHandler,
        commands: CommandRegistry,
        forks: ForkedProcessRunner,
    ) -> None:
        super().__init__(address, process_context.log)
        self._process_context = process_context
        self._json_rpc_handler, self._commands, self._forked_process_runner = run, commands, forks
        settings = process_context.config.control
        self._expected_authorization = b""
        if settings.password:
            credentials = f"{settings.username}:{settings.password}".encode()
            self._expected_authorization = b"Basic " + base64.b64encode(credentials)

    def reject_if_not_allowed(self, request: h11.Request) -> None:
        """Reject requests with a wrong path, method or credentials, and cross-site requests."""
        headers = dict(request.headers)
        if request_path(request) == _STATUS_PAGE_PATH:
            self._check_browser_request(request.method, headers)
        elif request_path(request) not in _OPENSIPS_MI_URL_PATHS:
            raise HttpRejection(HTTPStatus.NOT_FOUND)
        elif request.method != b"POST":
            raise HttpRejection(HTTPStatus.METHOD_NOT_ALLOWED, Allow="POST")
        elif b"origin" in headers:
            raise HttpRejection(HTTPStatus.FORBIDDEN)
        authorization = headers.get(b"authorization", b"")
        if self._expected_authorization and not authorization:
            raise HttpRejection(HTTPStatus.UNAUTHORIZED, WWW_Authenticate=BASIC_CHALLENGE)
        if self._expected_authorization and not hmac.compare_digest(authorization, self._expected_authorization):
            raise HttpWrongPassword(_basic_auth_username(authorization))

    def _check_browser_request(self, method: bytes, headers: dict[bytes, bytes]) -> None:
        host = headers.get(b"host", b"")
        check_host_header(host, own_host_names(self._process_context.config))
        if method in READ_ONLY_HTTP_METHODS:
            return
        changes = self._process_context.config.control.changes
        if method != b"POST" or not changes:
            raise HttpRejection(HTTPStatus.METHOD_NOT_ALLOWED, Allow="GET")
        if not host or headers.get(b"origin", b"").partition(b"://")[2] != host:
            raise HttpRejection(HTTPStatus.FORBIDDEN, "Changes are accepted only from this server's own status page.")

    async def handle_request(self, path: bytes, body: bytes, method: bytes = b"POST") -> HttpResponse:
        """Return the status page or a command's result. A JSON-RPC notification gets 202."""
        if path == _STATUS_PAGE_PATH:
            try:
                pairs = parse_qsl(body.decode("utf-8", "replace"), True, max_num_fields=_MAX_FORM_FIELDS)
            except ValueError:
                raise HttpRejection(HTTPStatus.BAD_REQUEST, "Too many form fields.") from None
            try:
                return await self._serve_status_page(dict(pairs), method not in READ_ONLY_HTTP_METHODS)
            except (OSError, TimeoutError) as error:
                reason = f"The status page is unavailable: {str(error) or 'timed out'}."
                raise HttpRejection(HTTPStatus.INTERNAL_SERVER_ERROR, reason) from None
        if not body.strip():
            raise HttpRejection(HTTPStatus.BAD_REQUEST)
        if response := await self._json_rpc_handler(body):
            return HttpResponse(HTTPStatus.OK, response, JSON_CONTENT_TYPE)
        return HttpResponse(HTTPStatus.ACCEPTED, b"")

    async def _serve_status_page(self, fields: dict[str, str], is_post: bool) -> HttpResponse:
        commands, run_in_fork = self._commands, self._forked_process_runner.run_in_child_process
        if is_post:
            outcome = bytes(await run_in_fork(partial(run_button_action, commands, fields)))
            if not outcome.startswith(_STATUS_PAGE_PATH):
                raise HttpRejection(HTTPStatus.CONFLICT, outcome.decode())
            return HttpResponse(HTTPStatus.SEE_OTHER, b"", headers=(("Location", outcome.decode()),))
        health = evaluate_current_health(collect_health_check_inputs(self._process_context.tables))

        def render() -> bytes:
            return StatusPage(self._process_context, commands, health).render(fields)

        return HttpResponse(HTTPStatus.OK, await run_in_fork(render), _HTML_CONTENT_TYPE, _SECURITY_HEADERS)


def _basic_auth_username(authorization: bytes) -> str:
    """Return the username from a Basic Authorization header, or "" if it is malformed."""
    try:
        decoded = base64.b64decode(authorization.partition(b" ")[2])
    except ValueError:
        return ""
    return decoded.partition(b":")[0].decode("utf-8", "replace")
