"""Crashes before each store to the rate-limit pipes and the flood-detection sources."""

from __future__ import annotations

import os
import signal
import struct
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from proxy.limits.algorithms import (
    ALGORITHM_CPU_FEEDBACK,
    ALGORITHM_RED,
    ALGORITHM_SLOT_BASED_TAILDROP,
    ALGORITHM_TAILDROP,
)
from proxy.limits.source_keys import parse_source_key
from proxy.shm import rate_limit_admin
from proxy.shm.flood_sources import (
    VERDICT_SOURCE_ALLOWED,
    VERDICT_SOURCE_BANNED,
    VERDICT_SOURCE_OVER_LIMIT,
    FloodSourceTable,
)
from proxy.shm.rate_limit_layout import RateLimitIntervals
from proxy.shm.rate_limit_table import PIPE_TABLE_FULL, REQUEST_ADMITTED, RateLimitTable
from tests.support.shm.processes import crash_points, killed_at, spawn, sum_in_parallel, wait

TIMING = RateLimitIntervals(
    counting_interval_ms=1_000, window_size_ms=1_000, time_slot_length_ms=100, is_limit_per_interval_not_second=True
)
NOW = 1_000_000


def make(capacity: int = 4) -> RateLimitTable:
    return RateLimitTable.create(None, capacity, TIMING, seed=7)


def count_admitted(pipes: RateLimitTable, name: bytes, limit: int, algorithm: int, now: int) -> int:
    return sum(pipes.check_request(name, limit, algorithm, now) == REQUEST_ADMITTED for _ in range(limit + 5))


def assert_consistent(pipes: RateLimitTable) -> bool:
    """Assert that names, entries and the count agree after the lock has been taken once."""
    names = [pipe.name for pipe in rate_limit_admin.list_pipes(pipes, NOW)]
    assert len(set(names)) == len(names) == pipes.limiter_count
    assert all(pipes.find_limiter_offset(name) for name in names)
    return True


@pytest.mark.parametrize(
    "algorithm", [ALGORITHM_TAILDROP, ALGORITHM_RED, ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_CPU_FEEDBACK]
)
@pytest.mark.parametrize("used", [0, 4])
def test_crash_in_a_check_costs_at_most_one_count(algorithm, used):
    for kill in crash_points(1 if used else 10):
        pipes = make()
        rate_limit_admin.store_cpu_and_queue_load(pipes, 0.5, 0, NOW)
        for _ in range(used):
            pipes.check_request(b"p", 5, algorithm, NOW)
        kill(pipes.check_request, b"p", 5, algorithm, NOW + 1)
        left = count_admitted(pipes, b"p", 5, algorithm, NOW + 1)
        if algorithm == ALGORITHM_CPU_FEEDBACK:
            assert left == 10
        else:
            assert 5 - used - 1 <= left <= 5 - used
        assert count_admitted(pipes, b"p", 5, algorithm, NOW + 9_000) in (5, 10)
        assert pipes.check_request(b"other", 5, algorithm, NOW + 9_000) == REQUEST_ADMITTED
        assert assert_consistent(pipes)


def test_crash_while_replacing_a_pipe_leaves_a_consistent_table():
    for kill in crash_points(15):
        pipes = make()
        for number in range(4):
            pipes.check_request(b"p%d" % number, 5, ALGORITHM_SLOT_BASED_TAILDROP, NOW)
        later = NOW + 9_000
        kill(pipes.check_request, b"new", 5, ALGORITHM_SLOT_BASED_TAILDROP, later)
        fresh = [b"a", b"b", b"c", b"d", b"new"]
        verdicts = [pipes.check_request(name, 5, ALGORITHM_SLOT_BASED_TAILDROP, later) for name in fresh]
        assert verdicts.count(REQUEST_ADMITTED) == 4
        assert verdicts.count(PIPE_TABLE_FULL) == 1
        assert assert_consistent(pipes)


def test_crash_during_pipe_expiry_and_again_during_repair():
    for first in range(1, 40, 3):
        second, survived = 0, False
        while not survived:
            second += 3
            pipes = make()
            for number in range(4):
                pipes.check_request(b"p%d" % number, 5, ALGORITHM_SLOT_BASED_TAILDROP, NOW)
            killed_at(first, pipes.remove_idle_pipes, NOW + 4_000_000)
            survived = not killed_at(
                second, pipes.check_request, b"new", 5, ALGORITHM_SLOT_BASED_TAILDROP, NOW + 4_000_000
            )
            pipes.remove_idle_pipes(NOW + 8_000_000)
            assert pipes.check_request(b"last", 5, ALGORITHM_SLOT_BASED_TAILDROP, NOW + 8_000_000) == REQUEST_ADMITTED
            assert assert_consistent(pipes)
            assert pipes.limiter_count == 1


def test_crash_while_storing_a_peer_count_leaves_a_reported_value():
    for kill in crash_points(3):
        pipes = make()
        pipes.find_or_create_limiter(b"p", 10, ALGORITHM_SLOT_BASED_TAILDROP, NOW)
        reports: list[Callable[[], object]] = [
            lambda pipes=pipes: rate_limit_admin.store_peer_request_count(pipes, b"p", 2, 1, 3, NOW),
            lambda pipes=pipes: rate_limit_admin.store_peer_request_count(pipes, b"p", 2, 2, 7, NOW),
        ]
        reports[0]()
        kill(reports[1])
        dump = rate_limit_admin.dump_rate_limiter(pipes, b"p", NOW)
        assert dump is not None
        assert dump.counts_by_peer.get(2, 0) in (0, 3, 7)
        reports[1]()
        assert count_admitted(pipes, b"p", 10, ALGORITHM_SLOT_BASED_TAILDROP, NOW) == 3


