"""The management address: JSON-RPC commands at `/mi`, the REST API at `/api/v1`, and the console at all other paths.

Any web page that is open in an operator's browser can send requests here. So `/mi` and the API reject requests with
an Origin header, and the console checks the Host, the origin and a CSRF token.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property
from http import HTTPStatus
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, cast

from workers.control.child_processes import CommandResponseBody, ForkedProcessRunner
from workers.control.commands import CommandRegistry
from workers.control.operators import Operator
from workers.control.web.authentication import Authenticator
from workers.control.web.endpoint import HttpEndpoint
from workers.control.web.exchange import API_PATH, LOGIN_PATH, TEXT_PLAIN, Rejection, WebResponse
from workers.control.web.https import HttpsCertificate
from workers.control.web.incoming import IncomingRequest
from workers.control.web.logins import Logins
from workers.control.web.request_runner import ControlServices
from workers.control.web.sessions import Login
from workers.runtime.child import ChildProcessContext
from workers.settings.value_types import Endpoint
from workers.system.descriptors import create_memory_file

if TYPE_CHECKING:
    from workers.control.api.endpoint import ApiEndpoint
    from workers.control.web.console_endpoint import ConsoleEndpoint

# the request handler that also serves `sipherd ctl`
RpcHandler = Callable[[bytes, Operator], Awaitable[CommandResponseBody]]
_MI_PATHS: Final = ("/mi", "/mi/")


class ManagementEndpoint(HttpEndpoint):
    """The HTTP endpoint for staff and their programs. It imports the API and the console only if they are used."""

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
        super().__init__(process_context, address, forks)
        self._run_json_rpc = run
        self._commands = commands
        self._forks = forks
        self._certificate = HttpsCertificate(process_context.log)
        self._authenticator = Authenticator(process_context)
        self._logins = Logins(process_context, self._authenticator)
        self.end_invalid_sessions()
        if process_context.config.control.api_tokens:
            _ = self._api  # a portal's first request should not wait for the imports

    def get_tls_context(self) -> ssl.SSLContext | None:
        """Return the context of the current certificate; None if there is none."""
        settings = self._process_context.config.control
        return None if settings.certificate is None else self._certificate.get_context(settings.tls)

    async def respond(self, request: IncomingRequest) -> WebResponse:
        """Pass a request to the interface that has its path."""
        if request.path in _MI_PATHS:
            return await self._run_commands(request)
        if not f"{request.path}/".startswith(f"{API_PATH}/"):
            return await self._console.respond(request)
        return await self._api.respond(request)

    def end_invalid_sessions(self) -> None:
        """Delete the sessions that have expired, or whose account has been removed or has a new password."""
        with suppress(OSError):  # each request checks its session anyway
            self._logins.store.remove_invalid()

    def create_login_link(self, operator: Operator) -> str:
        """Return a URL that logs a system user in to the console once. Raise OSError if it would not work."""
        self.listen()  # otherwise the token might be sent to another program that has the port
        settings, host = self._process_context.config.control, self.address.host
        if ip_address(host).is_unspecified:
            host = "::1" if ":" in host else "127.0.0.1"
        token = self._logins.store.issue("link", Login(operator.name, sudo_user=operator.sudo_user))
        scheme = "http" if settings.certificate is None else "https"
        return f"{scheme}://{Endpoint(host, self.address.port)}{LOGIN_PATH}?token={token}"

    async def _run_commands(self, request: IncomingRequest) -> WebResponse:
        """Return the result of a JSON-RPC request. A notification gets 202."""
        if request.method != "POST":
            raise Rejection(HTTPStatus.METHOD_NOT_ALLOWED, Allow="POST")
        if "origin" in request.headers:
            raise Rejection(HTTPStatus.FORBIDDEN)
        if self._process_context.config.control.needs_password:
            operator = Operator.from_account(await self._authenticator.check_basic(request), request.source, "mi")
        else:
            operator = self._authenticator.identify_local_user(request, "mi")
        if operator.tenant:
            reason = f"The account {operator.name} is limited to one tenant, but commands concern the whole server."
            raise Rejection(HTTPStatus.FORBIDDEN, reason)
        if not (body := await request.read_body()).strip():
            raise Rejection(HTTPStatus.BAD_REQUEST)
        if result := await self._run_json_rpc(body, operator):
            return WebResponse(HTTPStatus.OK, cast(bytes, result), "application/json")  # an mmap is sent in slices
        return WebResponse(HTTPStatus.ACCEPTED, b"", TEXT_PLAIN)

    @cached_property
    def _services(self) -> ControlServices:
        return ControlServices(self._process_context, self._commands, self._forks, create_memory_file("write-lock"))

    @cached_property
    def _api(self) -> ApiEndpoint:
        from workers.control.api.endpoint import ApiEndpoint  # imports SQLAlchemy

        return ApiEndpoint(self._services, self._authenticator)

    @cached_property
    def _console(self) -> ConsoleEndpoint:
        from workers.control.web.console_endpoint import ConsoleEndpoint  # imports SQLAlchemy and Jinja2

        return ConsoleEndpoint(self._services, self._logins)
