"""The `tasks` process: it forks a process per task, connects the workers to it, and kills it if it hangs.

It imports the policy's libraries once, so that its children share them and start quickly. It runs no policy code.
"""

from __future__ import annotations

import gc
import mmap
import os
import select
import signal
import socket
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Final

from workers.policy.policy_importer import add_library_directory
from workers.runtime.child import BOOT_DEADLINE_S, set_process_title
from workers.runtime.task_channel import TaskManagerContext, TaskSpec, open_descriptor_queue, receive_connection_request
from workers.system.descriptors import raise_open_file_limit
from workers.tasks.server import DUMP_STACK_SIGNAL, HEARTBEAT_EXITING, run_task_process
from workers.tasks.shutdown import MAX_SHUTDOWN_S

_CHECK_INTERVAL_S: Final = 0.25
_BLOCKED_LOOP_GRACE_S: Final = 1.0  # beyond the task's timeout, by which all calls in progress have failed
_IDLE_EXIT_S: Final = 3.0  # longer than a worker waits before it repeats a request


@dataclass
class _Child:
    """A task process."""

    spec: TaskSpec
    connection_queue: socket.socket
    heartbeat: mmap.mmap  # one byte: the child sets it, and each check clears it
    seconds_left: float = BOOT_DEADLINE_S  # counted in checks, so a suspended machine does not use it up
    is_hung: bool = False


def run(context: TaskManagerContext, exit_fd: int) -> int:
    """Serve the workers until no task is left. The supervisor watches for `exit_fd` to close."""
    set_process_title("tasks", context.config_path)
    raise_open_file_limit()
    TaskManager(context, exit_fd).serve()
    return 0


class TaskManager:
    """The parent of all task processes."""

    def __init__(self, context: TaskManagerContext, exit_fd: int) -> None:
        self._context = context
        self._exit_fd = exit_fd
        self._log = context.create_log("tasks")
        self._requests = socket.socket(fileno=context.request_fd)
        self._children: dict[int, _Child] = {}  # by PID

    def serve(self) -> None:
        """Run until there has been no child for a while."""
        poller = select.poll()
        poller.register(self._requests, select.POLLIN)
        checked_at, idle_s, has_workers = time.monotonic(), 0.0, True
        while self._children or (has_workers and idle_s < _IDLE_EXIT_S):
            if poller.poll(1_000 * _CHECK_INTERVAL_S):
                idle_s = 0.0
                try:
                    self._on_request()
                except EOFError:
                    poller.unregister(self._requests)
                    has_workers = False
                except OSError as error:
                    self._log.error("cannot start task process", reason=error)
            if time.monotonic() - checked_at >= _CHECK_INTERVAL_S:
                checked_at = time.monotonic()
                idle_s = 0.0 if self._children else idle_s + _CHECK_INTERVAL_S
                for pid, child in list(self._children.items()):
                    if not self._reap(pid, child):
                        self._kill_if_hung(pid, child)

    def _on_request(self) -> None:
        """Pass a worker's connection to the process of its task, starting one if none accepts it."""
        connection, spec = receive_connection_request(self._requests)
        with connection:
            for child in self._children.values():
                if (child.spec.name, child.spec.process_key) == (spec.name, spec.process_key):
                    with suppress(ConnectionError):  # it has crashed or is retiring
                        socket.send_fds(child.connection_queue, [b"."], [connection.fileno()])
                        return
            self._start_child(spec, connection)

    def _start_child(self, spec: TaskSpec, connection: socket.socket) -> None:
        add_library_directory(spec.script)
        for name in spec.libraries:
            with suppress(Exception):  # the child reports it
                import_module(name)
        gc.freeze()
        reader, writer = (socket.socket(fileno=fd) for fd in open_descriptor_queue())
        child = _Child(spec, writer, mmap.mmap(-1, 1))
        with reader:
            self._children[self._context.fork(partial(self._child_main, child, reader, connection))] = child

    def _child_main(self, child: _Child, connection_queue: socket.socket, connection: socket.socket) -> int:
        os.close(self._exit_fd)
        self._requests.close()
        for each in (child, *self._children.values()):
            each.connection_queue.close()
        return run_task_process(self._context, child.spec, connection_queue, connection, child.heartbeat)

    def _reap(self, pid: int, child: _Child) -> bool:
        """Return True if the child has exited, and report that unless it was planned."""
        exited_pid, status = os.waitpid(pid, os.WNOHANG)
        if not exited_pid:
            return False
        del self._children[pid]
        child.connection_queue.close()
        if code := os.waitstatus_to_exitcode(status):
            ended = f"exit status {code}" if code > 0 else signal.strsignal(-code)
            self._log.error("task process ended", task=child.spec.name, ended=ended)
            self._context.statistics.claim_row(child.spec.name).record_restart()
        return True

    def _kill_if_hung(self, pid: int, child: _Child) -> None:
        child.seconds_left -= _CHECK_INTERVAL_S
        if child.is_hung:
            os.kill(pid, signal.SIGKILL)
        elif child.heartbeat[0]:
            is_exiting, child.heartbeat[0] = child.heartbeat[0] == HEARTBEAT_EXITING, 0
            child.seconds_left = MAX_SHUTDOWN_S if is_exiting else child.spec.timeout_s + _BLOCKED_LOOP_GRACE_S
        elif child.seconds_left <= 0:
            child.is_hung = True
            remedy = "write a task that blocks as `def`, not `async def`"
            self._log.error("task process hangs", task=child.spec.name, remedy=remedy)
            os.kill(pid, DUMP_STACK_SIGNAL)
