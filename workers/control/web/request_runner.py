"""Runs HTTP requests in pools of forked processes, so that `/health`, `/metrics` and commands never wait for them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final, NamedTuple

from workers.control.child_processes import ForkedProcessRunner
from workers.control.commands import CommandRegistry
from workers.control.process_pool import PoolLimits, PoolResult, ProcessPool
from workers.control.warning_monitor import CheckResults
from workers.control.web.exchange import MAX_UPLOAD_BYTES, READ_METHODS, Rejection, WebRequest, WebResponse
from workers.runtime.child import ChildProcessContext

MAX_REQUESTS: Final = 32  # half of the management address's connections
MAX_BUFFERED_BYTES: Final = 4 * MAX_UPLOAD_BYTES  # the bodies of all requests in progress


class ControlServices(NamedTuple):
    """The parts of the control process that the console and the REST API use."""

    context: ChildProcessContext
    commands: CommandRegistry
    forks: ForkedProcessRunner
    write_lock_fd: int  # a fork locks this file while it changes provisioned records


class RequestRunner:
    """Limits the requests of one interface, and executes them in forks.

    Args:
        services: The parts of the control process.
        handle: Returns the response to a request. It runs in a fork.
        on_exit: Runs in a fork before it exits.
        pools: The limits of each pool, by name. A request waits only for those in the same pool.
    """

    def __init__(
        self,
        services: ControlServices,
        handle: Callable[[WebRequest], WebResponse],
        on_exit: Callable[[], None],
        pools: Mapping[str, PoolLimits],
    ) -> None:
        self._context = services.context
        self._warning_monitor = services.commands.warning_monitor
        self._handle = handle
        self._pools = {
            name: ProcessPool(services.forks.with_own_slots(), self._serve, on_exit, limits)
            for name, limits in pools.items()
        }
        self._body_bytes_by_task: dict[object, int] = {}

    async def run(self, pool: str, body_bytes: int, receive: Callable[[], Awaitable[WebRequest]]) -> WebResponse:
        """Call `receive` if there is memory for a body of that size, and return the response. Raise `Rejection`."""
        in_progress = self._body_bytes_by_task
        if len(in_progress) >= MAX_REQUESTS:
            reason = f"More than {MAX_REQUESTS} requests are in progress."
            raise Rejection(HTTPStatus.TOO_MANY_REQUESTS, reason, Retry_After="1")
        if body_bytes and sum(in_progress.values()) + body_bytes > MAX_BUFFERED_BYTES:
            raise Rejection(HTTPStatus.TOO_MANY_REQUESTS, "Too many uploads are in progress.", Retry_After="5")
        receiver = asyncio.current_task()
        in_progress[receiver] = body_bytes
        try:
            request = await receive()
        finally:
            del in_progress[receiver]
        task = asyncio.create_task(self._execute(pool, request))
        in_progress[task] = body_bytes
        task.add_done_callback(in_progress.pop)
        # A closed connection must not kill the fork between the commit and the cache update.
        if (response := await asyncio.shield(task)) is None:
            is_read = request.method in READ_METHODS
            reason = "The request failed: see the server's log." if is_read else "The outcome is unknown. Repeat it."
            raise Rejection(HTTPStatus.SERVICE_UNAVAILABLE, reason, Retry_After="5")
        return response

    async def _execute(self, pool: str, request: WebRequest) -> WebResponse | None:
        """Return the response of a fork; None if that has crashed or timed out."""
        try:
            return await self._pools[pool].run(self._context.config, request, self._warning_monitor.results)
        except OSError as error:
            self._context.log.error("HTTP request failed", interface=request.operator.interface, error=repr(error))
            if request.method not in READ_METHODS:
                request.operator.audit(self._context.log, f"{request.method} {request.path}", "unknown")
            return None

    def _serve(self, request: WebRequest, warnings: CheckResults) -> PoolResult[WebResponse]:
        self._warning_monitor.results = warnings  # this fork's copy is as old as the fork
        response = self._handle(request)
        self._context.waker_for_table_change_readers.wake_readers()
        return PoolResult(response, response.status < HTTPStatus.INTERNAL_SERVER_ERROR)
