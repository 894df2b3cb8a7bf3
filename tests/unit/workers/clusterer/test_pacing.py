"""Tests for the clusterer's pacing: when it polls for changes and when it sleeps."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from workers.clusterer.process import ClustererProcess
from workers.clusterer.throttle import (
    MAX_BURST_RECORDS,
    MAX_SLEEP_BETWEEN_BATCHES_MS,
    MAX_TICK_CREDIT_FROM_IDLE_TIME_MS,
    MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES,
    MIN_SLEEP_BETWEEN_BATCHES_MS,
    MIN_TICK_INTERVAL_MS,
    SLEEP_MS_PER_MS_OF_CPU_TIME,
    TRICKLE_SLEEP_MS,
    ReplicationThrottle,
)


def poll_times(pacing: ReplicationThrottle, requested_at: list[int]) -> list[int]:
    """Return the times at which polls run if they are requested at these times."""
    times: list[int] = []
    for time_ms in requested_at:
        now = max(time_ms, pacing.next_tick_at, times[-1] if times else 0)
        pacing.on_tick(now)
        times.append(now)
    return times


def test_idle_period_allows_burst_then_one_poll_per_millisecond():
    times = poll_times(ReplicationThrottle(), [1_000] * 10)
    saved = MAX_TICK_CREDIT_FROM_IDLE_TIME_MS // MIN_TICK_INTERVAL_MS + 1
    assert times[:saved] == [1_000] * saved
    assert times[saved:] == [1_000 + MIN_TICK_INTERVAL_MS * n for n in range(1, 11 - saved)]


@given(st.lists(st.integers(1, 60), min_size=1, max_size=80).map(sorted))
def test_polls_never_exceed_burst_plus_one_per_millisecond(requested_at):
    times = poll_times(ReplicationThrottle(), requested_at)
    for begin, first in enumerate(times):
        for count, last in enumerate(times[begin:], 1):
            assert count <= (last - first + MAX_TICK_CREDIT_FROM_IDLE_TIME_MS) // MIN_TICK_INTERVAL_MS + 1


def test_early_polls_do_not_postpone_next_poll_further():
    pacing = ReplicationThrottle()
    for _ in range(1_000):
        pacing.on_tick(5_000)
    assert pacing.next_tick_at == 5_000 + MIN_TICK_INTERVAL_MS


@pytest.mark.parametrize("source", ["", "database", "bus", "history", "cluster", "log", "records"])
def test_clusterer_polls_often_for_sources_without_wakeup(source):
    config = SimpleNamespace(cluster=SimpleNamespace(from_database=source == "database"))
    idle = SimpleNamespace(is_idle=True, outbox=SimpleNamespace(events_to_log=[]))
    wire = SimpleNamespace(events_to_log=["node up"] * (source == "log"))
    process: Any = SimpleNamespace(
        replicated_record_count=5 + (source == "records"),
        replicated_count_at_last_status_report=5,
        process_context=SimpleNamespace(config=config),
        bus=SimpleNamespace(is_sending_to_any_peer_failing=source == "bus"),
        relay_for_history_events=SimpleNamespace(has_backlog=source == "history"),
        clusters_by_id={1: idle, 2: SimpleNamespace(is_idle=source != "cluster", outbox=wire)},
    )
    assert ClustererProcess.is_idle.fget(process) == (not source)


@pytest.mark.parametrize(("waiting", "expected"), [(0, 0), (8, 8), (20, 20), (999, 32)])
def test_frames_are_read_until_none_remain_or_heartbeats_are_due(waiting, expected, monkeypatch):
    """Reading eight frames takes 5 ms."""
    frames, clock = iter([bytes(44)] * waiting), iter(range(1_005, 9_000, 5))
    monkeypatch.setattr("workers.clusterer.process.monotonic_ms", lambda: next(clock))
    bus = SimpleNamespace(receive=lambda limit, _: [*islice(frames, limit)], traffic_counters=Counter())
    process: Any = SimpleNamespace(bus=bus, clusters_by_id={})
    received = ClustererProcess.receive_frames(process, 1_000, ())
    assert (received, bus.traffic_counters["bad_frames"]) == (expected > 0, expected)


def test_clusterer_naps_after_busy_iteration():
    pacing = ReplicationThrottle()
    assert (
        pacing.sleep_ms_before_next_batch(
            MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES - 1, MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES - 1, 1_000_000
        )
        == 0
    )
    assert (
        pacing.sleep_ms_before_next_batch(
            2 * MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES - 1, MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES, 3_000_000
        )
        == 2 * SLEEP_MS_PER_MS_OF_CPU_TIME
    )
    assert (
        pacing.sleep_ms_before_next_batch(
            2 * MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES, 2 * MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES, 4_000_000
        )
        == MIN_SLEEP_BETWEEN_BATCHES_MS
    )
    assert (
        pacing.sleep_ms_before_next_batch(
            2 * MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES, 2 * MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES, 4_000_000
        )
        == 0
    )


def test_short_burst_is_replicated_without_a_nap():
    pacing = ReplicationThrottle()
    pacing.on_tick(60_000)
    naps = [pacing.sleep_ms_before_next_batch(sent, 0, 0) for sent in (20, 60, MAX_BURST_RECORDS)]
    assert naps == [0, 0, MIN_SLEEP_BETWEEN_BATCHES_MS]


@pytest.mark.parametrize(
    ("interval_ms", "is_anycast", "sleeps_ms"), [(5, False, {0, TRICKLE_SLEEP_MS}), (5, True, {0}), (30, False, {0})]
)
def test_only_a_steady_trickle_of_changes_is_collected(interval_ms, is_anycast, sleeps_ms):
    pacing, naps = ReplicationThrottle(is_anycast), []
    for count in range(1, 1_000):
        pacing.on_tick(60_000 + count * interval_ms)
        naps.append(pacing.sleep_ms_before_next_batch(count, 0, 0))
    assert (set(naps), any(naps[:100])) == (sleeps_ms, False)


def test_nap_duration_is_limited():
    pacing = ReplicationThrottle()
    assert (
        pacing.sleep_ms_before_next_batch(MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES, 0, 90_000_000)
        == MAX_SLEEP_BETWEEN_BATCHES_MS
    )
    assert (
        pacing.sleep_ms_before_next_batch(2 * MIN_RECORDS_TO_SLEEP_BETWEEN_BATCHES, 0, 90_001_000)
        == MIN_SLEEP_BETWEEN_BATCHES_MS
    )
