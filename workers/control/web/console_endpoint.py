"""The console's paths. The control process serves the login and the static files, and a fork renders all else."""

from __future__ import annotations

from functools import cached_property, partial
from http import HTTPStatus
from typing import Final
from urllib.parse import urlencode, urlsplit

from workers.control import console
from workers.control.operations.kept_resources import KeptResources
from workers.control.process_pool import PoolLimits
from workers.control.web.browser import add_security_headers, check_origin, redirect, to_local_path
from workers.control.web.endpoint import check_host_header
from workers.control.web.exchange import (
    LOGIN_PATH,
    MAX_BODY_BYTES,
    MAX_UPLOAD_BYTES,
    READ_METHODS,
    Rejection,
    WebRequest,
    WebResponse,
)
from workers.control.web.incoming import IncomingRequest, parse_fields
from workers.control.web.logins import Logins, Visitor, is_same_token
from workers.control.web.request_runner import ControlServices, RequestRunner

_LOGOUT_PATH: Final = "/logout"
_MAX_LOGIN_BYTES: Final = 1 << 16
_HTML: Final = "text/html; charset=utf-8"
# A new fork connects to the databases and loads the policy, so one stays for the next click.
_POOLS: Final = {
    "pages": PoolLimits(idle_s=600.0, lifetime_s=3_600.0, timeout_s=300.0),
    "uploads": PoolLimits(timeout_s=600.0),
}


class ConsoleEndpoint:
    """Authenticates the console's requests, checks them for CSRF, and passes them to `Console` in a fork."""

    def __init__(self, services: ControlServices, logins: Logins) -> None:
        self._services = services
        self._context = services.context
        self._logins = logins
        self._resources = KeptResources(services.context)
        self._runner = RequestRunner(services, self._handle_in_fork, self._resources.close, _POOLS)
        self._is_preloaded = False

    async def respond(self, request: IncomingRequest) -> WebResponse:
        """Return a page, a static file, a redirect or an error page."""
        try:
            response = await self._route(request)
        except Rejection as rejection:
            page = console.render_error_page(rejection.status, str(rejection))
            response = WebResponse(rejection.status, page, _HTML, rejection.headers)
        return add_security_headers(response)

    async def _route(self, request: IncomingRequest) -> WebResponse:
        check_host_header(request, self._context.config)
        is_read = request.method in READ_METHODS
        if is_read and request.path in console.STATIC_FILES:
            return console.STATIC_FILES[request.path]
        if not is_read and request.method != "POST":
            raise Rejection(HTTPStatus.METHOD_NOT_ALLOWED, Allow="GET, HEAD, POST")
        if not is_read:
            check_origin(request)
        if request.path == LOGIN_PATH:
            return self._show_login_or_follow_link(request) if is_read else await self._log_in(request)
        if request.path == _LOGOUT_PATH:
            return await self._log_out(request)
        if (visitor := await self._logins.identify(request)) is None:
            return _ask_for_login(request)
        if not self._is_preloaded:
            self._context.heartbeat_without_reload()
            console.preload()
            self._is_preloaded = True
        # A URL-encoded form stays small, because decoding it would delay the control process.
        max_bytes = MAX_UPLOAD_BYTES if request.is_multipart else MAX_BODY_BYTES
        size = request.estimate_body_bytes(max_bytes)
        receive = partial(_receive, request, visitor, max_bytes)
        return await self._runner.run("uploads" if size > MAX_BODY_BYTES else "pages", size, receive)

    def _show_login_or_follow_link(self, request: IncomingRequest) -> WebResponse:
        fields = dict(parse_fields(request.query))
        next_path, message = to_local_path(fields.get("next", "")), ""
        if "token" in fields and request.method == "GET":
            if cookie := self._logins.log_in_by_link(request, fields["token"]):
                return redirect(next_path, cookie)
            message = "This link has expired or has already been used. `sipherd console` prints a new one."
        elif not any(account.password for account in self._context.config.control.all_accounts):
            message = "This server has no accounts with a password. `sipherd console` prints a link that logs you in."
        if "token" in fields and self._logins.find_session(request):
            return redirect(next_path)
        return self._render_login(request, HTTPStatus.OK, message, next_path)

    async def _log_in(self, request: IncomingRequest) -> WebResponse:
        fields = dict(await request.read_fields(_MAX_LOGIN_BYTES))
        next_path = to_local_path(fields.get("next", ""))
        if not is_same_token(fields.get("csrf", ""), self._logins.prepare_login_form(request)[0]):
            message = "The form has expired, or your browser blocks cookies. Log in again."
            return self._render_login(request, HTTPStatus.FORBIDDEN, message, next_path)
        try:
            cookies = await self._logins.log_in_by_password(request, fields.get("name", ""), fields.get("password", ""))
        except Rejection as rejection:
            response = self._render_login(request, rejection.status, str(rejection), next_path)
            return response._replace(headers=response.headers + rejection.headers)
        if cookies is None:
            return self._render_login(request, HTTPStatus.FORBIDDEN, "The name or the password is wrong.", next_path)
        return redirect(next_path, *cookies)

    async def _log_out(self, request: IncomingRequest) -> WebResponse:
        if request.method != "POST":
            raise Rejection(HTTPStatus.METHOD_NOT_ALLOWED, Allow="POST")
        if visitor := self._logins.find_session(request):
            _check_csrf_token((await request.read_form(_MAX_LOGIN_BYTES))[0], visitor)
        return redirect(LOGIN_PATH, self._logins.log_out(request))

    def _render_login(self, request: IncomingRequest, status: HTTPStatus, message: str, next_path: str) -> WebResponse:
        csrf_token, cookies = self._logins.prepare_login_form(request)
        return WebResponse(status, console.render_login_page(message, next_path, csrf_token), _HTML, cookies)

    def _handle_in_fork(self, request: WebRequest) -> WebResponse:
        return self._console.handle(request)

    @cached_property
    def _console(self) -> console.Console:
        """The console of this fork."""
        return console.Console(self._context, self._services.commands, self._resources, self._services.write_lock_fd)


async def _receive(request: IncomingRequest, visitor: Visitor, max_bytes: int) -> WebRequest:
    web_request = request.to_web_request(visitor.operator)._replace(csrf_token=visitor.csrf_token)
    if request.method in READ_METHODS:
        return web_request
    form, files = await request.read_form(max_bytes)
    _check_csrf_token(form, visitor)
    return web_request._replace(form=form, files=files)


def _check_csrf_token(form: tuple[tuple[str, str], ...], visitor: Visitor) -> None:
    if not is_same_token(dict(form).get("csrf", ""), visitor.csrf_token):
        raise Rejection(HTTPStatus.FORBIDDEN, "The form has expired. Reload the page, and try again.")


def _ask_for_login(request: IncomingRequest) -> WebResponse:
    """Redirect to the login page. That leads back to the requested page, or to the page of a submitted form."""
    if request.headers.get("x-requested-with") == "fetch":
        raise Rejection(HTTPStatus.UNAUTHORIZED, "Your session has ended. Log in again.")
    path, query = request.path, request.query
    if request.method == "POST":
        try:
            path, query = urlsplit(request.headers.get("referer", ""))[2:4]
        except ValueError:
            path, query = "", ""
    return redirect(f"{LOGIN_PATH}?{urlencode({'next': to_local_path(f'{path}?{query}' if query else path)})}")
