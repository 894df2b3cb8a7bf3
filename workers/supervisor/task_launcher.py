"""Starts the `tasks` process when a worker first asks for it, so a policy without tasks has none.

That process is no row of the process table: it belongs to the workers of one program version, outlives an upgrade for
as long as they drain, and exits by itself.
"""

from __future__ import annotations

import mmap
import os
import signal
from collections import deque
from contextlib import suppress
from functools import partial
from importlib import import_module

from workers.runtime.logs import Log, LoggerSettings
from workers.runtime.task_channel import TaskManagerContext
from workers.supervisor import signals
from workers.supervisor.resources import SupervisorResources
from workers.supervisor.system import RESOURCE_SHORTAGE_ERRORS, SystemCalls, describe_error
from workers.system import priority
from workers.system.descriptors import close_all_except

_CLEAN_UP_S = 5.0  # for the task processes to close their resources at a stop


class TaskManagerLauncher:
    """Watches the workers' request queue while no `tasks` process reads it."""

    def __init__(self, resources: SupervisorResources, system: SystemCalls, poller: signals.SupervisorPoller) -> None:
        self._resources = resources
        self._system = system
        self._poller = poller
        self._request_fd = resources.task_request_queue[0]
        self._stop_flag = mmap.mmap(-1, 1)
        self._is_running = False

    def watch_requests(self) -> None:
        """Start the process at the next request."""
        self._poller.watch_fd(self._request_fd, self._on_request)

    def wait_for_exit(self, calls_deadline: float) -> None:
        """Let the task processes finish their calls and clean up, because the supervisor's exit would kill them."""
        os.close(self._resources.task_request_queue[1])  # tells the `tasks` process that no request will follow
        received: deque[int] = deque()
        for deadline in (calls_deadline, max(calls_deadline, self._system.now()) + _CLEAN_UP_S):
            while self._is_running and (remaining_s := deadline - self._system.now()) > 0:
                self._system.wait(remaining_s, received)
                if {signal.SIGTERM, signal.SIGINT, signal.SIGQUIT}.intersection(received):
                    return
            self._stop_flag[0] = 1

    def _on_request(self) -> None:
        try:
            exit_fd, held_fd = os.pipe2(os.O_CLOEXEC)  # at its end of file, the process has exited or never started
            try:
                self._poller.watch_fd(exit_fd, partial(self._on_exit, exit_fd))
                self._poller.unwatch_fd(self._request_fd)
                self._system.fork(partial(self._child_main, held_fd))
                self._is_running = True
            finally:
                os.close(held_fd)
        except RESOURCE_SHORTAGE_ERRORS as error:
            self._resources.log.error("cannot fork", what="tasks", reason=describe_error(error))
            self._discard_request()

    def _on_exit(self, exit_fd: int) -> None:
        self._is_running = False
        self.watch_requests()
        self._poller.unwatch_fd(exit_fd)
        os.close(exit_fd)
        self._discard_request()

    def _discard_request(self) -> None:
        """Drop one request, which its worker repeats with a back-off. Otherwise a failing start would loop."""
        with suppress(OSError):
            os.read(self._request_fd, 1)

    def _child_main(self, held_fd: int) -> int:
        resources, output = self._resources, self._resources.log_output
        signals.init_child_signals()
        priority.restore_priority(resources.child_nice_value)
        context = TaskManagerContext(
            self._request_fd,
            resources.config.path,
            lambda name: Log(LoggerSettings(name, 0, output.is_json), output.log_levels, output.pipe.write),
            self._system.fork,
            resources.tables.task_statistics,
            self._stop_flag,
        )
        close_all_except(context.request_fd, output.pipe.fds[1], held_fd)
        return int(import_module("workers.tasks.process").run(context, held_fd))
