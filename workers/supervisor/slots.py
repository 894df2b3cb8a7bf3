"""The supervisor's records of each child process and each generation of workers."""

from __future__ import annotations

import enum
import signal
from collections import deque
from dataclasses import dataclass, field
from typing import Final

from workers.runtime.child import ChildProcessSpec, ExitCode
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW
from workers.runtime.revision import ConfigRevision
from workers.settings.value_types import Endpoint


@dataclass(slots=True)
class ChildProcessSlot:
    """The supervisor's record of one child process, which persists when the process restarts."""

    spec: ChildProcessSpec
    index: int
    row: int
    program_number: int = 0  # number of the program version that it runs
    pid: int = 0
    stop_fd: int = -1
    started_at: float = 0.0
    ready_at: float | None = None  # time of its first heartbeat
    was_ever_ready: bool = False
    last_heartbeat_value: int = 0
    heartbeat_at: float = 0.0
    generation: int = 0  # worker generation; 0 if it is not a worker
    position_in_generation: int = 0  # within its generation
    is_expected_to_exit: bool = False
    is_slow_heartbeat_logged: bool = False  # already reported as slow since its last heartbeat
    sigabrt_sent_at: float | None = None
    respawn_at: float | None = None
    # deadline to exit for its successor; it is killed after that
    exit_deadline: float | None = None
    failures: deque[float] = field(default_factory=lambda: deque(maxlen=64))

    @property
    def role(self) -> str:
        """The role of this child process, such as "udp worker"."""
        return self.spec.role

    @property
    def is_in_restart_backoff(self) -> bool:
        """True if this child process has failed and its restart is being delayed."""
        has_failed = len(self.failures) > 0 and self.failures[-1] >= self.started_at
        return has_failed and self.respawn_at is not None

    @property
    def process_title(self) -> str:
        """The process title, as shown by `ps`."""
        return self.spec.process_title(self.index)


def free_process_rows(slots: list[ChildProcessSlot]) -> list[int]:
    """Return the unused rows of the process table for children other than workers."""
    return sorted({*range(1, FIRST_WORKER_PROCESS_TABLE_ROW)} - {slot.row for slot in slots})


@dataclass(frozen=True, slots=True)
class ProcessExit:
    """Exit status of a process: an exit `code` or a terminating `signal`."""

    pid: int
    code: int | None
    signal: int | None = None

    def __str__(self) -> str:
        if self.signal is not None:
            return f"killed by {_signal_name(self.signal)}"
        names = {code.value: code.name.lower().replace("_", " ") for code in ExitCode}
        return f"exit status {self.code} ({names.get(self.code or 0, 'unknown')})"


def _signal_name(signal_number: int) -> str:
    try:
        return signal.Signals(signal_number).name
    except ValueError:
        return f"signal {signal_number}"


NO_DEADLINE: Final = float("inf")


class WorkerGenerationState(enum.Enum):
    """The lifecycle state of a set of worker processes that were started together (a generation),
    from start-up through serving and draining to exit.
    """

    PREPARING = "preparing"  # its workers start alongside the serving ones
    REPLACING_OLD_WORKERS = "taking over"  # the serving workers are handing over to it
    SERVING = "serving"
    DRAINING = "draining"  # it has handed over and still has calls in progress
    STOPPING_MESSAGE_DELIVERY = "closing"  # the other processes stop sending to it
    EXITING = "leaving"  # its processes are exiting


@dataclass(slots=True)
class WorkerGeneration:
    """A set of worker processes that were started together.

    `endpoints` holds their listening addresses, in the order of the listener numbers.
    """

    number: int
    endpoints: tuple[Endpoint, ...]
    slots: list[ChildProcessSlot]
    state: WorkerGenerationState
    deadline: float = NO_DEADLINE
    version: int = 0  # worker table version that all workers must see before the next step
    proposed_revision: ConfigRevision | None = None  # what its workers load, until the reload is committed

    @property
    def running_workers(self) -> list[ChildProcessSlot]:
        """The supervisor's records (`ChildProcessSlot`) of this generation's workers that are currently running."""
        return [slot for slot in self.slots if slot.pid]


@dataclass(frozen=True, slots=True)
class ChildProcesses:
    """The supervisor's records of all child processes and of the generations of workers.

    A generation is a set of workers that were started together. The last item of `generations` is
    the one that currently handles new calls.
    """

    slots: list[ChildProcessSlot]
    generations: list[WorkerGeneration]
