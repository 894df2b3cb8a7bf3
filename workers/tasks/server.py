"""A task process: it loads the policy, and serves the workers' calls of one task until they all disconnect."""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import io
import mmap
import os
import resource
import signal
import socket
import sys
import threading
from contextlib import suppress
from functools import partial
from types import ModuleType
from typing import Final

from proxy.errors import ConfigError
from proxy.features.tasks.task import bind_task
from proxy.shm.task_statistics import TaskStatisticsRow
from workers.policy.policy_script import RoutingScript, run_script
from workers.runtime.child import ExitCode, set_process_title
from workers.runtime.logs import Log
from workers.runtime.python_logging import redirect_python_logging
from workers.runtime.task_calls import start_nested_call
from workers.runtime.task_channel import READY, RETIRING, Message, TaskChannel, TaskManagerContext, TaskSpec
from workers.system import memory, priority
from workers.tasks.executor import TaskExecutor
from workers.tasks.shutdown import shut_down

DUMP_STACK_SIGNAL: Final = signal.SIGVTALRM
HEARTBEAT_EXITING: Final = 2
_TICK_S: Final = 0.2
_THREAD_STACK_MB: Final = 8
_YOUNG_GC_THRESHOLD: Final = 20_000  # Python's default would scan every call that is in progress
_MIB: Final = 1 << 20


def run_task_process(
    context: TaskManagerContext, spec: TaskSpec, queue: socket.socket, connection: socket.socket, heartbeat: mmap.mmap
) -> int:
    """Serve the worker at `connection` and those whose sockets arrive in `queue`; return the exit code."""
    set_process_title(f"task {spec.name}", context.config_path)
    log = context.create_log(f"task {spec.name}")
    _prepare_process(spec)
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(log.on_asyncio_exception)
    asyncio.set_event_loop(loop)
    try:
        script = run_script(spec.policy_bytecode, spec.script, spec.service)
    except ConfigError as error:
        log.error("cannot start", reason=error)
        return ExitCode.CONFIG_ERROR
    redirect_python_logging(script, log)
    module = ModuleType(str(script.namespace["__name__"]))
    vars(module).update(script.namespace)
    sys.modules[module.__name__] = module  # where libraries such as pickle look for the policy's classes
    for task in script.tasks.values():
        bind_task(task, partial(start_nested_call, task.function))
    server = TaskServer(loop, spec, script, queue, log, context.statistics.claim_row(spec.name))
    server.add_connection(connection)
    server.tick(heartbeat, context.stop_flag)
    loop.run_forever()
    heartbeat[0] = HEARTBEAT_EXITING
    shut_down(loop, script, log, has_stuck_calls=server.close())
    return ExitCode.OK


def _prepare_process(spec: TaskSpec) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a library that crashes at every call would fill the disk
    faulthandler.enable()
    faulthandler.register(DUMP_STACK_SIGNAL, all_threads=False)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)  # a program that the task starts would inherit SIG_IGN
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    threading.stack_size(_THREAD_STACK_MB * _MIB)
    # The hard limit stops a sudden leak. It also counts memory that is only reserved, such as stacks.
    reserved_mb = memory.private_bytes() // _MIB + spec.settings.threads * _THREAD_STACK_MB
    memory.set_memory_limit(reserved_mb + 2 * spec.settings.memory_mb)
    priority.use_batch_scheduling()
    gc.set_threshold(_YOUNG_GC_THRESHOLD)


class TaskServer:
    """The connections of a task process, and the decision to replace it."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        spec: TaskSpec,
        script: RoutingScript,
        queue: socket.socket,
        log: Log,
        statistics: TaskStatisticsRow,
    ) -> None:
        self._loop = loop
        self._spec = spec
        self._queue = queue
        self._log = log
        self._statistics = statistics
        self._executor = TaskExecutor(loop, spec, script, log, self._send)
        self._channels: set[TaskChannel] = set()
        self._is_retiring = False
        self._memory_limit = _peak_memory_bytes() + spec.settings.memory_mb * _MIB
        loop.add_reader(queue, self._on_connection)
        os.register_at_fork(after_in_child=self._close_sockets)

    def add_connection(self, connection: socket.socket) -> None:
        """Start serving a worker."""
        connection.set_inheritable(False)
        channel = TaskChannel(connection)
        self._channels.add(channel)
        self._loop.add_reader(channel.fd, self._on_readable, channel)
        self._send(channel, [READY])

    def tick(self, heartbeat: mmap.mmap, stop_flag: mmap.mmap) -> None:
        """Show that the loop is running, end overdue calls, and retire or exit when it is time."""
        heartbeat[0] = 1
        next_tick = self._loop.call_later(_TICK_S, self.tick, heartbeat, stop_flag)
        self._executor.expire_calls()
        if stop_flag[0] or (not self._channels and self._executor.is_idle):
            next_tick.cancel()
            self._loop.stop()
        elif _peak_memory_bytes() > self._memory_limit:
            self._retire("it has grown by more than [tasks] memory_mb")
        elif self._executor.defect:
            self._retire(self._executor.defect)

    def close(self) -> bool:
        """Stop serving, and cancel the remaining calls; return True if one is still running in a thread."""
        for channel in [*self._channels]:
            self._close_channel(channel)
        if not self._is_retiring:
            self._close_queue()
        return self._executor.cancel_calls()

    def _close_queue(self) -> None:
        self._loop.remove_reader(self._queue)
        self._queue.close()

    def _retire(self, reason: str) -> None:
        """Tell the workers to request a new process, and keep serving them until it is ready."""
        if self._is_retiring:
            return
        self._is_retiring = True
        self._log.warning("replacing task process", task=self._spec.name, reason=reason)
        self._statistics.record_restart()
        self._close_queue()
        for channel in self._channels:
            self._send(channel, [RETIRING])

    def _close_sockets(self) -> None:
        """Close our sockets in a process that the task has forked, where they would hide a crash from the workers."""
        for sock in (self._queue, *(channel.sock for channel in self._channels)):
            sock.close()

    def _on_connection(self) -> None:
        with suppress(BlockingIOError):
            for fd in socket.recv_fds(self._queue, 1, 1)[1]:
                self.add_connection(socket.socket(fileno=fd))

    def _on_readable(self, channel: TaskChannel) -> None:
        messages = channel.receive()
        if messages is not None:
            self._executor.start_calls(channel, messages)
        else:
            self._close_channel(channel)

    def _close_channel(self, channel: TaskChannel) -> None:
        self._channels.remove(channel)
        self._loop.remove_reader(channel.fd)
        self._loop.remove_writer(channel.fd)
        channel.sock.close()

    def _send(self, channel: TaskChannel, messages: list[Message]) -> None:
        if channel in self._channels:
            channel.send(messages)
            if channel.unsent:
                self._loop.add_writer(channel.fd, self._on_writable, channel)

    def _on_writable(self, channel: TaskChannel) -> None:
        channel.send_rest()
        if not channel.unsent:
            self._loop.remove_writer(channel.fd)


def _peak_memory_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1_024
