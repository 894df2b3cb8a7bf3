"""The loop of a process that waits for time, for news, and for the order to stop."""

from __future__ import annotations

import select
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from workers.system.wakeups import Bell

if TYPE_CHECKING:
    from workers.runtime.child import Child


def take_turns(child: Child, turn: Callable[[float, int], int], *news: int) -> int:
    """Do a turn, again and again; it gets both clocks, and says in how many ms the next is due.

    It comes earlier when the bell rings, or one of the eventfds in `news` is written to.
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
