"""The base of the management and metrics endpoints: listening, limits and the Host check."""

from __future__ import annotations

import asyncio
import socket
import ssl
from abc import ABC, abstractmethod
from functools import partial
from http import HTTPStatus
from ipaddress import ip_address
from traceback import format_tb
from typing import ClassVar, Final

from workers.control.child_processes import ForkedProcessRunner
from workers.control.connections import BufferedSocketStream, ServerWithConnectionLimit
from workers.control.web import incoming
from workers.control.web.connection import HttpConnection
from workers.control.web.exchange import Rejection, WebResponse
from workers.control.web.incoming import IncomingRequest
from workers.runtime.child import ChildProcessContext
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint

BIND_RETRY_DELAY_S: Final = 5.0  # delay before retrying a failed bind
ACCEPT_RETRY_DELAY_S: Final = 1.0  # delay before accepting again after accept() has failed
LISTEN_BACKLOG: Final = 128


class HttpEndpoint(ABC):
    """Base class for the control process's HTTP listeners. Subclasses respond to the requests."""

    # log messages for listening and for failing to listen
    log_messages_for_bind_result: ClassVar[tuple[str, str]]
    max_connections: ClassVar[int]
    response_timeout_s: ClassVar[float]  # time allowed for the client to read each MiB of the response
    is_proxy_header_optional: ClassVar[bool] = False

    def __init__(self, process_context: ChildProcessContext, address: Endpoint, forks: ForkedProcessRunner) -> None:
        self._process_context = process_context
        self._log = process_context.log
        self.address = address
        self._listener: socket.socket | None = None
        self.connections = ServerWithConnectionLimit(
            str(address), self.max_connections, self.handle_connection, self._log
        )
        forks.servers_to_close_in_child.append(self.connections)

    @abstractmethod
    async def respond(self, request: IncomingRequest) -> WebResponse:
        """Return the response to a request, or raise `Rejection`."""

    def get_tls_context(self) -> ssl.SSLContext | None:
        """Return the context for the next connection; None for plain HTTP."""
        return None

    def listen(self) -> None:
        """Accept connections, unless that is already so. Raise OSError if the address is in use or unavailable."""
        if self._listener is None:
            self._listener = _open_listener(self.address)
            self.address = Endpoint(self.address.host, self.address.port or self._listener.getsockname()[1])
            self._log.info(self.log_messages_for_bind_result[0], address=str(self.address))
        self.connections.listen(self._listener)

    async def serve(self) -> None:
        """Keep listening until cancelled. A failure is not fatal, because the process also serves `sipherd ctl`."""
        last_error = ""
        while True:
            try:
                self.listen()
            except (OSError, MemoryError) as error:
                reason = getattr(error, "strerror", None) or repr(error)
                if last_error != (last_error := reason):
                    self._log.error(self.log_messages_for_bind_result[1], address=str(self.address), reason=reason)
            await asyncio.sleep(BIND_RETRY_DELAY_S if self._listener is None else ACCEPT_RETRY_DELAY_S)

    async def handle_connection(self, stream: BufferedSocketStream) -> None:
        """Serve the one request of a connection."""
        proxies, received = self._process_context.config.control.proxies, b""
        if stream.peer_ip and any(ip_address(stream.peer_ip) in network for network in proxies):
            async with asyncio.timeout(incoming.REQUEST_READ_TIMEOUT_S):
                received = await stream.read_proxy_header(self.is_proxy_header_optional)
        connection, tls = HttpConnection(received), self.get_tls_context()
        try:
            message = await connection.receive_request(stream.connection, tls, incoming.REQUEST_READ_TIMEOUT_S)
            if message is not None:
                stream.must_stay_readable = True
                self.connections.mark_recently_used(stream)
                evict_first = partial(self.connections.mark_connection_to_evict_first, stream)
                request = IncomingRequest(message, stream.connection, stream.peer_ip, evict_first)
                await connection.send_response(message, await self._respond_safely(request), self.response_timeout_s)
        finally:
            connection.abort()

    async def _respond_safely(self, request: IncomingRequest) -> WebResponse:
        try:
            if not (request.path + request.query).isascii():
                raise Rejection(HTTPStatus.BAD_REQUEST, "The URL must be percent-encoded.")
            return await self.respond(request)
        except Rejection as rejection:
            return rejection.to_text_response()
        except ConnectionError:
            raise
        except Exception as error:  # noqa: BLE001 - its message might contain a password
            trace = "".join(format_tb(error.__traceback__))[-2_500:]
            self._log.error("HTTP request failed", error=type(error).__name__, trace=trace)
            return Rejection(HTTPStatus.INTERNAL_SERVER_ERROR, "Internal error: see the log.").to_text_response()


def _open_listener(address: Endpoint) -> socket.socket:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    listener = socket.create_server((address.host, address.port), family=family, backlog=LISTEN_BACKLOG)
    listener.setblocking(False)
    return listener


def check_host_header(request: IncomingRequest, config: Config) -> None:
    """Reject a Host header that could be used for DNS rebinding.

    IP addresses, names without a dot and names within the server's own domains are accepted,
    because no third party's DNS controls them.
    """
    own_names = socket.gethostname().lower(), *config.node.domains, *config.control.host_names
    name = request.headers.get("host", "").lower().partition(":")[0]  # an IPv6 literal is cut at its first colon
    if "." in name and not any(f".{name}".endswith(f".{own_name}") for own_name in own_names):
        try:
            ip_address(name)
        except ValueError:
            reason = "Use the server's IP address or host name in the URL, or add this name to [control] host_names."
            raise Rejection(HTTPStatus.MISDIRECTED_REQUEST, reason) from None
