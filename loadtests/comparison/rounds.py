"""Measures the CPU time per operation of two servers in alternating rounds.

A server does part of its work after the round that caused it, for example when it writes CDRs or
frees transactions. The CPU time that it uses outside its own rounds, until that work is done, is
therefore divided evenly among all its operations. Only what the idle server would have used in that
time is left out.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Any, Final

from loadtests.comparison.deployment import Deployment

WARMUP_S: Final = 0.5
# the lowest sample counts, so that deferred work is not mistaken for idle load
_IDLE_CPU_SAMPLE_COUNT: Final = 3
_MAX_STORM_ROUNDS: Final = 3  # each lasts until all phones have reconnected
_MAX_TIMED_OUT_OPERATION_FRACTION: Final = 0.001  # share of operations


class LoadFailed(Exception):
    """A server rejected or lost operations, so the measurement of its CPU time is invalid."""


@dataclass
class CpuCostMeter:
    """Measures one server's CPU time during and between its rounds of load."""

    deployment: Deployment
    load_results: list[dict[str, Any]] = field(default_factory=list)  # the first is the warm-up
    cleanup_cpu_us_per_operation: float = 0.0
    idle_cpu_fraction: float = 0.0  # of one core

    def __post_init__(self) -> None:
        self._started_at = self._last_round_ended_at = time.monotonic()
        self._cpu_seconds_at_start = self.deployment.cpu_seconds()
        self._cdr_count_at_start = self.deployment.count_cdrs()
        self._seconds_under_load = self._cpu_seconds_under_load = 0.0

    def run_round(self, seconds: float) -> None:
        """Run the load once; raise `LoadFailed` if the server rejects or loses operations."""
        deployment = self.deployment
        started_at, cpu_before = time.monotonic(), deployment.cpu_seconds()
        run = deployment.run_load(seconds)
        cpu_s = deployment.cpu_seconds() - cpu_before
        self._last_round_ended_at = time.monotonic()
        self._seconds_under_load += self._last_round_ended_at - started_at
        self._cpu_seconds_under_load += cpu_s
        if not deployment.benchmark_case.uses_python_phones:  # that benchmark leaves out its own set-up
            raise_if_load_run_failed(deployment, run)
            run["server_cpu_us"] = 1e6 * cpu_s / run["done"]
        self.load_results.append(run)

    def add_cleanup_cpu_time(self) -> None:
        """Wait until the server is idle, record the CPU time used outside its load rounds, and stop it."""
        deployment = self.deployment
        if not deployment.benchmark_case.uses_python_phones:
            time.sleep(max(0.0, self._last_round_ended_at + deployment.state_cleanup_wait_s - time.monotonic()))
            self.idle_cpu_fraction = min(self._sample_cpu_fraction() for _ in range(_IDLE_CPU_SAMPLE_COUNT))
            ended_at, cpu_s = time.monotonic(), deployment.cpu_seconds()
            idle_cpu_s = self.idle_cpu_fraction * (ended_at - self._started_at - self._seconds_under_load)
            deferred_s = cpu_s - self._cpu_seconds_at_start - self._cpu_seconds_under_load - idle_cpu_s
            operation_count = sum(run["done"] for run in self.load_results)
            self.cleanup_cpu_us_per_operation = 1e6 * max(0.0, deferred_s) / operation_count
            self._raise_if_cdrs_are_missing(operation_count)
        deployment.stop()

    def _sample_cpu_fraction(self) -> float:
        """Return the share of a core that the server uses during the next second."""
        started_at, cpu_before = time.monotonic(), self.deployment.cpu_seconds()
        time.sleep(1.0)
        return (self.deployment.cpu_seconds() - cpu_before) / (time.monotonic() - started_at)

    def _raise_if_cdrs_are_missing(self, call_count: int) -> None:
        """Raise `LoadFailed` if the server has not written a CDR for nearly all of its `call_count`
        calls. Only the provider and trunk call benchmarks are checked.
        """
        case = self.deployment.benchmark_case
        if case.load_generator_mode == "call" and case.server_setup in ("provider", "trunk"):
            cdr_count = self.deployment.count_cdrs() - self._cdr_count_at_start
            if cdr_count < call_count * (1 - _MAX_TIMED_OUT_OPERATION_FRACTION):
                raise LoadFailed(f"{self.deployment.title} wrote {cdr_count} CDRs for {call_count} calls")

    @property
    def cpu_us_per_operation(self) -> list[float]:
        """The CPU microseconds per operation in each load round, including the server's cleanup after the load."""
        return [run["server_cpu_us"] + self.cleanup_cpu_us_per_operation for run in self.load_results[1:]]

    def summarize(self) -> dict[str, Any]:
        """Return this server's results as a dict. It has the median CPU time per operation and the
        median rate over the load rounds, the number of failed operations, and the load generator's
        raw results.
        """
        return {
            "server": self.deployment.title,
            "us": median(self.cpu_us_per_operation),
            "us_range": [min(self.cpu_us_per_operation), max(self.cpu_us_per_operation)],
            "deferred_us": self.cleanup_cpu_us_per_operation,
            "idle_share": self.idle_cpu_fraction,
            "per_second": median(run.get("per_second", 0) for run in self.load_results[1:]),
            "failed": sum(map(count_failures, self.load_results)),
            "runs": self.load_results,
        }


