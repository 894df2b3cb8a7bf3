"""Lets a reload or an upgrade wait without blocking the supervisor's main loop.

Each procedure is a generator. It yields a `WaitCondition`, and the main loop resumes it when the
condition holds or times out.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TypeVar

from workers.supervisor.slots import NO_DEADLINE

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class WaitCondition:
    """A condition that a reload or an upgrade waits for.

    Reloads and upgrades are generators that yield this object. The generator is resumed with True
    once `condition` returns True, or with False on timeout.

    If `condition` raises an exception, it is called again later. Work that must be retried until it
    is complete can therefore be done inside `condition`.
    """

    condition: Callable[[], bool]
    timeout_s: float = NO_DEADLINE
    poll_interval_s: float = NO_DEADLINE  # polling interval if nothing else wakes the supervisor


ReloadOrUpgradeSteps = Generator[WaitCondition, bool, T]
