"""A worker's link to the process of one task: it batches the calls, and reconnects when the process is replaced."""

from __future__ import annotations

import select
import socket
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.features.tasks.client import TaskCall
from proxy.limits.bounds import MAX_TASK_DATA_BYTES
from workers.runtime.task_channel import READY, Message, TaskChannel

if TYPE_CHECKING:
    from workers.udp.event_loop import WorkerEventLoop

_MAX_QUEUED_BYTES: Final = 4 * MAX_TASK_DATA_BYTES
_MAX_FAILED_STARTS: Final = 3  # then calls fail at once, and the link retries once a second


class _Connection(TaskChannel):
    """A channel, with the calls whose outcome has not arrived on it."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        self.calls: dict[int, TaskCall] = {}
        self.awaits_writable = False


class TaskLink:
    """Sends the calls of one task to its process. Calls wait here while no process is ready.

    `connect` returns a socket that a process will serve, and `max_calls` limits the calls in progress.
    """

    def __init__(
        self, loop: WorkerEventLoop, poller: select.epoll, connect: Callable[[], socket.socket], max_calls: int
    ) -> None:
        self.keeps_process = True  # even while there are no calls
        self._loop = loop
        self._poller = poller
        self._request_connection = connect
        self._max_calls = max_calls
        self._connections: list[_Connection] = []  # includes those to retiring processes
        self._serving: _Connection | None = None
        self._starting: _Connection | None = None
        self._needs_process = True
        self._failed_starts = 0
        self._queue: list[tuple[TaskCall, bytes]] = []
        self._queued_bytes = 0
        self._last_call_id = 0

    @property
    def cannot_start(self) -> bool:
        """True if the task's process has repeatedly ended before it was ready."""
        return self._failed_starts >= _MAX_FAILED_STARTS

    def poll_ready(self) -> bool:
        """Start the process if necessary, and return True once it is ready. This needs no running event loop."""
        self._connect()
        if self._starting is not None:
            self._on_event(self._starting)
        return self._serving is not None

    def submit(self, call: TaskCall, arguments: bytes) -> None:
        """Queue a call until the end of this loop iteration, or fail it if a limit is reached."""
        serving, call_count, byte_count = self._serving, len(self._queue), self._queued_bytes
        if serving is not None:
            call_count += len(serving.calls)
            byte_count += len(serving.unsent)
        if call_count >= self._max_calls:
            call.fail("queue_full", f"{call_count} calls are in progress, the limit of [tasks] at_once")
        elif byte_count >= _MAX_QUEUED_BYTES:
            call.fail("queue_full", f"the arguments of the waiting calls exceed {_MAX_QUEUED_BYTES} bytes")
        elif serving is None and self.cannot_start:
            call.fail("crash", "its process cannot start")
        else:
            if not self._queue:
                self._loop.deferred_callbacks.append(self._flush)
            self._queue.append((call, arguments))
            self._queued_bytes += len(arguments)

    def tick(self) -> None:
        """Repeat a failed start, and close the connections that are no longer needed. Call this once a second."""
        self._queue = [item for item in self._queue if not item[0].is_done]
        self._queued_bytes = sum(len(arguments) for _, arguments in self._queue)
        is_needed = self.keeps_process or bool(self._queue)
        for connection in [*self._connections]:
            is_current = is_needed and connection in (self._serving, self._starting)
            if not is_current and all(call.is_done for call in connection.calls.values()):
                self._close(connection)
        if is_needed:
            self._connect()

    def _connect(self) -> None:
        if not self._needs_process or self._starting is not None:
            return
        try:
            connection = _Connection(self._request_connection())
            self._poller.register(connection.fd, select.EPOLLIN)
        except OSError as error:  # `tick` tries again
            if not isinstance(error, BlockingIOError):
                self._loop.worker.log.error("cannot start task process", reason=error)
            return
        self._starting = connection
        self._connections.append(connection)
        self._loop.read_handler_by_fd[connection.fd] = partial(self._on_event, connection)

    def _flush(self) -> None:
        connection = self._serving
        if connection is None:
            self._connect()
            return
        messages: list[Message] = []
        for call, arguments in self._queue:
            self._last_call_id += 1
            connection.calls[self._last_call_id] = call
            messages.append((self._last_call_id, call.started_at + call.client.timeout_s, arguments))
        self._queue, self._queued_bytes = [], 0
        connection.send(messages)
        if connection.unsent:
            self._poller.modify(connection.fd, select.EPOLLIN | select.EPOLLOUT)
            connection.awaits_writable = True

    def _on_event(self, connection: _Connection) -> None:
        if connection not in self._connections:  # closed since epoll reported it
            return
        if connection.awaits_writable:
            connection.send_rest()
            if not connection.unsent:
                self._poller.modify(connection.fd, select.EPOLLIN)
                connection.awaits_writable = False
        messages = connection.receive()
        if messages is None:
            self._on_process_ended(connection)
            return
        for message in messages:
            call_id, reason, data = message
            if not reason:
                connection.calls.pop(call_id).succeed(data)
            elif call_id:
                connection.calls.pop(call_id).fail(reason, data)
            elif message == READY:
                self._serving, self._starting, self._needs_process, self._failed_starts = connection, None, False, 0
                self._flush()
            else:
                self._needs_process = True
                self._connect()

    def _on_process_ended(self, connection: _Connection) -> None:
        self._failed_starts += connection is self._starting
        self._close(connection)
        if not self.cannot_start:
            self._connect()
        for call in connection.calls.values():
            call.fail("crash", "its process has ended")

    def _close(self, connection: _Connection) -> None:
        if connection is self._serving:
            self._serving, self._needs_process = None, True
        elif connection is self._starting:
            self._starting = None
        self._connections.remove(connection)
        del self._loop.read_handler_by_fd[connection.fd]
        self._poller.unregister(connection.fd)
        connection.sock.close()
