"""How busy the machine is and how much waits in receive queues, for FEEDBACK and NETWORK pipes.

The timekeeper reads /proc and leaves the figures in shared memory, where a check finds them: the
packet path opens no file. Without such a pipe nobody reads them, and they are not taken.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from proxy.limits import algorithms, counters
from proxy.limits.feedback import Course, resume, step
from proxy.shm import pipe_view
from workers.runtime.child import Child
from workers.runtime.log_levels import FIRST_WORKER_ROW
from workers.system.kernel_sockets import QUEUES, kernel_name, read_text, waiting_bytes

SAMPLE_S: Final = 0.2  # queues fill and empty in less than a second
LOAD_S: Final = 1.0
FED: Final = (algorithms.NETWORK, algorithms.FEEDBACK)  # the pipes that go by these figures
EXPIRE_S: Final = 10.0
STAT: Final = Path("/proc/stat")


class Ticks(NamedTuple):
    """Clock ticks of all processors since the start of the machine."""

    busy: int
    total: int


def ticks_of(text: str) -> Ticks:
    """The first line of /proc/stat; waiting for a disk is idle time."""
    values = [int(word) for word in text.partition("\n")[0].split()[1:9]]
    if len(values) < 5:
        return Ticks(0, 0)
    idle = values[3] + values[4]
    return Ticks(sum(values) - idle, sum(values))


def busy_share(before: Ticks, after: Ticks) -> float:
    """The load between two readings, 0 to 1."""
    total = after.total - before.total
    return min(max((after.busy - before.busy) / total, 0.0), 1.0) if total > 0 else 0.0


class LoadGauge:
    """Takes the samples, moves the drop rates of FEEDBACK pipes, lets unused pipes expire."""

    def __init__(self, child: Child) -> None:
        self._pipes = child.tables.pipes
        self._child = child
        self._ticks = ticks_of(read_text(STAT))
        self._load = 0.0
        self._load_at = 0.0
        self._expire_at = 0.0
        self._courses: dict[bytes, Course] = {}
        self.is_wanted = False

    def tick(self, now: float) -> None:
        """One sample; the load and what follows from it once a second."""
        if now >= self._expire_at:
            self._expire_at = now + EXPIRE_S
            self._pipes.expire(int(now * 1_000))
        if now >= self._load_at:
            self.is_wanted = any(pipe_view.exists(self._pipes, each) for each in FED)
            if not self.is_wanted:
                self._load_at = now + LOAD_S
        if self.is_wanted:
            self._sample(now)

    def _sample(self, now: float) -> None:
        names = {kernel_name(listener) for listener in self._child.config.listen.udp}
        waiting = sum(waiting_bytes(read_text(path), names) for path in QUEUES)
        if now >= self._load_at:
            self._load_at = now + LOAD_S
            ticks = ticks_of(read_text(STAT))
            self._load = busy_share(self._ticks, ticks)
            self._ticks = ticks
            self.feed_back(self._load, int(now * 1_000))
        pipe_view.sample(self._pipes, self._load, waiting, int(now * 1_000))

    def feed_back(self, load: float, now_ms: int) -> None:
        """A step of the controller of each FEEDBACK pipe."""
        gains = pipe_view.gains(self._pipes)
        courses: dict[bytes, Course] = {}
        for pipe in pipe_view.listing(self._pipes, now_ms, algorithms.FEEDBACK):
            course = self._courses.get(pipe.name) or resume(gains, pipe.drop_rate)
            rate, courses[pipe.name] = step(gains, pipe.limit / 100, load, course)
            pipe_view.set_drop_rate(self._pipes, pipe.name, rate)
        self._courses = courses


PERIOD_S: Final = 1.0
LONG: Final = 600  # periods
SHORT: Final = 60


class Share(NamedTuple):
    """Per cent of its time that a process was busy, on the average of workers and of all."""

    workers: float
    all: float


class Average:
    """Of the last shares, as many as it is made for."""

    def __init__(self, most: int, workers: int, all: int) -> None:
        self.columns = workers, all  # the gauges that show it
        self._most = most
        self._shares: deque[Share] = deque()
        self._sums = [0.0, 0.0]

    def add(self, share: Share) -> None:
        """One more, and the oldest less."""
        gone = self._shares.popleft() if len(self._shares) == self._most else Share(0.0, 0.0)
        self._shares.append(share)
        self._sums = [a + b - c for a, b, c in zip(self._sums, share, gone, strict=True)]

    @property
    def now(self) -> list[int]:
        """Whole per cent, of workers and of all."""
        return [round(each / max(len(self._shares), 1)) for each in self._sums]


def processor_time(pid: int) -> int:
    """Nanoseconds of processor time that a process has used; 0 once it is gone."""
    clock = ~pid << 3 | 2  # clock_getcpuclockid(3): a hundredth of what /proc costs
    try:
        return time.clock_gettime_ns(clock)
    except OSError:
        return 0


def mean(shares: list[float]) -> float:
    """0 where there is none."""
    return sum(shares) / len(shares) if shares else 0.0


class ProcessLoad:
    """Takes a sample each second, and leaves what follows from ten minutes of them as gauges."""

    def __init__(self, child: Child, time_of: Callable[[int], int] = processor_time) -> None:
        self._child = child
        self._time_of = time_of
        self._slots = child.tables.slots
        self._counters = self._slots.counters(child.slot)
        self._used: dict[int, int] = {}  # by process number
        self._averages = (
            Average(1, counters.LOAD, counters.LOAD_ALL),
            Average(SHORT, counters.LOAD1M, counters.LOAD1M_ALL),
            Average(LONG, counters.LOAD10M, counters.LOAD10M_ALL),
        )
        self._at = 0.0

    def tick(self, now: float) -> None:
        """One sample, if its time has come."""
        passed = now - self._at
        if passed < PERIOD_S:
            return
        self._at = now
        self._sample(passed)
        for average in self._averages:
            for column, value in zip(average.columns, average.now, strict=True):
                self._counters.set(column, value)
        used = self._child.tables.location.used_bytes
        if used > self._counters.get(counters.SHMEM_MAX_USED_SIZE):
            self._counters.set(counters.SHMEM_MAX_USED_SIZE, used)

    def _sample(self, passed: float) -> None:
        """What each process has done since the last sample; a new one only counts from now on."""
        before, self._used = self._used, {}
        workers, everybody = [], []
        for row, pid in self._slots.pids().items():
            used = self._used[pid] = self._time_of(pid)
            if pid not in before or used < before[pid]:  # new, or gone
                continue
            share = 100 * (used - before[pid]) / 1e9 / passed
            everybody.append(share)
            if row >= FIRST_WORKER_ROW:
                workers.append(share)
        if everybody:
            share_now = Share(mean(workers), mean(everybody))
            for average in self._averages:
                average.add(share_now)
