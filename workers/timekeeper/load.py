"""Samples the CPU load and the sockets' receive queues for rate limits that depend on load.

These are the limits (OpenSIPS pipes) with the FEEDBACK or NETWORK algorithm. Without such a limit,
these samples are not taken. The timekeeper process reads /proc and stores the values in shared
memory, so that workers need not open a file while handling messages.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from proxy.limits import algorithms, counters
from proxy.limits.pid_controller import PidControllerState, controller_state_from_drop_rate, run_pid_controller_step
from proxy.shm import rate_limit_admin
from workers.runtime.child import ChildProcessContext
from workers.runtime.log_levels import FIRST_WORKER_PROCESS_TABLE_ROW
from workers.system.kernel_sockets import (
    PROC_NET_UDP_FILES,
    format_proc_net_address,
    read_proc_file,
    sum_udp_receive_queue_bytes,
)

SOCKET_QUEUE_SAMPLE_INTERVAL_S: Final = 0.2  # queues fill and empty in less than a second
_CPU_SAMPLE_INTERVAL_S: Final = 1.0
# the pipe algorithms that use these samples
_LOAD_BASED_RATE_LIMIT_ALGORITHMS: Final = (algorithms.ALGORITHM_NETWORK_LOAD, algorithms.ALGORITHM_CPU_FEEDBACK)
_IDLE_RATE_LIMIT_CLEANUP_INTERVAL_S: Final = 10.0
PROC_STAT_PATH: Final = Path("/proc/stat")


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

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._rate_limit_table = process_context.tables.rate_limits
        self._process_context = process_context
        self._last_cpu_ticks = parse_cpu_ticks(read_proc_file(PROC_STAT_PATH))
        self._cpu_load = 0.0
        self._next_cpu_sample_at = 0.0
        self._next_idle_rate_limit_cleanup_at = 0.0
        self._pid_controller_states: dict[bytes, PidControllerState] = {}
        self.has_load_based_rate_limits = False

    def tick(self, now: float) -> None:
        """Take the load samples that FEEDBACK and NETWORK rate limits need, if any such limit exists.

        These are the sizes of the sockets' receive queues and, once a second, the CPU load. Unused
        rate limits are also removed periodically.
        """
        if now >= self._next_idle_rate_limit_cleanup_at:
            self._next_idle_rate_limit_cleanup_at = now + _IDLE_RATE_LIMIT_CLEANUP_INTERVAL_S
            self._rate_limit_table.remove_idle_pipes(int(now * 1_000))
        if now >= self._next_cpu_sample_at:
            self.has_load_based_rate_limits = any(
                rate_limit_admin.has_limiter_with_algorithm(self._rate_limit_table, algorithm)
                for algorithm in _LOAD_BASED_RATE_LIMIT_ALGORITHMS
            )
            if not self.has_load_based_rate_limits:
                self._next_cpu_sample_at = now + _CPU_SAMPLE_INTERVAL_S
        if self.has_load_based_rate_limits:
            self._sample(now)

    def _sample(self, now: float) -> None:
        names = {format_proc_net_address(listener) for listener in self._process_context.config.listen.udp}
        queued_bytes = sum(sum_udp_receive_queue_bytes(read_proc_file(path), names) for path in PROC_NET_UDP_FILES)
        if now >= self._next_cpu_sample_at:
            self._next_cpu_sample_at = now + _CPU_SAMPLE_INTERVAL_S
            ticks = parse_cpu_ticks(read_proc_file(PROC_STAT_PATH))
            self._cpu_load = cpu_load_between(self._last_cpu_ticks, ticks)
            self._last_cpu_ticks = ticks
            self.update_feedback_rate_limits(self._cpu_load, int(now * 1_000))
        rate_limit_admin.store_cpu_and_queue_load(
            self._rate_limit_table, self._cpu_load, queued_bytes, int(now * 1_000)
        )

    def update_feedback_rate_limits(self, load: float, now_ms: int) -> None:
        """Adjust the share of requests that each FEEDBACK rate limit pipe rejects.

        One step of a PID controller moves the CPU load towards the pipe's configured limit.
        """
        gains = rate_limit_admin.get_pid_controller_gains(self._rate_limit_table)
        pid_states: dict[bytes, PidControllerState] = {}
        for pipe in rate_limit_admin.list_pipes(self._rate_limit_table, now_ms, algorithms.ALGORITHM_CPU_FEEDBACK):
            state = self._pid_controller_states.get(pipe.name) or controller_state_from_drop_rate(gains, pipe.drop_rate)
            rate, pid_states[pipe.name] = run_pid_controller_step(gains, pipe.limit / 100, load, state)
            rate_limit_admin.set_drop_rate(self._rate_limit_table, pipe.name, rate)
        self._pid_controller_states = pid_states


_PROCESS_SAMPLE_INTERVAL_S: Final = 1.0
_SAMPLES_PER_TEN_MINUTES: Final = 600  # one per second
_SAMPLES_PER_MINUTE: Final = 60


class CpuUsage(NamedTuple):
    """Mean CPU usage in percent, over the workers and over all processes."""

    workers_percent: float
    all_processes_percent: float


class _CpuUsageAverage:
    """Moving average of CPU usage over a fixed number of samples."""

    def __init__(self, window_size: int, workers: int, all_processes: int) -> None:
        self.published_metric_ids = workers, all_processes  # the gauges that publish it
        self._max_sample_count = window_size
        self._samples: deque[CpuUsage] = deque()
        self._cpu_percent_sums = [0.0, 0.0]

    def add_sample(self, usage: CpuUsage) -> None:
        """Add a sample, dropping the oldest one if the window is full."""
        cpu_usage = self._samples.popleft() if len(self._samples) == self._max_sample_count else CpuUsage(0.0, 0.0)
        self._samples.append(usage)
        self._cpu_percent_sums = [a + b - c for a, b, c in zip(self._cpu_percent_sums, usage, cpu_usage, strict=True)]

    @property
    def percentages(self) -> list[int]:
        """Two averages of CPU usage, rounded to whole percent: that of the workers and that of all processes."""
        return [round(item / max(len(self._samples), 1)) for item in self._cpu_percent_sums]


def cpu_time_ns(pid: int) -> int:
    """Return a process's CPU time in nanoseconds, or 0 if it has exited."""
    clock = ~pid << 3 | 2  # clock_getcpuclockid(3); a hundred times cheaper than reading /proc
    try:
        return time.clock_gettime_ns(clock)
    except OSError:
        return 0


