"""Who goes first when the machine is busy: the supervisor, and a child until it is up.

Workers and streams processes push nobody aside when they are woken: what comes meanwhile they take
in one batch. Who tries a new configuration is pushed aside by everybody.

To replace a worker takes a few milliseconds of work. Behind a queue of busy processes that becomes
a tenth of a second, while calls wait.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

AHEAD: Final = 10  # steps of nice
FIRST: Final = -20
AT_START: Final = os.getpriority(os.PRIO_PROCESS, 0)  # the nice value that the program was given


def usual() -> int:
    """The nice value of this process."""
    return os.getpriority(os.PRIO_PROCESS, 0)


def raise_priority() -> None:
    """Be scheduled ahead of others; children begin with it too. Needs CAP_SYS_NICE or LimitNICE."""
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, max(FIRST, AT_START - AHEAD))


def restore_priority(nice: int) -> None:
    """Be one among others again."""
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, nice)


def run_when_idle(nice: int) -> None:
    """Run only while nobody else wants to (SCHED_IDLE), until `hurry`."""
    may_come_back = usual() < nice  # who may not go ahead could not be brought back either
    restore_priority(nice)
    if may_come_back:
        with suppress(OSError):
            os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


def run_normally(pid: int) -> None:
    """Give a process that has stepped back its share of a busy machine; it may be gone already."""
    with suppress(OSError):
        os.sched_setscheduler(pid, os.SCHED_OTHER, os.sched_param(0))


def use_batch_scheduling() -> None:
    """Wait for one's turn when woken (SCHED_BATCH): fewer, larger batches cost less each."""
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def yield_cpu() -> None:
    """Let whoever waits for this processor have it before the next stretch of work."""
    os.sched_yield()