def count_failures(run: dict[str, Any]) -> int:
    """Return how many operations were rejected, timed out or never started, according to the load
    generator's result `run`.
    """
    return sum(run.get(name, 0) for name in ("refused", "gave_up", "skipped"))


def raise_if_load_run_failed(deployment: Deployment, run: dict[str, Any]) -> None:
    """Raise `LoadFailed` if any operation was rejected, or more than a few timed out."""
    if run["refused"] or not run["done"] or count_failures(run) > _MAX_TIMED_OUT_OPERATION_FRACTION * run["done"]:
        raise LoadFailed(
            f"{deployment.title} completed {run['done']} operations, rejected {run['refused']} "
            f"{run['statuses']} and left {run['gave_up']} without a response. Its log ends with:\n"
            f"{deployment.nodes[0].log[-1_000:]}"
        )


def run_alternating_rounds(deployments: Sequence[Deployment], rounds: int, seconds: float) -> list[CpuCostMeter]:
    """Warm up the running servers, then send load to one at a time for several rounds, reversing
    their order in each round.
    """
    meters = [CpuCostMeter(deployment) for deployment in deployments]
    for meter in meters:
        meter.run_round(WARMUP_S)
    if deployments[0].benchmark_case.load_generator_mode == "tls memory":
        rounds, seconds = 1, 1.0  # later rounds would reuse the memory that the first has freed
    elif deployments[0].benchmark_case.load_generator_mode == "storm":
        rounds = min(rounds, _MAX_STORM_ROUNDS)
    for round_number in range(rounds):
        for meter in meters if round_number % 2 == 0 else reversed(meters):
            meter.run_round(seconds)
    for meter in meters:
        costs = " ".join(f"{cost:.0f}" for cost in meter.cpu_us_per_operation)
        title = f"{meter.deployment.benchmark_case.title}, {meter.deployment.title}"
        print(f"{title}: {costs} µs, before deferred work", file=sys.stderr, flush=True)
    return meters


def compare_cpu_costs(
    sipherd_meter: CpuCostMeter, other_meter: CpuCostMeter, title: str, goal: float
) -> dict[str, Any]:
    """Return one row of the result table: both servers' CPU times, and their ratio.

    The row's goal is met if sipherd needs at most `goal` times the other server's CPU time.
    """
    ratios = [a / b for a, b in zip(sipherd_meter.cpu_us_per_operation, other_meter.cpu_us_per_operation, strict=True)]
    return {
        "title": title,
        "ratio": median(ratios),
        "ratio_range": [min(ratios), max(ratios)],
        "goal": goal,
        "met": median(ratios) <= goal,
        "servers": [sipherd_meter.summarize(), other_meter.summarize()],
    }
