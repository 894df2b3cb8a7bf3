"""Samples CPU load and receive queue sizes for FEEDBACK and NETWORK rate limit pipes.

The timekeeper reads /proc and stores the values in shared memory, so the packet path opens no file.
No samples are taken unless such a pipe exists.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from proxy.limits import algorithms, counters
from proxy.limits.feedback import PidControllerState, pid_state_from_drop_rate, run_pid_step
from proxy.shm import pipe_view
from workers.runtime.child import ChildProcessContext
from workers.runtime.log_levels import FIRST_WORKER_ROW
from workers.system.kernel_sockets import (
    QUEUES,
    format_proc_net_address,
    read_proc_file,
    receive_queue_bytes,
)

SAMPLE_S: Final = 0.2  # queues fill and empty in less than a second
LOAD_S: Final = 1.0
# the pipe algorithms that use these samples
LOAD_BASED_ALGORITHMS: Final = (algorithms.NETWORK, algorithms.FEEDBACK)
EXPIRE_S: Final = 10.0
STAT: Final = Path("/proc/stat")


class CpuTicks(NamedTuple):
    """Busy and total clock ticks of all CPUs since boot."""

    busy_ticks: int
    total_ticks: int


def parse_cpu_ticks(text: str) -> CpuTicks:
    """Parse the first line of /proc/stat; iowait counts as idle time."""
    values = [int(word) for word in text.partition("\n")[0].split()[1:9]]
    if len(values) < 5:
        return CpuTicks(0, 0)
    idle = values[3] + values[4]
    return CpuTicks(sum(values) - idle, sum(values))


def cpu_load_between(before: CpuTicks, after: CpuTicks) -> float:
    """Return the CPU load between two readings, from 0 to 1."""
    total = after.total_ticks - before.total_ticks
    return min(max((after.busy_ticks - before.busy_ticks) / total, 0.0), 1.0) if total > 0 else 0.0


class SystemLoadSampler:
    """Measures CPU load and receive queue sizes for the rate limit pipes that depend on them.

    These are the pipes with the FEEDBACK or NETWORK algorithm. It also adjusts the drop rates of
    FEEDBACK pipes and removes unused pipes.
    """

    def __init__(self, child: ChildProcessContext) -> None:
        self._pipes = child.tables.pipes
        self._child = child
        self._ticks = parse_cpu_ticks(read_proc_file(STAT))
        self._load = 0.0
        self._load_at = 0.0
        self._expire_at = 0.0
        self._courses: dict[bytes, PidControllerState] = {}
        self.is_needed = False

    def tick(self, now: float) -> None:
        """Sample the receive queues and, once a second, the CPU load, if a pipe needs them."""
        if now >= self._expire_at:
            self._expire_at = now + EXPIRE_S
            self._pipes.remove_idle_pipes(int(now * 1_000))
        if now >= self._load_at:
            self.is_needed = any(
                pipe_view.has_pipe_with_algorithm(self._pipes, each)
                for each in LOAD_BASED_ALGORITHMS
            )
            if not self.is_needed:
                self._load_at = now + LOAD_S
        if self.is_needed:
            self._sample(now)

    def _sample(self, now: float) -> None:
        names = {format_proc_net_address(listener) for listener in self._child.config.listen.udp}
        waiting = sum(receive_queue_bytes(read_proc_file(path), names) for path in QUEUES)
        if now >= self._load_at:
            self._load_at = now + LOAD_S
            ticks = parse_cpu_ticks(read_proc_file(STAT))
            self._load = cpu_load_between(self._ticks, ticks)
            self._ticks = ticks
            self.update_feedback_pipes(self._load, int(now * 1_000))
        pipe_view.store_load_sample(self._pipes, self._load, waiting, int(now * 1_000))

    def update_feedback_pipes(self, load: float, now_ms: int) -> None:
        """Adjust the share of requests that each FEEDBACK rate limit pipe rejects.

        One step of a PID controller moves the CPU load towards the pipe's configured limit.
        """
        gains = pipe_view.get_pid_gains(self._pipes)
        courses: dict[bytes, PidControllerState] = {}
        for pipe in pipe_view.list_pipes(self._pipes, now_ms, algorithms.FEEDBACK):
            course = self._courses.get(pipe.name) or pid_state_from_drop_rate(gains, pipe.drop_rate)
            rate, courses[pipe.name] = run_pid_step(gains, pipe.limit / 100, load, course)
            pipe_view.set_drop_rate(self._pipes, pipe.name, rate)
        self._courses = courses


PERIOD_S: Final = 1.0
LONG_WINDOW: Final = 600  # periods
SHORT_WINDOW: Final = 60


class CpuUsage(NamedTuple):
    """Mean CPU usage in percent, over the workers and over all processes."""

    workers_percent: float
    all_processes_percent: float


class CpuUsageAverage:
    """Moving average of CPU usage over a fixed number of samples."""

    def __init__(self, most: int, workers: int, all: int) -> None:
        self.columns = workers, all  # the gauges that publish it
        self._most = most
        self._shares: deque[CpuUsage] = deque()
        self._sums = [0.0, 0.0]

    def add_sample(self, share: CpuUsage) -> None:
        """Add a sample, dropping the oldest one if the window is full."""
        gone = self._shares.popleft() if len(self._shares) == self._most else CpuUsage(0.0, 0.0)
        self._shares.append(share)
        self._sums = [a + b - c for a, b, c in zip(self._sums, share, gone, strict=True)]

    @property
    def percentages(self) -> list[int]:
        """The current averages in whole percent: workers, then all processes."""
        return [round(each / max(len(self._shares), 1)) for each in self._sums]


def cpu_time_ns(pid: int) -> int:
    """Return a process's CPU time in nanoseconds, or 0 if it has exited."""
    clock = ~pid << 3 | 2  # clock_getcpuclockid(3): a hundredth of what /proc costs
    try:
        return time.clock_gettime_ns(clock)
    except OSError:
        return 0


