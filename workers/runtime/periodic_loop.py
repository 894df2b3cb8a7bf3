"""Main loop for processes that wait for a timeout, a wake-up or the stop command."""

from __future__ import annotations

import select
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from workers.runtime.lease_wait import wait_for_lease_after_pauses
from workers.system.wakeups import EventfdWakeupListener

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext


def run_periodic_loop(process_context: ChildProcessContext, tick: Callable[[float, int], int], *eventfds: int) -> int:
    """Call `tick` repeatedly until the process is told to stop; return the exit code.

    `tick` gets the monotonic time in seconds and the wall time in ms, and returns the ms until its
    next call. It is called earlier if the process's wake-up eventfd or one in `eventfds` is
    signalled.
    """
    tick = wait_for_lease_after_pauses(process_context.tables.cluster_state, tick)
    poll, wakeup = select.poll(), EventfdWakeupListener(process_context.wakeup_fd, *eventfds)
    for fd in (process_context.stop_fd, process_context.supervisor_liveness_fd, wakeup.fileno()):
        poll.register(fd, select.POLLIN)
    while True:
        process_context.heartbeat()
        wait_ms = tick(time.monotonic(), time.time_ns() // 1_000_000)
        process_context.waker_for_table_change_readers.wake_readers()
        ready = [fd for fd, _ in poll.poll(min(wait_ms, int(1_000 * process_context.max_idle_between_heartbeats_s)))]
        if ready == [wakeup.fileno()]:
            wakeup.clear_wakeup()
        elif ready:
            return 0
