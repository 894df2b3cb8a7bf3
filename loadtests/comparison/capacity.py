"""Capacity benchmarks. They measure the highest call rate that a server sustains, its latency at a
given rate, and its CPU cost when it holds many routes, calls and history events.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any, Final

from loadtests.comparison.cases import ALL_CASES, E164_PREFIX
from loadtests.comparison.deployment import (
    HISTORY_BYTES_PER_PHONE,
    BenchmarkHelperServices,
    Deployment,
    SipherdDeployment,
)
from loadtests.comparison.rounds import WARMUP_S, count_failures, raise_if_load_run_failed
from loadtests.nodes.servers import DOMAIN
from loadtests.nodes.setups.settings import SUBSCRIBER_NUMBER_PREFIX
from proxy.shm.history import CallAndRegistrationHistory, EventKind, HistoryEvent
from workers.tables.log_files import MIN_LOG_BYTES, LogWriter
from workers.tables.runtime_dir import EVENT_HISTORY_DIRECTORY

# a trial lasts as long as this many rounds, to include deferred work
_RATE_TRIAL_DURATION_FACTOR: Final = 4
_MAX_RATE_SEARCH_TRIALS: Final = 7
# between trials, until one rate has been sustained and one has not
_RATE_SEARCH_STEP_FACTOR: Final = 1.25
RATE_SEARCH_PRECISION_FACTOR: Final = 1.07  # the search ends when those two rates are this close
_MAX_RETRANSMITTED_CALL_FRACTION: Final = 0.001  # share of calls
CALL_DURATION_S: Final = 0.1  # from ACK to BYE
FULL_TABLES_MAX_CPU_RATIO: Final = 1.1  # the cost must not grow; rounds differ by about this much


def find_sustained_rate(start_server: Callable[[], Deployment], seconds: float) -> int:
    """Return the highest call rate at which no call fails and hardly any needs a retransmission.

    The search starts at the rate that the server reaches with 64 calls in flight. Return 0 if no
    rate is sustained. After a failed trial a new server is started, because a server that has been
    overloaded may keep failing at any rate.
    """
    deployment = start_server()
    closed_loop_result = deployment.run_load(seconds)
    raise_if_load_run_failed(deployment, closed_loop_result)
    rate, sustained_rate, failed_rate = round(closed_loop_result["per_second"]), 0, 0
    is_sustained = True
    for _ in range(_MAX_RATE_SEARCH_TRIALS):
        if not is_sustained:
            deployment.stop()
            deployment = start_server()
            deployment.run_load(WARMUP_S)
        run = deployment.run_load(_RATE_TRIAL_DURATION_FACTOR * seconds, "-r", rate, "-H", CALL_DURATION_S)
        is_sustained = not count_failures(run) and run["resent"] <= _MAX_RETRANSMITTED_CALL_FRACTION * run["done"]
        print(
            f"{deployment.title} at {rate} CPS: {count_failures(run)} failed, {run['resent']} retransmissions",
            file=sys.stderr,
            flush=True,
        )
        sustained_rate, failed_rate = (rate, failed_rate) if is_sustained else (sustained_rate, rate)
        if not sustained_rate or not failed_rate:
            rate = round(rate * _RATE_SEARCH_STEP_FACTOR if is_sustained else rate / _RATE_SEARCH_STEP_FACTOR)
        elif failed_rate > RATE_SEARCH_PRECISION_FACTOR * sustained_rate:
            rate = (sustained_rate + failed_rate) // 2
        else:
            break
    deployment.stop()
    return sustained_rate


def measure_latency(deployment: Deployment, rate: int, rounds: int, seconds: float) -> dict[str, Any]:
    """Return the median and the p99 latency at a steady rate.

    Each value is the median over `rounds` rounds. For calls, the latency is the set-up time from
    the first INVITE to the 200.

    The rounds run back to back instead of alternating with another server's rounds. Work that a
    server defers during one round therefore slows down that same server in the next round.
    """
    runs = [deployment.run_load(seconds, "-r", rate, "-H", CALL_DURATION_S) for _ in range(rounds)]
    for run in runs:
        raise_if_load_run_failed(deployment, run)
    prefix = "setup_" if deployment.benchmark_case.load_generator_mode == "call" else ""
    return {
        "server": deployment.title,
        "rate": rate,
        "p50_ms": median(run[f"{prefix}p50_ms"] for run in runs),
        "p99_ms": median(run[f"{prefix}p99_ms"] for run in runs),
        "failed": sum(map(count_failures, runs)),
        "runs": runs,
    }


def start_server_filled_to_capacity(phones: int, directory: Path, cleanup: ExitStack) -> Deployment:
    """Start sipherd in the provider set-up with least-cost routing, and fill its tables.

    It gets one routing prefix per phone, one established call per two phones, and a full history.
    """
    case = replace(ALL_CASES["provider-carrier"], server_setup_variant="lcr", phone_count=phones)
    deployment = SipherdDeployment(case, BenchmarkHelperServices(case, directory, cleanup), directory / str(phones))
    deployment.title = f"{phones:,} phones"
    _write_full_call_history_file(deployment.directory / "var" / EVENT_HISTORY_DIRECTORY, phones)
    deployment.start(cleanup)
    raise_if_load_run_failed(deployment, deployment.run_load(0, "-L", "-u", phones // 2))
    return deployment


def _write_full_call_history_file(path: Path, phones: int) -> None:
    """Write a call history file, filled with made-up calls between `phones` users.

    The file is so full that it already overwrites its oldest events. Real calls would take minutes
    to fill it.
    """
    path.parent.mkdir()
    history = CallAndRegistrationHistory(
        LogWriter(path, max(MIN_LOG_BYTES, HISTORY_BYTES_PER_PHONE * phones), print).log
    )
    now_ms = time.time_ns() // 1_000_000
    for number in count():
        caller = f"{SUBSCRIBER_NUMBER_PREFIX}{number % phones}@{DOMAIN}".encode()
        callee = f"{E164_PREFIX}{number % phones}@{DOMAIN}".encode()
        parties = (caller, callee, b"127.0.0.1:5060", b"earlier-%d" % number)
        history.add(HistoryEvent(EventKind.CALL, now_ms, *parties, gateways=b"gw1", code=200))
        if history.is_full:
            break
    history.close()