def mean(shares: list[float]) -> float:
    """Return the arithmetic mean, or 0 for an empty list."""
    return sum(shares) / len(shares) if shares else 0.0


class ProcessCpuSampler:
    """Samples each process's CPU usage every second and publishes averages up to 10 minutes."""

    def __init__(
        self, child: ChildProcessContext, time_of: Callable[[int], int] = cpu_time_ns
    ) -> None:
        self._child = child
        self._time_of = time_of
        self._slots = child.tables.slots
        self._counters = self._slots.counters(child.slot)
        self._used: dict[int, int] = {}  # CPU time by PID
        self._averages = (
            CpuUsageAverage(1, counters.LOAD, counters.LOAD_ALL),
            CpuUsageAverage(SHORT_WINDOW, counters.LOAD1M, counters.LOAD1M_ALL),
            CpuUsageAverage(LONG_WINDOW, counters.LOAD10M, counters.LOAD10M_ALL),
        )
        self._at = 0.0

    def tick(self, now: float) -> None:
        """Take a sample and update the load gauges, at most once a second."""
        passed = now - self._at
        if passed < PERIOD_S:
            return
        self._at = now
        self._sample(passed)
        for average in self._averages:
            for column, value in zip(average.columns, average.percentages, strict=True):
                self._counters.set(column, value)
        used = self._child.tables.location.used_bytes
        if used > self._counters.get(counters.SHMEM_MAX_USED_SIZE):
            self._counters.set(counters.SHMEM_MAX_USED_SIZE, used)

    def _sample(self, passed: float) -> None:
        """Measure each process's CPU usage since the last sample and add it to the moving averages.

        A process that has just started is first included in the next sample.
        """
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
            share_now = CpuUsage(mean(workers), mean(everybody))
            for average in self._averages:
                average.add_sample(share_now)
