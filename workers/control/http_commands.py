"""The `[control] http` endpoint: JSON-RPC commands at `/mi` and the status page at `/`.

Any web page open in an operator's browser can send requests here, so both paths are protected.
`/mi` rejects requests with an Origin header. `/` cannot be read or framed by other pages, rejects
host names that could be used for DNS rebinding, and accepts a POST only from the status page
itself.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from ipaddress import ip_address
from typing import Final
from urllib.parse import parse_qsl

import h11

from workers.control.child_processes import CommandResponseBody, ForkedProcessRunner
from workers.control.commands import CommandRegistry
from workers.control.connections import BufferedSocketStream
from workers.control.health import collect_health_check_inputs, evaluate_current_health
from workers.control.http_endpoint import (
    BASIC_CHALLENGE,
    READ_ONLY_HTTP_METHODS,
    REQUEST_READ_TIMEOUT_S,
    HttpEndpoint,
    HttpRejection,
    HttpResponse,
    HttpWrongPassword,
    check_host_header,
    own_host_names,
    request_path,
)
from workers.control.https import HttpsCertificate, TlsSession
from workers.control.markup import SCRIPT, STYLESHEET
from workers.control.operators import Operator, find_account_by_password, find_user_name
from workers.control.status_page import StatusPage, run_button_action
from workers.runtime.child import ChildProcessContext
from workers.settings.control import ManagementAccount
from workers.settings.value_types import Endpoint
from workers.system.socket_owner import find_peer_uid, is_operator

# the request handler that also serves `sipherd ctl`
RpcHandler = Callable[[bytes, Operator], Awaitable[CommandResponseBody]]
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
_FORWARDING_HEADERS: Final = (b"forwarded", b"x-forwarded-for")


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
        self._certificate = HttpsCertificate(process_context.log)

    async def handle_connection(self, stream: BufferedSocketStream) -> None:
        """Serve one request, by HTTPS if there is a certificate."""
        settings = self._process_context.config.control
        if stream.peer_ip and any(ip_address(stream.peer_ip) in network for network in settings.proxies):
            async with asyncio.timeout(REQUEST_READ_TIMEOUT_S):
                await stream.read_proxy_header()
        if settings.certificate is not None:
            stream.tls = TlsSession(stream.connection, self._certificate.get_context(settings.tls))
        await super().handle_connection(stream)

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
        if self._process_context.config.control.needs_password:
            self._find_account(request)

    def _find_account(self, request: h11.Request) -> ManagementAccount:
        """Return the account whose password a request has, or raise a 401."""
        authorization = dict(request.headers).get(b"authorization")
        if not authorization:
            raise HttpRejection(HTTPStatus.UNAUTHORIZED, WWW_Authenticate=BASIC_CHALLENGE)
        account = find_account_by_password(self._process_context.config.control.all_accounts, authorization)
        if account is None:
            raise HttpWrongPassword(_basic_auth_username(authorization))
        return account

    def _identify_sender(self, request: h11.Request, stream: BufferedSocketStream) -> Operator:
        """Return the sender of a request for `/mi` or the status page, or raise a 401 or 403."""
        interface = "page" if request_path(request) == _STATUS_PAGE_PATH else "mi"
        if self._process_context.config.control.needs_password:
            account = self._find_account(request)
            if account.tenant:
                raise HttpRejection(HTTPStatus.FORBIDDEN, f"The account {account.name} is limited to one tenant.")
            return Operator(account.name, stream.peer_ip, interface, account.access)
        if any(name in _FORWARDING_HEADERS for name, _ in request.headers):  # the proxy's user is not the sender
            raise HttpRejection(HTTPStatus.FORBIDDEN, "A request through a reverse proxy needs [control] accounts.")
        uid = find_peer_uid(stream.connection)
        name = "unknown" if uid is None else find_user_name(uid)
        if uid is None or not is_operator(uid):
            self._log.warning("login refused", source=stream.peer_ip, user=name, reason="not in the server's group")
            remedy = "add it to the server's group, or define [control] accounts"
            raise HttpRejection(HTTPStatus.FORBIDDEN, f"The system user {name} may not manage this server: {remedy}.")
        return Operator(name, stream.peer_ip, interface)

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

    async def respond(self, request: h11.Request, body: bytes, stream: BufferedSocketStream) -> HttpResponse:
        """Return the status page or a command's result. A JSON-RPC notification gets 202."""
        operator, is_post = self._identify_sender(request, stream), request.method == b"POST"
        if request_path(request) == _STATUS_PAGE_PATH:
            form = body if is_post else request.target.partition(b"?")[2]
            try:
                pairs = parse_qsl(form.decode("utf-8", "replace"), True, max_num_fields=_MAX_FORM_FIELDS)
            except ValueError:
                raise HttpRejection(HTTPStatus.BAD_REQUEST, "Too many form fields.") from None
            try:
                return await self._serve_status_page(dict(pairs), is_post, operator)
            except (OSError, TimeoutError) as error:
                reason = f"The status page is unavailable: {str(error) or 'timed out'}."
                raise HttpRejection(HTTPStatus.INTERNAL_SERVER_ERROR, reason) from None
        if not body.strip():
            raise HttpRejection(HTTPStatus.BAD_REQUEST)
        if response := await self._json_rpc_handler(body, operator):
            return HttpResponse(HTTPStatus.OK, response, JSON_CONTENT_TYPE)
        return HttpResponse(HTTPStatus.ACCEPTED, b"")

    async def _serve_status_page(self, fields: dict[str, str], is_post: bool, operator: Operator) -> HttpResponse:
        commands, run_in_fork = self._commands, self._forked_process_runner.run_in_child_process
        if is_post:
            outcome = bytes(await run_in_fork(partial(run_button_action, partial(commands.call_as, operator), fields)))
            if not outcome.startswith(_STATUS_PAGE_PATH):
                raise HttpRejection(
                    HTTPStatus.CONFLICT if operator.may_change_server else HTTPStatus.FORBIDDEN, outcome.decode()
                )
            return HttpResponse(HTTPStatus.SEE_OTHER, b"", headers=(("Location", outcome.decode()),))
        health = evaluate_current_health(collect_health_check_inputs(self._process_context.tables))

        def render() -> bytes:
            return StatusPage(self._process_context, commands, health, operator.may_change_server).render(fields)

        return HttpResponse(HTTPStatus.OK, await run_in_fork(render), _HTML_CONTENT_TYPE, _SECURITY_HEADERS)


def _basic_auth_username(authorization: bytes) -> str:
    """Return the username from a Basic Authorization header, or "" if it is malformed."""
    scheme, _, credentials = authorization.partition(b" ")
    try:
        decoded = base64.b64decode(credentials) if scheme.lower() == b"basic" else b""  # a token must not be logged
    except ValueError:
        return ""
    return decoded.partition(b":")[0].decode("utf-8", "replace")
