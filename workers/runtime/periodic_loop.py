"""Main loop for processes that wait for a timeout, a wake-up or the stop command."""

from __future__ import annotations

import select
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from workers.system.wakeups import Bell

if TYPE_CHECKING:
    from workers.runtime.child import Child


def take_turns(child: Child, turn: Callable[[float, int], int], *news: int) -> int:
    """Call `turn` repeatedly until the process is told to stop; return the exit code.

    `turn` gets the monotonic time in seconds and the wall time in ms, and returns the ms until its
    next call. It is called earlier if the process's wake-up eventfd or one in `news` is signalled.
    """
    poll, bell = select.poll(), Bell(child.bell, *news)
    for fd in (child.stop_fd, child.parent_fd, bell.fileno()):
        poll.register(fd, select.POLLIN)
    while True:
        child.beat()
        wait_ms = turn(time.monotonic(), time.time_ns() // 1_000_000)
        child.readers.wake()
        ready = [fd for fd, _ in poll.poll(min(wait_ms, int(1_000 * child.rest_s)))]
        if ready == [bell.fileno()]:
            bell.hear()
        elif ready:
            return 0