def mean(values: list[float]) -> float:
    """Return the arithmetic mean, or 0 for an empty list."""
    return sum(values) / len(values) if values else 0.0


class ProcessCpuSampler:
    """Samples each process's CPU usage every second, and publishes the load as gauges.

    The gauges are averages over one second, one minute and ten minutes.
    """

    def __init__(self, process_context: ChildProcessContext, time_of: Callable[[int], int] = cpu_time_ns) -> None:
        self._process_context = process_context
        self._cpu_time_ns_getter = time_of
        self._process_table = process_context.tables.process_table
        self._published_metrics = self._process_table.counters(process_context.process_table_row)
        self._cpu_ns_by_pid: dict[int, int] = {}  # CPU time by PID
        self._cpu_usage_averages = (
            _CpuUsageAverage(1, counters.WORKER_LOAD_PERCENT, counters.TOTAL_LOAD_PERCENT),
            _CpuUsageAverage(
                _SAMPLES_PER_MINUTE, counters.WORKER_LOAD_PERCENT_1_MIN, counters.TOTAL_LOAD_PERCENT_1_MIN
            ),
            _CpuUsageAverage(
                _SAMPLES_PER_TEN_MINUTES, counters.WORKER_LOAD_PERCENT_10_MIN, counters.TOTAL_LOAD_PERCENT_10_MIN
            ),
        )
        self._last_sample_at = 0.0

    def tick(self, now: float) -> None:
        """Take a sample and update the load gauges, at most once a second."""
        elapsed_s = now - self._last_sample_at
        if elapsed_s < _PROCESS_SAMPLE_INTERVAL_S:
            return
        self._last_sample_at = now
        self._sample(elapsed_s)
        for average in self._cpu_usage_averages:
            for column, value in zip(average.published_metric_ids, average.percentages, strict=True):
                self._published_metrics.set(column, value)
        used_bytes = self._process_context.tables.location.used_bytes
        if used_bytes > self._published_metrics.get(counters.LOCATION_TABLE_PEAK_BYTES):
            self._published_metrics.set(counters.LOCATION_TABLE_PEAK_BYTES, used_bytes)

    def _sample(self, elapsed_s: float) -> None:
        """Measure each process's CPU usage since the last sample and add it to the moving averages.

        A process that has just started is first included in the next sample.
        """
        previous_cpu_ns, self._cpu_ns_by_pid = self._cpu_ns_by_pid, {}
        workers, all_processes = [], []
        draining = self._process_context.tables.worker_table.draining_slots()  # would halve the average
        for row, pid in self._process_table.pids().items():
            cpu_ns = self._cpu_ns_by_pid[pid] = self._cpu_time_ns_getter(pid)
            if pid not in previous_cpu_ns or cpu_ns < previous_cpu_ns[pid]:  # new, or gone
                continue
            percent = 100 * (cpu_ns - previous_cpu_ns[pid]) / 1e9 / elapsed_s
            all_processes.append(percent)
            if row >= FIRST_WORKER_PROCESS_TABLE_ROW and row - FIRST_WORKER_PROCESS_TABLE_ROW not in draining:
                workers.append(percent)
        if all_processes:
            usage = CpuUsage(mean(workers), mean(all_processes))
            for average in self._cpu_usage_averages:
                average.add_sample(usage)
