"""Starts and stops the control process's HTTP endpoints. aiohttp is imported only if there is one.

Without `[control] http`, the management address opens when `sipherd console` asks for a link. An address that was open
by default would cost every server memory, and take the port from another server or from OpenSIPS on the same host.
"""

from __future__ import annotations

import asyncio
import errno
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from proxy.errors import SipherdError
from proxy.shm.node_health import CONSOLE_OPENED_KEY, publish_health_value
from workers.control.child_processes import ForkedProcessRunner
from workers.control.commands import CommandRegistry
from workers.control.operators import Operator
from workers.control.web.sessions import LINK_LIFETIME_S, SESSION_LIFETIME_S
from workers.runtime.child import ChildProcessContext
from workers.settings.control import CONTROL_PORT
from workers.settings.value_types import Endpoint
from workers.tables.runtime_dir import CONSOLE_PORT_FILE

if TYPE_CHECKING:
    from workers.control.web.endpoint import HttpEndpoint
    from workers.control.web.management import ManagementEndpoint, RpcHandler

_LOOPBACK: Final = "127.0.0.1"


class HttpListeners:
    """The metrics endpoint and the management endpoint, as far as they are open."""

    def __init__(
        self, context: ChildProcessContext, run: RpcHandler, commands: CommandRegistry, forks: ForkedProcessRunner
    ) -> None:
        self._context = context
        self._run_json_rpc = run
        self._commands = commands
        self._forks = forks
        self._port_file = context.config.node.runtime_dir / CONSOLE_PORT_FILE
        self._management: ManagementEndpoint | None = None
        self.tasks: dict[HttpEndpoint, asyncio.Task[None]] = {}  # each keeps its endpoint listening
        self._is_stopping = False
        self._pid = os.getpid()

    def start(self) -> None:
        """Listen on the configured addresses, or on the console's port if a session may still use that."""
        config = self._context.config
        if config.metrics.listen is not None:
            from workers.control.metrics import MetricsEndpoint

            self._keep_listening(MetricsEndpoint(self._context, config.metrics.listen, self._forks))
        if config.control.http is not None:
            self._keep_listening(self._get_management(config.control.http))
        elif port := self._read_recent_port():
            with suppress(OSError):  # the next `sipherd console` reports it
                self._open_on_loopback(port)

    def on_reload(self) -> None:
        """Apply changes of the accounts to the sessions."""
        if self._management is not None:
            self._management.end_invalid_sessions()

    def create_login_link(self, operator: Operator) -> str:
        """Return a URL that logs a system user in to the console once. Raise SipherdError on failure."""
        if os.getpid() != self._pid:  # a fork cannot open the listener
            raise SipherdError("A link cannot be requested in a batch.")
        if self._is_stopping:
            raise SipherdError("The server is stopping or being upgraded. Try again.")
        address = self._context.config.control.http
        try:
            if address is not None:
                return self._get_management(address).create_login_link(operator)
            endpoint = self._open_on_loopback(self._read_recent_port() or CONTROL_PORT)
            self._port_file.write_text(str(endpoint.address.port))
            return endpoint.create_login_link(operator)
        except OSError as error:
            subject = error.filename or address or _LOOPBACK
            raise SipherdError(f"The console is unavailable: {subject}: {error.strerror}.") from None

    async def shutdown_gracefully(self, timeout_s: float) -> None:
        """Stop listening, and wait up to `timeout_s` for received requests to be served."""
        self._is_stopping = True
        for task in self.tasks.values():
            task.cancel()
        await asyncio.gather(*(endpoint.connections.shutdown_gracefully(timeout_s) for endpoint in self.tasks))

    def _open_on_loopback(self, port: int) -> ManagementEndpoint:
        """Open the management endpoint unless it is open, on a free port if `port` is in use."""
        endpoint = self._get_management(Endpoint(_LOOPBACK, port))
        try:
            endpoint.listen()
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            endpoint.address = Endpoint(_LOOPBACK, 0)
            endpoint.listen()
        self._keep_listening(endpoint)
        publish_health_value(self._context.tables.periodic_task_runs, CONSOLE_OPENED_KEY, 1)
        return endpoint

    def _read_recent_port(self) -> int:
        """Return the port of the last link; 0 if there was none, or if its session has expired."""
        with suppress(OSError, ValueError):
            if time.time() - self._port_file.stat().st_mtime < LINK_LIFETIME_S + SESSION_LIFETIME_S:
                return int(self._port_file.read_text()) & 0xFFFF
        return 0

    def _get_management(self, address: Endpoint) -> ManagementEndpoint:
        from workers.control.web.management import ManagementEndpoint

        if self._management is None:
            arguments = self._run_json_rpc, self._commands, self._forks
            self._management = ManagementEndpoint(self._context, address, *arguments)
        return self._management

    def _keep_listening(self, endpoint: HttpEndpoint) -> None:
        if endpoint not in self.tasks:
            self.tasks[endpoint] = asyncio.create_task(endpoint.serve())