def test_crash_in_flood_detection_bans_no_other_source():
    flooder, other = parse_source_key("192.0.2.1"), parse_source_key("192.0.2.2")
    for kill in crash_points(5):
        sources = FloodSourceTable.create(None, 16, sampling_interval_ms=1_000, max_datagrams_per_interval=3, seed=7)

        def flood(sources: FloodSourceTable = sources) -> None:
            for _ in range(4):
                sources.count_datagram(flooder, NOW)
            sources.ban(flooder, NOW + 5_000)

        kill(flood)
        assert sources.count_datagram(other, NOW) == VERDICT_SOURCE_ALLOWED
        assert sources.count_datagram(flooder, NOW + 5_000) == VERDICT_SOURCE_ALLOWED
        flood()
        assert sources.count_datagram(flooder, NOW) == VERDICT_SOURCE_BANNED
        assert sources.count_datagram(other, NOW) == VERDICT_SOURCE_ALLOWED


# -- Limits apply across real processes, even when one is killed ----------------------------------


WORKERS = 4
LIMIT = 100
WINDOW_MS = 300
SLOT_MS = 20
RUN_MS = 4 * WINDOW_MS
FAST_TIMING = RateLimitIntervals(WINDOW_MS, WINDOW_MS, SLOT_MS, is_limit_per_interval_not_second=True)


START_MS = 1_000 * WINDOW_MS
STEP_MS = 5


def offer(pipes: RateLimitTable, algorithm: int, load: int, file: Path, commands: int, result_fd: int) -> None:
    """Offer one worker's share of `load` times the limit evenly; log the admission times."""
    with file.open("wb", buffering=0) as log:
        sent = 0
        for now in range(0, RUN_MS, STEP_MS):
            os.read(commands, 1)
            due = now * LIMIT * load // (WORKERS * WINDOW_MS)
            while sent < due:
                sent += 1
                if pipes.check_request(b"trunk", LIMIT, algorithm, START_MS + now) == REQUEST_ADMITTED:
                    log.write(struct.pack("=Q", now))
            os.write(result_fd, file.name.encode())


@pytest.mark.parametrize("load", [1, 2, 10])
@pytest.mark.parametrize(
    "algorithm", [ALGORITHM_TAILDROP, ALGORITHM_RED, ALGORITHM_SLOT_BASED_TAILDROP], ids=["TAILDROP", "RED", "SBT"]
)
def test_limit_applies_across_all_workers(algorithm, load, tmp_path):
    """Four workers run for half of the time; then one is killed and the others continue.

    The clock is simulated, but the order of the workers within a time step is not fixed.
    """
    pipes = RateLimitTable.create(None, 8, FAST_TIMING, seed=7)
    files = [tmp_path / str(number) for number in range(WORKERS)]
    commands, result_pipe = [os.pipe() for _ in files], os.pipe()
    workers = [
        spawn(lambda file=file, commands=read: offer(pipes, algorithm, load, file, commands, result_pipe[1]))
        for file, (read, _) in zip(files, commands, strict=True)
    ]
    running = set(range(WORKERS))
    for now in range(0, RUN_MS, STEP_MS):
        for number in running:
            os.write(commands[number][1], b".")
        if now == RUN_MS // 2:
            os.kill(workers[0], signal.SIGKILL)
            assert wait(workers[0]) == -signal.SIGKILL
            running.discard(0)
        done: set[int] = set()
        while not running <= done:
            done.update(map(int, os.read(result_pipe[0], 100).decode()))
    assert [wait(pid) for pid in workers[1:]] == [0, 0, 0]
    for descriptor in (*result_pipe, *(each for pair in commands for each in pair)):
        os.close(descriptor)
    admitted = [admitted_at for file in files for (admitted_at,) in struct.iter_unpack("=Q", file.read_bytes())]
    step = SLOT_MS if algorithm == ALGORITHM_SLOT_BASED_TAILDROP else WINDOW_MS
    counts = Counter(admitted_at // step for admitted_at in admitted)
    steps = WINDOW_MS // step
    for first in range(-steps, RUN_MS // step + 1):
        window = sum(counts[step] for step in range(first, first + steps))
        assert window <= LIMIT, (first, counts)
    share = 0.6 if load == 1 else 0.75  # the killed worker never offered an eighth of the load
    assert len(admitted) >= LIMIT * RUN_MS // WINDOW_MS * share


def test_flooding_source_is_reported_once_across_all_workers():
    sources = FloodSourceTable.create(
        None, 64, sampling_interval_ms=3_600_000, max_datagrams_per_interval=5_000, seed=7
    )
    source = parse_source_key("192.0.2.1")
    sent = [START_MS] * 5_000
    assert (
        sum_in_parallel(
            WORKERS, lambda _: sum(sources.count_datagram(source, at) == VERDICT_SOURCE_OVER_LIMIT for at in sent)
        )
        == 1
    )
