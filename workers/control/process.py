"""The control process: JSON-RPC 2.0 over a Unix stream socket, one message per line.

It shares only shared memory with the SIP workers, so a slow or hostile client at worst keeps this
process busy.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import socket
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import orjson

from proxy.errors import SipherdError, TableFull
from proxy.limits import counters
from workers.control.child_processes import CommandResponseBody, ForkedProcessRunner
from workers.control.client import CONSOLE_LINK_METHOD, SUDO_USER_MEMBER
from workers.control.commands import CommandRegistry
from workers.control.commands.command import SERVER_ERROR, CommandError
from workers.control.connections import BufferedSocketStream, ReadLimitExceeded, ServerWithConnectionLimit
from workers.control.operators import CLUSTER_INTERFACE, SOCKET_INTERFACE, Operator, identify_local_operator
from workers.control.process_pool import PoolLimits, PoolResult, ProcessPool
from workers.control.start_check import StartCheck
from workers.control.web.listeners import HttpListeners
from workers.runtime.child import ChildProcessContext
from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD, PEER_NODE_MEMBER, RUNNING_SETTINGS_METHOD
from workers.settings.reloadable import restart_only_settings
from workers.system.wakeups import EventfdWakeupListener
from workers.tables.runtime_dir import CONTROL_SOCKET

if TYPE_CHECKING:
    from workers.control.operations.kept_resources import KeptResources

MAX_JSON_RPC_LINE_BYTES: Final = 1 << 20
MAX_CONNECTIONS: Final = 64
LISTEN_BACKLOG: Final = 100
MAX_BATCH_REQUESTS: Final = 100  # requests in one JSON-RPC batch
_MAX_REQUEST_BYTES_WITHOUT_FORK: Final = 4_096  # longer request lines are parsed in a fork
_MAX_LOGGED_REQUEST_BYTES: Final = 80
MAX_RESPONSE_BYTES: Final = 64 << 20  # a batch is aborted once its responses exceed this size
CONNECTION_IDLE_TIMEOUT_S: Final = 300.0
SHUTDOWN_GRACE_S: Final = 2.0  # time to finish pending requests at shutdown
_PEER_MARK: Final = f'"{PEER_NODE_MEMBER}":'.encode()
_PARSE_ERROR: Final = -32_700
_INVALID_REQUEST: Final = -32_600
INTERNAL_ERROR: Final = -32_603


def run(process_context: ChildProcessContext) -> int:
    """Run the control process until it is told to stop, and return the exit status."""
    asyncio.run(_serve(process_context))
    return 0


async def _serve(process_context: ChildProcessContext) -> None:
    stop_event = asyncio.Event()
    loop = asyncio.get_running_loop()
    endpoint = JsonRpcServer(process_context)
    loop.set_exception_handler(endpoint.on_callback_error)
    loop.add_reader(process_context.stop_fd, stop_event.set)
    loop.add_reader(process_context.supervisor_liveness_fd, stop_event.set)
    with _listen(process_context.config.node.runtime_dir) as listener:
        endpoint.http.start()
        wakeup_listener = EventfdWakeupListener(process_context.wakeup_fd)

        def on_wakeup() -> None:
            """Handle a wake-up, which may signal a new configuration revision."""
            wakeup_listener.clear_wakeup()
            process_context.heartbeat()

        loop.add_reader(wakeup_listener.fileno(), on_wakeup)
        monitor_task = loop.create_task(endpoint.commands.warning_monitor.run(endpoint.child_process_runner))
        tasks = [monitor_task]
        if process_context.config.cluster.is_clustering_enabled:
            tasks.append(loop.create_task(StartCheck(process_context).run(endpoint.child_process_runner)))
        await asyncio.sleep(0)  # the HTTP listeners must be open before the first heartbeat reports readiness
        process_context.log.debug("control process started")
        while not stop_event.is_set():
            process_context.heartbeat()
            endpoint.connections.listen(listener)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop_event.wait(), process_context.max_idle_between_heartbeats_s)
            for task in (*tasks, *endpoint.http.tasks.values()):
                if task.done():
                    task.result()  # re-raise, so that the restarted process listens again
        # From here on only connections that `ServerWithConnectionLimit.shutdown_gracefully` accepts
        # are served; `sipherd ctl` retries.
        process_context.config.node.runtime_dir.joinpath(CONTROL_SOCKET).unlink(missing_ok=True)
        for task in tasks:
            task.cancel()
        await asyncio.gather(
            endpoint.http.shutdown_gracefully(SHUTDOWN_GRACE_S),
            endpoint.connections.shutdown_gracefully(SHUTDOWN_GRACE_S),
        )


def _listen(directory: Path) -> socket.socket:
    """Create the control socket. It is bound via a /proc path, because Unix socket paths are limited in length."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    directory_fd = -1
    try:
        directory_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        directory.joinpath(CONTROL_SOCKET).unlink(missing_ok=True)
        old_umask = os.umask(0o117)
        try:
            listener.bind(f"/proc/self/fd/{directory_fd}/{CONTROL_SOCKET}")
        finally:
            os.umask(old_umask)
        listener.listen(LISTEN_BACKLOG)
    except OSError as error:
        raise SipherdError(f"{directory / CONTROL_SOCKET}: {error.strerror}.") from None
    finally:
        if directory_fd >= 0:
            os.close(directory_fd)
    return listener


