"""Offered versus admitted load of each rate limit algorithm at 1, 2 and 10 times its limit.

    python -m loadtests.speed.limits [--workers 4] [--seconds 4] [--limit 200]

Several processes call the rate limiter directly, without a server. Prints the offered and admitted
counts, the peak in any interval, and the cost of one check. For the FEEDBACK algorithm the
simulated CPU load follows the admitted rate; for NETWORK the simulated queue grows with the offered
rate.
"""

from __future__ import annotations

import argparse
import os
import struct
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from loadtests.results.command import build_option_parser
from proxy.limits import algorithms
from proxy.limits.pid_controller import PidControllerState, PidGains, run_pid_controller_step
from proxy.limits.source_keys import parse_source_key
from proxy.shm import rate_limit_admin
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.rate_limit_layout import RateLimitIntervals
from proxy.shm.rate_limit_table import REQUEST_ADMITTED, RateLimitTable

_OFFERED_LOAD_MULTIPLIERS = (1, 2, 10)
_RATE_LIMIT_INTERVAL_MS = 1_000
_RATE_LIMIT_WINDOW_SETTINGS = RateLimitIntervals(
    _RATE_LIMIT_INTERVAL_MS, _RATE_LIMIT_INTERVAL_MS, 20, is_limit_per_interval_not_second=True
)
_RATE_LIMIT_CHECKS_TO_TIME = 200_000


def now_ms() -> int:
    """Return the monotonic time in milliseconds, as the rate limiter uses it."""
    return time.monotonic_ns() // 1_000_000


def _offer_load_to_rate_limiter(
    pipes: RateLimitTable, algorithm: int, limit: int, rate: float, until_ms: int, log: Path
) -> None:
    """Call the rate limiter `rate` times per millisecond, and write the times of the admitted
    requests to the file `log`.
    """
    admitted = bytearray()
    start_ms, sent = now_ms(), 0
    while (now := now_ms()) < until_ms:
        while sent < (now - start_ms) * rate:
            sent += 1
            time_ms = now_ms()
            if pipes.check_request(b"load", limit, algorithm, time_ms) == REQUEST_ADMITTED:
                admitted += struct.pack("=Q", time_ms)
        time.sleep(0.001)
    log.write_bytes(bytes(admitted))


def _feed_load_samples(pipes: RateLimitTable, load_factor: int, until_ms: int) -> None:
    """Give the rate limiter a simulated CPU load and receive queue size five times per second. The
    FEEDBACK and NETWORK algorithms need these samples, which a real server measures.
    """
    state = PidControllerState()
    while (now := now_ms()) < until_ms:
        admitted = sum(pipe.admitted_count for pipe in rate_limit_admin.list_pipes(pipes, now))
        load = min(admitted / 2_000, 1.0)
        rate_limit_admin.store_cpu_and_queue_load(pipes, load, 1_000 * load_factor, now)
        rate, state = run_pid_controller_step(PidGains(), 0.1, load, state)
        rate_limit_admin.set_drop_rate(pipes, b"load", rate)
        time.sleep(0.2)


def _measure_algorithm_at_load(
    algorithm: int, load_factor: int, arguments: argparse.Namespace, directory: Path
) -> bool:
    """Offer one rate limit algorithm `load_factor` times its limit, and print how much it admits.

    Return True if the limit was never exceeded. NETWORK and FEEDBACK always pass, because they do
    not limit a request count.
    """
    pipes = RateLimitTable.create(None, 16, _RATE_LIMIT_WINDOW_SETTINGS, seed=7)
    limit = {algorithms.ALGORITHM_NETWORK_LOAD: 5_000, algorithms.ALGORITHM_CPU_FEEDBACK: 10}.get(
        algorithm, arguments.limit
    )
    until_ms = now_ms() + arguments.seconds * 1_000
    rate = arguments.limit * load_factor / _RATE_LIMIT_INTERVAL_MS / arguments.workers
    logs = [directory / f"{algorithm}-{load_factor}-{number}" for number in range(arguments.workers)]
    children = []
    for log in logs:
        if not (pid := os.fork()):
            _offer_load_to_rate_limiter(pipes, algorithm, limit, rate, until_ms, log)
            os._exit(0)
        children.append(pid)
    _feed_load_samples(pipes, load_factor, until_ms)
    for pid in children:
        os.waitpid(pid, 0)
    admitted_at = sorted(m for log in logs for (m,) in struct.iter_unpack("=Q", log.read_bytes()))
    offered = arguments.limit * load_factor * arguments.seconds
    peak = max(Counter(time_ms // _RATE_LIMIT_INTERVAL_MS for time_ms in admitted_at).values(), default=0)
    print(
        f"{algorithms.ALGORITHM_NAMES[algorithm]:9} {load_factor:3}x offered {offered:7} admitted "
        f"{len(admitted_at):6} "
        f"({len(admitted_at) / offered:4.0%}) most in one interval {peak:5}",
        flush=True,
    )
    return peak <= limit or algorithm in {algorithms.ALGORITHM_NETWORK_LOAD, algorithms.ALGORITHM_CPU_FEEDBACK}


def _describe_rate_check_cost(algorithm: int) -> str:
    """Measure and describe how many nanoseconds one rate limit check takes when it admits and when
    it rejects a request.
    """
    pipes = RateLimitTable.create(None, 16, _RATE_LIMIT_WINDOW_SETTINGS, seed=7)
    descriptions = []
    for limit in (2**31 - 1, 0):
        start_ns = time.perf_counter_ns()
        for _ in range(_RATE_LIMIT_CHECKS_TO_TIME):
            pipes.check_request(b"load", limit, algorithm, 1_000_000)
        descriptions.append((time.perf_counter_ns() - start_ns) / _RATE_LIMIT_CHECKS_TO_TIME)
    return (
        f"{algorithms.ALGORITHM_NAMES[algorithm]:9} {descriptions[0]:4.0f} ns to admit, "
        f"{descriptions[1]:4.0f} ns to reject"
    )


def _describe_flood_guard_cost() -> str:
    """Measure and describe the flood protection's time per datagram for one source, many sources and banned sources."""
    sources = FloodSourceTable.create(
        None, 65_536, sampling_interval_ms=2_000, max_datagrams_per_interval=2**31, seed=7
    )
    first_source, descriptions = parse_source_key("10.0.0.1"), []
    for source_count, is_banned in ((1, False), (10_000, False), (1, True)):
        if is_banned:
            sources.ban(first_source, 2_000_000)
        start_ns = time.perf_counter_ns()
        for number in range(_RATE_LIMIT_CHECKS_TO_TIME):
            sources.count_datagram(first_source + number % source_count, 1_000_000)
        descriptions.append((time.perf_counter_ns() - start_ns) / _RATE_LIMIT_CHECKS_TO_TIME)
    return "flood guard {:.0f} ns one source, {:.0f} ns of 10,000 sources, {:.0f} ns banned".format(*descriptions)


def main() -> int:
    """Print the tables and return 1 if a limit was exceeded."""
    parser = build_option_parser(__doc__, workers=4, seconds=4, limit=(200, "admitted requests per second"))
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        results = [
            _measure_algorithm_at_load(algorithm, load_factor, arguments, Path(directory))
            for algorithm in range(len(algorithms.ALGORITHM_NAMES))
            for load_factor in _OFFERED_LOAD_MULTIPLIERS
        ]
    for algorithm in range(len(algorithms.ALGORITHM_NAMES)):
        print(_describe_rate_check_cost(algorithm))
    print(_describe_flood_guard_cost())
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
