"""Support for writing reloads and upgrades as generators, which yield each condition that they wait
for.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TypeVar

from workers.supervisor.slots import NO_DEADLINE

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class WaitCondition:
    """A condition that a reload or an upgrade waits for by yielding this object.

    The generator is resumed with True when the condition holds, or with False on timeout.
    `condition` is called again if it raises, so it is also the place for work that must not stop
    halfway.
    """

    condition: Callable[[], bool]
    timeout_s: float = NO_DEADLINE
    poll_interval_s: float = NO_DEADLINE  # polling interval if nothing else wakes the supervisor


ProcedureGenerator = Generator[WaitCondition, bool, T]
