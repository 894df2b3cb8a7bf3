"""Samples a provider's cost at the edges of each window, and checks that it has done all its work."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import sqrt
from statistics import median
from typing import Any, Final

from loadtests.machine import processes
from loadtests.speed.ordinary_day.population import MIN_REFRESH_CSEQ, RING_S
from loadtests.speed.ordinary_day.providers import Provider

_TOLERANCE: Final = 0.05  # of a count, in addition to its random variation
MAX_CDR_DELAY_S: Final = 10
_MAX_WRITE_BACK_DELAY_S: Final = 70  # Kamailio's default interval is a minute


@dataclass(frozen=True)
class Sample:
    """A provider's counters at one moment."""

    at: float
    cpu_s_by_pid: dict[int, float]
    wakeups_by_pid: dict[int, int]
    standby_cpu_s_by_pid: dict[int, float]
    database_cpu_s: float
    phones: dict[str, float]  # see `Population.report`


def take_sample(provider: Provider) -> Sample:
    """Read the counters of a provider's processes and phones."""
    pids = provider.list_pids()
    assert provider.database.process is not None
    return Sample(
        time.monotonic(),
        {pid: processes.process_cpu_seconds(pid) for pid in pids},
        {pid: processes.count_wakeups(pid) for pid in pids},
        {pid: processes.process_cpu_seconds(pid) for pid in provider.list_standby_pids()},
        processes.tree_cpu_seconds(provider.database.process.pid),
        provider.population.report(),
    )


def _cpu_percent(first: Sample, last: Sample) -> float:
    return 100 * (sum(last.cpu_s_by_pid.values()) - sum(first.cpu_s_by_pid.values())) / (last.at - first.at)


def summarize(provider: Provider, samples: Sequence[Sample]) -> dict[str, Any]:
    """Return the results of a provider that is still running. CPU times are in per cent of one core."""
    first, last = samples[0], samples[-1]
    seconds = last.at - first.at
    return {
        "server": provider.title,
        "cpu_percent": _cpu_percent(first, last),
        "cpu_percent_by_window": [_cpu_percent(*window) for window in pairwise(samples)],
        "database_cpu_percent": 100 * (last.database_cpu_s - first.database_cpu_s) / seconds,
        "memory_mb": processes.pss_bytes(provider.server.pid) / 1e6,
        **{name: median(sample.phones[name] for sample in samples[1:]) for name in ("p50_ms", "p99_ms")},
        "per_second": {
            name: round((last.phones[name] - first.phones[name]) / seconds, 1)
            for name in (*provider.traffic.expected_rates, "resent")
        },
        "processes": [
            {
                "title": processes.process_title(pid).partition(" -")[0],
                "cpu_percent": round(100 * (cpu_s - first.cpu_s_by_pid.get(pid, 0)) / seconds, 2),
                "wakeups_per_second": round((last.wakeups_by_pid[pid] - first.wakeups_by_pid.get(pid, 0)) / seconds),
            }
            for pid, cpu_s in last.cpu_s_by_pid.items()
        ],
        "standby_cpu_percent_by_process": {
            processes.process_title(pid).partition(" (")[0]: 100 * (cpu_s - first.standby_cpu_s_by_pid[pid]) / seconds
            for pid, cpu_s in last.standby_cpu_s_by_pid.items()
        },
        "problems": [*_check_traffic(provider, first, last), *_check_records(provider)],
    }


def _check_count(name: str, count: float, expected: float) -> Iterator[str]:
    if abs(count - expected) > _TOLERANCE * expected + 3 * sqrt(expected):
        yield f"{name}: {count:.0f} instead of about {expected:.0f}"


def _check_traffic(provider: Provider, first: Sample, last: Sample) -> Iterator[str]:
    """Yield a description of whatever the phones and carriers have missed."""
    for name, rate in provider.traffic.expected_rates.items():
        yield from _check_count(name, last.phones[name] - first.phones[name], rate * (last.at - first.at))
    if last.phones["failed"]:
        yield f"{last.phones['failed']} calls or registrations failed"
    if first.cpu_s_by_pid.keys() - last.cpu_s_by_pid.keys() or provider.server.count_tracebacks():
        yield "a process exited or logged an internal error"


def _check_records(provider: Provider) -> Iterator[str]:
    """Yield a description of each mismatch between the traffic and the CDRs, location rows and relay sessions."""
    traffic, cdr_count, phones = provider.traffic, provider.server.count_cdrs(), provider.population.report()
    if not -1 <= (phones["ended"] - cdr_count) / traffic.calls_per_second <= MAX_CDR_DELAY_S:
        yield f"{cdr_count} CDRs for {phones['ended']} ended calls"
    calls = phones["answered"] - phones["ended"] + RING_S * traffic.calls_per_second
    yield from _check_count("relay sessions", sum(relay.count_sessions() for relay in provider.relays), calls)
    if (row_count := provider.count_location_rows()) != provider.binding_count:
        yield f"{row_count} location rows for {provider.binding_count} phones"
    refreshes = min(phones["registered"] - traffic.phones, traffic.phones)
    unwritten = refreshes - provider.count_location_rows(MIN_REFRESH_CSEQ)
    if unwritten > _MAX_WRITE_BACK_DELAY_S * traffic.expected_rates["registered"]:
        yield f"{unwritten} of {refreshes} refreshes are not in the database"
