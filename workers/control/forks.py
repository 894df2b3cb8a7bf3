"""Commands that read much or wait, in forks of the control process: nobody else waits for them."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from mmap import PROT_READ, mmap
from traceback import format_tb
from typing import Final, NoReturn

from workers.control.connections import Connections
from workers.runtime.child import Child

MOST: Final = 4  # at a time; the next ones wait for their turn
LONGEST_S: Final = 60.0
NICENESS: Final = 5  # `/health` goes before them

Answer = bytes | mmap  # megabytes are read as they are sent, and not at once


class Forks:
    """Answers questions in processes that see this one's memory as it is at that moment."""

    def __init__(self, child: Child) -> None:
        self._child = child
        self.strangers: list[Connections] = []  # the parent's: no fork keeps them open
        self._turns = asyncio.Semaphore(MOST)

    async def ask(self, work: Callable[[], bytes]) -> Answer:
        """What `work` gives; OSError if that has died, TimeoutError if it takes too long."""
        async with self._turns:
            answer = os.memfd_create("answer")
            try:
                pid = os.fork()
                if pid == 0:
                    self._work(work, answer)
                if await _end_of(pid):
                    raise ChildProcessError("its process has died")
                size = os.fstat(answer).st_size
                return mmap(answer, size, prot=PROT_READ) if size else b""
            finally:
                os.close(answer)

    def _work(self, work: Callable[[], bytes], answer: int) -> NoReturn:
        """In the fork."""
        status = 1
        try:
            os.nice(NICENESS)
            self._child.step_aside()
            for each in self.strangers:
                each.disown()
            with os.fdopen(answer, "wb") as file:
                file.write(work())
            status = 0
        except Exception as error:  # noqa: BLE001 - its parent learns that there is no answer
            trace = "".join(format_tb(error.__traceback__))[-2_500:]
            self._child.log.error("command failed", error=repr(error), trace=trace)
        finally:
            os._exit(status)


async def _end_of(pid: int) -> int:
    """How a process has ended; it is made to if nobody waits any more."""
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    watch = -1
    try:
        watch = os.pidfd_open(pid)
        loop.add_reader(watch, ended.set)
        async with asyncio.timeout(LONGEST_S):
            await ended.wait()
    finally:
        if watch >= 0:
            loop.remove_reader(watch)
            os.close(watch)
        os.kill(pid, signal.SIGKILL)  # one that has ended is still there for us
        _, status = os.waitpid(pid, 0)
    return status
