"""Runs slow control commands in forked child processes, so that they do not delay other commands."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from mmap import PROT_READ, mmap
from traceback import format_tb
from typing import Final, NoReturn

from workers.control.connections import ServerWithConnectionLimit
from workers.runtime.child import ChildProcessContext
from workers.system.descriptors import create_memory_file, open_pidfd

MAX_FORKED_PROCESSES: Final = 4  # further commands wait for a free slot
FORKED_PROCESS_TIMEOUT_S: Final = 60.0
_FORKED_PROCESS_NICENESS: Final = 5  # gives `/health` priority over the forks

CommandResponseBody = bytes | mmap  # an mmap lets a large result be paged in as it is sent


class ForkedProcessRunner:
    """Runs functions in forked processes, each with a snapshot of this process's memory."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        # the parent's connections, which each fork closes
        self.servers_to_close_in_child: list[ServerWithConnectionLimit] = []
        self._child_process_semaphore = asyncio.Semaphore(MAX_FORKED_PROCESSES)

    def with_own_slots(self) -> ForkedProcessRunner:
        """Return a runner whose forks do not wait for this one's."""
        runner = ForkedProcessRunner(self._process_context)
        runner.servers_to_close_in_child = self.servers_to_close_in_child
        return runner

    async def run_in_child_process(
        self, function: Callable[[], bytes], timeout_s: float | None = FORKED_PROCESS_TIMEOUT_S
    ) -> CommandResponseBody:
        """Run `function` in a forked child process and return the bytes that it returns.

        Raise OSError if the child crashes and TimeoutError if it takes too long.
        """
        async with self._child_process_semaphore:
            output_fd = create_memory_file("answer")
            try:
                pid = os.fork()
                if pid == 0:
                    self._run_child(function, output_fd)
                if await _wait_for_exit(pid, timeout_s):
                    raise ChildProcessError("the process that ran the command crashed")
                size = os.fstat(output_fd).st_size
                return mmap(output_fd, size, prot=PROT_READ) if size else b""
            finally:
                os.close(output_fd)

    def _run_child(self, function: Callable[[], bytes], output_fd: int) -> NoReturn:
        """Run `function` in the forked child, write its output to the memfd and exit."""
        status = 1
        try:
            os.nice(_FORKED_PROCESS_NICENESS)
            self._process_context.disable_heartbeat()
            for inherited_server in self.servers_to_close_in_child:
                inherited_server.close_sockets_after_fork()
            with os.fdopen(output_fd, "wb") as file:
                file.write(function())
            status = 0
        except Exception as error:  # noqa: BLE001 - its parent learns that there is no answer
            trace = "".join(format_tb(error.__traceback__))[-2_500:]
            self._process_context.log.error("command failed", error=repr(error), trace=trace)
        finally:
            os._exit(status)


async def _wait_for_exit(pid: int, timeout_s: float | None) -> int:
    """Wait for a child process and return its status. Kill it on timeout or cancellation."""
    loop, exited = asyncio.get_running_loop(), asyncio.Event()
    pidfd = -1
    try:
        pidfd = open_pidfd(pid)
        loop.add_reader(pidfd, exited.set)
        async with asyncio.timeout(timeout_s):
            await exited.wait()
    finally:
        if pidfd >= 0:
            loop.remove_reader(pidfd)
            os.close(pidfd)
        # safe after exit too: the child is a zombie until it is reaped
        os.kill(pid, signal.SIGKILL)
        _, status = os.waitpid(pid, 0)
    return status