class JsonRpcServer:
    """The JSON-RPC server that runs management commands for all connections."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._log = process_context.log
        self._counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self.commands = CommandRegistry(process_context)
        self.connections = ServerWithConnectionLimit(
            CONTROL_SOCKET, MAX_CONNECTIONS, self._handle_connection, process_context.log
        )
        self.child_process_runner = ForkedProcessRunner(process_context)
        self.child_process_runner.servers_to_close_in_child.append(self.connections)
        # Separate slots, because this node's commands may all be waiting for a peer that waits for this node.
        self._peer_command_runner = self.child_process_runner.with_own_slots()
        self._resources: KeptResources | None = None  # only in forks
        self._local_changes, self._peer_changes = (
            ProcessPool(
                self.child_process_runner.with_own_slots(), self._execute_change, self._close_resources, PoolLimits()
            )
            for _ in range(2)
        )
        self.http = HttpListeners(process_context, self.handle_request_line, self.commands, self.child_process_runner)
        process_context.reload_prepare_callback = lambda _: self._on_reload

    def _on_reload(self) -> None:
        self.commands.recreate_command_groups()
        self.commands.warning_monitor.on_reload()
        self.http.on_reload()

    def on_callback_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Log an exception raised by an event loop callback, and close all client connections.

        The failed callback could otherwise leave a connection hanging.
        """
        self._log.on_asyncio_exception(loop, context)
        self.connections.close_all()

    async def _handle_connection(self, stream: BufferedSocketStream) -> None:
        """Respond to request lines until the client disconnects or times out."""
        line, operator = b"\n", identify_local_operator(stream.connection)
        while line.endswith(b"\n"):  # a final line without a newline is handled too
            await asyncio.sleep(0)  # let other connections run between pipelined requests
            try:
                async with asyncio.timeout(CONNECTION_IDLE_TIMEOUT_S):
                    line = await stream.read_until(b"\n", MAX_JSON_RPC_LINE_BYTES)
            except ReadLimitExceeded:
                await stream.send(_encode_line(_error_response(None, _INVALID_REQUEST, "Request too long")))
                return
            self.connections.mark_recently_used(stream)
            if response := await self.handle_request_line(line, operator):
                async with asyncio.timeout(CONNECTION_IDLE_TIMEOUT_S):
                    await stream.send(response)

    async def handle_request_line(self, line: bytes, operator: Operator) -> CommandResponseBody:
        """Return the response to a request line, or b"" for a notification or blank line."""
        if self._can_run_without_fork(line):
            return self._execute_line(line, operator)
        runner = self._peer_command_runner if _PEER_MARK in line else self.child_process_runner
        try:
            if operator.interface == SOCKET_INTERFACE and _is_provisioning_change(line):
                importlib.import_module("workers.control.operations.peers")  # once, instead of in every fork
                pool = self._peer_changes if _PEER_MARK in line else self._local_changes
                return await pool.run(self._process_context.config, line, operator)
            return await runner.run_in_child_process(partial(self._execute_line, line, operator))
        except asyncio.CancelledError:
            self._audit_interruption(line, operator)
            raise
        except (OSError, TimeoutError) as error:
            self._audit_interruption(line, operator)
            reason = str(error) or "timed out"
            self._log.error("command failed", asked=line[:_MAX_LOGGED_REQUEST_BYTES], error=reason)
            return _encode_line(_error_response(_request_id(line), INTERNAL_ERROR, f"Internal error: {reason}"))

    def _execute_change(self, line: bytes, operator: Operator) -> PoolResult[bytes]:
        response = self._execute_line(line, operator)
        return PoolResult(response, b'"error"' not in response)

    def _close_resources(self) -> None:
        if self._resources is not None:
            self._resources.close()

    def _audit_interruption(self, line: bytes, operator: Operator) -> None:
        """Log the changes that a killed fork may have made without logging them."""
        with contextlib.suppress(orjson.JSONDecodeError):
            parsed = orjson.loads(line)
            for request in filter(_is_request, parsed[:MAX_BATCH_REQUESTS] if isinstance(parsed, list) else [parsed]):
                if change := self.commands.describe_change(request["method"], request.get("params", {})):
                    operator.audit(self._log, change[0], "unknown", change[1])

    def _can_run_without_fork(self, line: bytes) -> bool:
        """Return True if the JSON-RPC request in `line` is cheap enough to handle in the control
        process itself, instead of in a forked child.
        """
        if len(line) > _MAX_REQUEST_BYTES_WITHOUT_FORK:
            return False
        try:
            request = orjson.loads(line)
        except orjson.JSONDecodeError:
            return True
        if not _is_request(request):
            return not isinstance(request, list)
        return request["method"] == CONSOLE_LINK_METHOD or self.commands.can_run_without_subprocess(request["method"])

    def _execute_line(self, line: bytes, operator: Operator) -> bytes:
        if not line.strip():
            return b""
        try:
            request = orjson.loads(line)
        except orjson.JSONDecodeError as error:  # also raised when out of memory
            self._log.warning("invalid JSON-RPC request", reason=str(error))
            return _encode_line(_error_response(None, _PARSE_ERROR, "Parse error"))
        if not isinstance(request, list):
            return self._execute_request(request, operator)
        if not request:
            return _encode_line(_error_response(None, _INVALID_REQUEST, "Invalid Request"))
        if len(request) > MAX_BATCH_REQUESTS:
            return _encode_line(
                _error_response(None, _INVALID_REQUEST, f"More than {MAX_BATCH_REQUESTS} requests in one batch")
            )
        responses: list[bytes] = []
        size = 0
        for item in request:
            if size > MAX_RESPONSE_BYTES:
                return _encode_line(
                    _error_response(None, SERVER_ERROR, "Response too long: send the requests separately")
                )
            if response := self._execute_request(item, operator):
                responses.append(response.rstrip())
                size += len(response)
        return b"[" + b",".join(responses) + b"]\n" if responses else b""

    def _execute_request(self, request: Any, operator: Operator) -> bytes:
        """Run one JSON-RPC request and return its response, or b"" for a notification."""
        if not _is_request(request):
            return _encode_line(_error_response(None, _INVALID_REQUEST, "Invalid Request"))
        request_id, pending = request.get("id"), list[str]()
        try:
            result = self._call(request, operator, pending)
            notes = {"pending": pending} if pending else {}
            response = _encode_line({"jsonrpc": "2.0", "result": result, "id": request_id, **notes})
        except CommandError as error:
            response = _encode_line(_error_response(request_id, error.code, str(error), error.advice))
        except SipherdError as error:
            if isinstance(error, TableFull):
                self._counters.add(counters.LOCATION_TABLE_FULL_ERRORS)
            response = _encode_line(_error_response(request_id, SERVER_ERROR, str(error)))
        except Exception as error:  # noqa: BLE001 - a command's fault is its caller's answer
            self._log.error("command failed", method=request["method"], error=repr(error))
            response = _encode_line(_error_response(request_id, INTERNAL_ERROR, f"Internal error: {error!r}"))
        self._process_context.waker_for_table_change_readers.wake_readers()
        return response if "id" in request else b""

    def _call(self, request: dict[str, Any], operator: Operator, pending: list[str]) -> Any:
        """Run a request. The clusterer and the command line use the socket for more than commands."""
        method, params = request["method"], request.get("params", {})
        if operator.interface != SOCKET_INTERFACE:
            return self.commands.call_as(operator, method, params, pending)
        operator = operator._replace(sudo_user=str(request.get(SUDO_USER_MEMBER, "")))
        if PEER_NODE_MEMBER in request:
            operator = Operator(str(request.get("operator")), f"node:{request[PEER_NODE_MEMBER]}", CLUSTER_INTERFACE)
        elif method == RUNNING_SETTINGS_METHOD:
            return restart_only_settings(self._process_context.config)
        elif method == CONSOLE_LINK_METHOD:
            return self.http.create_login_link(operator)
        if method != APPLY_PROVISIONING_METHOD:
            return self.commands.call_as(operator, method, params, pending)
        from workers.control.operations.kept_resources import KeptResources  # these import SQLAlchemy
        from workers.control.operations.peers import ClusterProvisioner

        self._resources = self._resources or KeptResources(self._process_context)
        provisioner = ClusterProvisioner(self._process_context, self.commands, self._resources)
        return provisioner.on_request(params, operator, pending)


def _is_provisioning_change(line: bytes) -> bool:
    return f'"{APPLY_PROVISIONING_METHOD}"'.encode() in line


def _is_request(request: Any) -> bool:
    return (
        isinstance(request, dict)
        and request.get("jsonrpc") == "2.0"
        and isinstance(request.get("method"), str)
        and isinstance(request.get("params", {}), dict | list)
        and isinstance(request.get("id"), str | int | float | None)
    )


def _request_id(line: bytes) -> Any:
    """Return the JSON-RPC id in a request line, or None if it has none."""
    with contextlib.suppress(orjson.JSONDecodeError):
        request = orjson.loads(line)
        return request.get("id") if isinstance(request, dict) else None
    return None


def _error_response(request_id: Any, code: int, text: str, hint: str = "") -> dict[str, Any]:
    error: dict[str, Any] = {"code": code, "message": text}
    if hint:
        error["data"] = hint
    return {"jsonrpc": "2.0", "error": error, "id": request_id}


def _encode_line(response: Any) -> bytes:
    return orjson.dumps(response, option=orjson.OPT_APPEND_NEWLINE)
