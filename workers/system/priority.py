"""CPU scheduling priorities of sipherd's processes.

The supervisor runs at raised priority, and so does a child until it is ready. Replacing a worker
needs only a few milliseconds of CPU time. At normal priority on a busy machine it would take a
tenth of a second, and calls would wait that long. Workers that start beside serving ones run at
normal priority.

The processes for connections (`streams`), databases (`storage`) and HTTP requests (`lookups`) do
not preempt other processes when they are woken. Neither do workers under high load. They wait for
their turn and then handle all accumulated work in one batch.

The process that validates a new configuration runs at idle priority.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

PRIORITY_BOOST_NICE_STEPS: Final = 10  # steps of nice
MIN_NICE: Final = -20
# the nice value that the program was given
INITIAL_NICE: Final = os.getpriority(os.PRIO_PROCESS, 0)


def current_nice() -> int:
    """Return the current nice value of this process."""
    return os.getpriority(os.PRIO_PROCESS, 0)


def raise_priority() -> None:
    """Raise this process's priority, which children inherit. Needs CAP_SYS_NICE or LimitNICE."""
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, max(MIN_NICE, INITIAL_NICE - PRIORITY_BOOST_NICE_STEPS))


def restore_priority(nice: int) -> None:
    """Set this process's nice value back to `nice`."""
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, nice)


def use_idle_scheduling(nice: int) -> None:
    """Set this process's nice value to `nice`, and let it run only when the CPU is idle
    (SCHED_IDLE) until `use_normal_scheduling` is called. SCHED_IDLE is skipped if the process lacks
    the privilege to leave it again.
    """
    # without the right to raise priority, SCHED_IDLE could not be undone
    can_undo = current_nice() < nice
    restore_priority(nice)
    if can_undo:
        with suppress(OSError):
            os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


def use_normal_scheduling(pid: int) -> None:
    """Return a process to normal scheduling (SCHED_OTHER); it may already have exited."""
    with suppress(OSError):
        os.sched_setscheduler(pid, os.SCHED_OTHER, os.sched_param(0))


def use_batch_scheduling() -> None:
    """Switch this process to SCHED_BATCH, so that it does not preempt others when it wakes up.

    It then handles messages in fewer, larger batches, which costs less CPU time.
    """
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def yield_cpu() -> None:
    """Yield the CPU to any waiting process before the next chunk of work."""
    os.sched_yield()
