"""What the supervisor knows of each child and of each generation of workers."""

from __future__ import annotations

import enum
import signal
from collections import deque
from dataclasses import dataclass, field
from typing import Final

from workers.runtime.child import ChildSpec, ExitCode
from workers.settings.value_types import Endpoint


@dataclass(slots=True)
class Slot:
    """One child's place: it stays when the process in it changes."""

    spec: ChildSpec
    index: int
    row: int
    image: int = 0  # the number of the program that it runs
    pid: int = 0
    stop_fd: int = -1
    started_at: float = 0.0
    up_at: float | None = None  # since when it beats
    ever_up: bool = False
    heartbeat: int = 0
    heartbeat_at: float = 0.0
    generation: int = 0  # of workers; 0: it is none
    number: int = 0  # within its generation
    leaving: bool = False  # it is meant to end
    found_slow: bool = False  # and said so, since it last gave a sign of life
    aborted_at: float | None = None
    respawn_at: float | None = None
    ends_by: float | None = None  # asked to make room for its successor; killed then
    failures: deque[float] = field(default_factory=lambda: deque(maxlen=64))

    @property
    def role(self) -> str:
        """What kind of process it is."""
        return self.spec.role

    @property
    def is_failing(self) -> bool:
        """Whether its last process has failed and the next one has to wait."""
        failed = len(self.failures) > 0 and self.failures[-1] >= self.started_at
        return failed and self.respawn_at is not None

    @property
    def title(self) -> str:
        """How process lists name it."""
        return self.spec.title(self.index)


@dataclass(frozen=True, slots=True)
class Exit:
    """How a process ended: by `code`, or by `signal`."""

    pid: int
    code: int | None
    signal: int | None = None

    def __str__(self) -> str:
        if self.signal is not None:
            return f"killed by {_signal_name(self.signal)}"
        names = {code.value: code.name.lower().replace("_", " ") for code in ExitCode}
        return f"exit status {self.code} ({names.get(self.code or 0, 'unknown')})"


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


FOREVER: Final = float("inf")


class GenerationStep(enum.Enum):
    """What becomes of a generation."""

    PREPARING = "preparing"  # its workers come up, beside those that serve
    TAKING_OVER = "taking over"  # those that serve are handing over to it
    SERVING = "serving"
    DRAINING = "draining"  # it has handed over, and has calls under way
    CLOSING = "closing"  # it is being forgotten by everybody else
    LEAVING = "leaving"  # its processes end


@dataclass(slots=True)
class Generation:
    """Workers that began together; `endpoints` in the order of their listener numbers."""

    number: int
    endpoints: tuple[Endpoint, ...]
    slots: list[Slot]
    step: GenerationStep
    deadline: float = FOREVER
    version: int = 0  # that has to have been seen before the next step

    @property
    def living(self) -> list[Slot]:
        """The slots in which there is a process."""
        return [slot for slot in self.slots if slot.pid]


@dataclass(frozen=True, slots=True)
class Children:
    """All children, and the generations of those that are workers; the one that serves last."""

    slots: list[Slot]
    generations: list[Generation]
