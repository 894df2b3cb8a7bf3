"""Rate-limit pipes: each algorithm against a plain Python model, and the pipe table."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy.errors import ShmError
from proxy.limits import bounds
from proxy.limits.algorithms import (
    ALGORITHM_CPU_FEEDBACK,
    ALGORITHM_NETWORK_LOAD,
    ALGORITHM_RED,
    ALGORITHM_SLIDING_WINDOW_1S,
    ALGORITHM_SLOT_BASED_TAILDROP,
    ALGORITHM_TAILDROP,
    rate_limit_algorithm_id,
)
from proxy.limits.pid_controller import PidGains
from proxy.shm import layout, rate_limit_admin, rate_limit_layout
from proxy.shm.arena import Arena
from proxy.shm.rate_limit_layout import RateLimitIntervals
from proxy.shm.rate_limit_table import PIPE_TABLE_FULL, REQUEST_ADMITTED, REQUEST_REJECTED, RateLimitTable

TIMING = RateLimitIntervals(
    counting_interval_ms=1_000, window_size_ms=1_000, time_slot_length_ms=100, is_limit_per_interval_not_second=True
)
START = 1_000_000
STEPS = st.lists(st.integers(0, 400), min_size=1, max_size=150)  # ms between two checks


def make(capacity: int = 8, timing: RateLimitIntervals = TIMING) -> RateLimitTable:
    return RateLimitTable.create(None, capacity, timing, seed=7)


def times(steps: list[int]) -> list[int]:
    now, check_times = START, []
    for step in steps:
        now += step
        check_times.append(now)
    return check_times


@given(STEPS, st.integers(0, 12))
def test_sbt_matches_a_sliding_window_of_slots(steps, limit):
    pipes = make()
    slots: Counter[int] = Counter()
    for now in times(steps):
        slot = now // 100
        allowed = sum(slots[index] for index in range(slot - 9, slot + 1)) < limit
        assert pipes.check_request(b"p", limit, ALGORITHM_SLOT_BASED_TAILDROP, now) == (
            REQUEST_ADMITTED if allowed else REQUEST_REJECTED
        )
        slots[slot] += allowed


@given(STEPS, st.integers(0, 12))
def test_taildrop_slides_from_one_interval_to_the_next(steps, limit):
    pipes = make()
    counts: Counter[int] = Counter()
    for now in times(steps):
        interval, passed = divmod(now, 1_000)
        left = -(-counts[interval - 1] * (1_000 - passed) // 1_000)  # rounded up
        allowed = counts[interval] + max(left - 1, 0) < limit
        assert pipes.check_request(b"p", limit, ALGORITHM_TAILDROP, now) == (
            REQUEST_ADMITTED if allowed else REQUEST_REJECTED
        )
        counts[interval] += allowed


@given(STEPS, st.integers(1, 12), st.sampled_from([ALGORITHM_TAILDROP, ALGORITHM_RED, ALGORITHM_SLIDING_WINDOW_1S]))
def test_no_burst_at_the_edge_of_an_interval(steps, limit, algorithm):
    """Any time span admits at most the limit, plus the allowance for its length, plus one."""
    pipes = make()
    admitted = [now for now in times(steps) if pipes.check_request(b"p", limit, algorithm, now) == REQUEST_ADMITTED]
    for first, begin in enumerate(admitted):
        for last in range(first, len(admitted)):
            stretch = (admitted[last] - begin) / 1_000
            assert last - first + 1 <= limit * (1 + stretch) + 1


@pytest.mark.parametrize("algorithm", [ALGORITHM_TAILDROP, ALGORITHM_RED, ALGORITHM_SLOT_BASED_TAILDROP])
@pytest.mark.parametrize("times_the_limit", [1, 2, 10])
def test_rejected_requests_do_not_count_against_the_limit(algorithm, times_the_limit):
    """With even load at n times the limit, each of 60 intervals admits about the limit."""
    pipes = make()
    limit, per_interval = 50, Counter()
    for number in range(60 * limit * times_the_limit):
        now = START + number * 1_000 // (limit * times_the_limit)
        if pipes.check_request(b"p", limit, algorithm, now) == REQUEST_ADMITTED:
            per_interval[now // 1_000] += 1
    assert max(per_interval.values()) <= limit
    settled = [per_interval[START // 1_000 + interval] for interval in range(2, 60)]
    assert min(settled) >= limit * 0.9
    if times_the_limit == 1 and algorithm != ALGORITHM_RED:
        assert set(settled) == {limit}


def test_red_spreads_admitted_requests_evenly():
    """At four times the limit, about every fourth request passes, not just the first quarter."""
    pipes = make()
    admitted = []
    for number in range(8_000):
        now = START + number * 5 // 2
        if pipes.check_request(b"p", 100, ALGORITHM_RED, now) == REQUEST_ADMITTED and number >= 1_000:
            admitted.append(number)
    gaps = [late - early for early, late in pairwise(admitted)]
    assert max(gaps) <= 10
    assert min(gaps) >= 2
    burst = [pipes.check_request(b"p", 100, ALGORITHM_RED, now + 500) for _ in range(30)]
    assert 10 <= sum(burst) <= 18, "also after a pause, when the limit would admit all"


def test_limit_is_per_second_by_default():
    pipes = make(timing=RateLimitIntervals())
    for algorithm, admitted in ((ALGORITHM_TAILDROP, 30), (ALGORITHM_RED, 30), (ALGORITHM_SLOT_BASED_TAILDROP, 3)):
        name = b"%d" % algorithm
        assert sum(pipes.check_request(name, 3, algorithm, START) for _ in range(40)) == admitted
    assert pipes.requests_allowed_per_interval(bounds.MAX_RATE_LIMIT_REQUEST_COUNT) == 2**32 - 1, (
        "capped at the largest counter value"
    )


@pytest.mark.parametrize("algorithm", [ALGORITHM_TAILDROP, ALGORITHM_RED, ALGORITHM_SLOT_BASED_TAILDROP])
def test_limit_of_zero_admits_nothing(algorithm):
    pipes = make()
    assert {pipes.check_request(b"p", 0, algorithm, START + n * 100) for n in range(50)} == {REQUEST_REJECTED}


def test_network_algorithm_limits_by_socket_queue_size():
    pipes = make()
    # no sample has been taken yet
    assert pipes.check_request(b"p", 0, ALGORITHM_NETWORK_LOAD, START) == REQUEST_ADMITTED
    rate_limit_admin.store_cpu_and_queue_load(pipes, 0.0, 4_096, START)
    assert pipes.check_request(b"p", 4_096, ALGORITHM_NETWORK_LOAD, START) == REQUEST_ADMITTED
    assert pipes.check_request(b"p", 4_095, ALGORITHM_NETWORK_LOAD, START) == REQUEST_REJECTED
    assert rate_limit_admin.list_pipes(pipes, START) == [(b"p", ALGORITHM_NETWORK_LOAD, 4_095, 2, 0, False)]
    # the sample is stale
    assert pipes.check_request(b"p", 4_095, ALGORITHM_NETWORK_LOAD, START + 5_000) == REQUEST_ADMITTED


def test_feedback_algorithm_rejects_at_the_given_drop_rate():
    pipes = make()
    rate_limit_admin.store_cpu_and_queue_load(pipes, 0.9, 0, START)
    pipes.check_request(b"p", 50, ALGORITHM_CPU_FEEDBACK, START)
    rate_limit_admin.set_drop_rate(pipes, b"p", 2_500)
    passed = sum(pipes.check_request(b"p", 50, ALGORITHM_CPU_FEEDBACK, START + n // 2) for n in range(1_000))
    assert 740 <= passed <= 760
    assert pipes.check_request(b"p", 50, ALGORITHM_CPU_FEEDBACK, START + 9_000) == REQUEST_ADMITTED
    rate_limit_admin.set_drop_rate(pipes, b"unknown", 2_500)
    assert pipes.limiter_count == 1


def test_limit_and_algorithm_may_change_between_two_checks():
    pipes = make()
    assert [pipes.check_request(b"p", 2, ALGORITHM_SLOT_BASED_TAILDROP, START) for _ in range(3)] == [
        REQUEST_ADMITTED,
        REQUEST_ADMITTED,
        REQUEST_REJECTED,
    ]
    assert pipes.check_request(b"p", 3, ALGORITHM_SLOT_BASED_TAILDROP, START) == REQUEST_ADMITTED
    assert pipes.check_request(b"p", 3, ALGORITHM_TAILDROP, START) == REQUEST_ADMITTED
    assert rate_limit_admin.list_pipes(pipes, START) == [(b"p", ALGORITHM_TAILDROP, 3, 1, 0, False)]
    assert pipes.check_request(b"p", 1, ALGORITHM_SLOT_BASED_TAILDROP, START) == REQUEST_REJECTED
    assert rate_limit_admin.list_pipes(pipes, START) == [(b"p", ALGORITHM_SLOT_BASED_TAILDROP, 1, 3, 0, False)]


# -- the table ------------------------------------------------------------------------------------


def test_idle_pipe_is_evicted_without_losing_counts():
    pipes = make(capacity=8)
    assert rate_limit_admin.create_configured_rate_limiter(pipes, b"declared", 5, ALGORITHM_SLOT_BASED_TAILDROP, 0)
    for number in range(7):
        pipes.check_request(b"p%d" % number, 1, ALGORITHM_SLOT_BASED_TAILDROP, START)
        rate_limit_admin.set_drop_rate(pipes, b"p%d" % number, 2_500)
    assert pipes.check_request(b"too early", 1, ALGORITHM_SLOT_BASED_TAILDROP, START + 2_900) == PIPE_TABLE_FULL
    assert pipes.limiter_count == 8
    later = START + 4_000
    pipes.check_request(b"p3", 1, ALGORITHM_SLOT_BASED_TAILDROP, later)
    for number in range(6):
        assert pipes.check_request(b"new%d" % number, 1, ALGORITHM_SLOT_BASED_TAILDROP, later) == REQUEST_ADMITTED
    assert pipes.check_request(b"one more", 1, ALGORITHM_SLOT_BASED_TAILDROP, later) == PIPE_TABLE_FULL
    rates = {pipe.name: pipe.drop_rate for pipe in rate_limit_admin.list_pipes(pipes, later)}
    survivors = {b"declared": 0, b"p3": 2_500}
    assert rates == survivors | {b"new%d" % number: 0 for number in range(6)}
    for number in range(1, 999):  # the tags of evicted pipes are reused as well
        assert (
            pipes.check_request(b"%d" % number, 1, ALGORITHM_SLOT_BASED_TAILDROP, later + 4_000 * number)
            == REQUEST_ADMITTED
        )


def test_large_table_is_searched_for_a_free_slot_incrementally():
    pipes = make(capacity=129)
    for number in range(128):
        assert rate_limit_admin.create_configured_rate_limiter(
            pipes, b"%d" % number, 5, ALGORITHM_SLOT_BASED_TAILDROP, 0
        )
    assert pipes.check_request(b"old", 1, ALGORITHM_SLOT_BASED_TAILDROP, START) == REQUEST_ADMITTED
    results = [pipes.check_request(b"new", 1, ALGORITHM_SLOT_BASED_TAILDROP, START + 9_000) for _ in range(3)]
    assert results == [PIPE_TABLE_FULL, PIPE_TABLE_FULL, REQUEST_ADMITTED]
    assert not rate_limit_admin.create_configured_rate_limiter(
        pipes, b"one more", 5, ALGORITHM_SLOT_BASED_TAILDROP, START + 9_000
    )
    rate_limit_admin.set_drop_rate(pipes, b"one more", 2_500)
    assert RateLimitTable.from_shared_memory(pipes.arena).limiter_count == 129


@pytest.mark.parametrize(
    ("algorithm", "later"),
    [(ALGORITHM_SLOT_BASED_TAILDROP, 300), (ALGORITHM_SLIDING_WINDOW_1S, 300), (ALGORITHM_TAILDROP, 2_000)],
)
def test_admissions_with_a_later_timestamp_still_count(algorithm, later):
    pipes = make()
    results = [pipes.check_request(b"p", 2, algorithm, START + ms) for ms in (later, 0, 0, later)]
    assert results == [REQUEST_ADMITTED, REQUEST_ADMITTED, REQUEST_REJECTED, REQUEST_REJECTED]


def test_unused_pipes_expire():
    pipes = make()
    rate_limit_admin.create_configured_rate_limiter(pipes, b"declared", 5, ALGORITHM_SLOT_BASED_TAILDROP, 0)
    for number in range(6):
        pipes.check_request(b"p%d" % number, 1, ALGORITHM_SLOT_BASED_TAILDROP, START)
    pipes.check_request(b"p0", 1, ALGORITHM_SLOT_BASED_TAILDROP, START + 3_000_000)
    assert pipes.remove_idle_pipes(START + 3_600_000) == 0
    assert pipes.remove_idle_pipes(START + 3_602_000) == 5
    assert [pipe.name for pipe in rate_limit_admin.list_pipes(pipes, START)] == [b"declared", b"p0"]
    assert pipes.check_request(b"p5", 1, ALGORITHM_SLOT_BASED_TAILDROP, START + 3_602_000) == REQUEST_ADMITTED


@settings(max_examples=60)
@given(st.lists(st.tuples(st.binary(max_size=90), st.integers(0, 9_000)), max_size=200))
def test_pipe_table_behaves_like_a_dict(steps):
    """Arbitrary names are added and evicted; names in use are always found."""
    pipes = make(capacity=16)
    now, used = START, {}
    for name, wait in steps:
        now += wait
        verdict = pipes.check_request(name, 2**31 - 1, ALGORITHM_SLOT_BASED_TAILDROP, now)
        fresh = sum(now - at < 2_000 for at in used.values())
        if name in used and now - used[name] < 2_000:
            assert verdict == REQUEST_ADMITTED
        assert verdict == REQUEST_ADMITTED or fresh >= 16
        if verdict == REQUEST_ADMITTED:
            used[name] = now
        assert pipes.limiter_count == len(pipes.all_limiter_offsets()) <= 16
        if wait > 8_000:
            pipes.remove_idle_pipes(now + 4_000_000)
            used.clear()
            assert pipes.limiter_count == 0


def test_long_name_is_stored_as_prefix_and_hash():
    pipes = make()
    longest = b"n" * bounds.MAX_RATE_LIMIT_NAME_BYTES
    for name in (longest, longest + b"a", longest + b"b"):
        assert pipes.check_request(name, 1, ALGORITHM_SLOT_BASED_TAILDROP, START) == REQUEST_ADMITTED
        assert pipes.check_request(name, 1, ALGORITHM_SLOT_BASED_TAILDROP, START) == REQUEST_REJECTED
    names = sorted(pipe.name for pipe in rate_limit_admin.list_pipes(pipes, START))
    assert names[0] == longest
    assert [len(name) for name in names] == [bounds.MAX_RATE_LIMIT_NAME_BYTES] * 3


@pytest.mark.parametrize("algorithm", [ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_TAILDROP, ALGORITHM_RED])
def test_counts_with_an_impossible_timestamp_are_ignored(algorithm):
    """Corrupt counts must not block a pipe."""
    pipes = make()
    pipes.check_request(b"p", 1, algorithm, START)
    entry = pipes.find_limiter_offset(b"p")
    for at in range(entry + rate_limit_layout.OFFERED_REQUEST_COUNTS_OFFSET, entry + pipes.entry_bytes, 8):
        pipes.arena.put_u64(at, 0x7FFFFFFF_FFFFFFFF)
    assert pipes.check_request(b"p", 1, algorithm, START) == REQUEST_ADMITTED
    assert pipes.check_request(b"p", 1, algorithm, START) == REQUEST_REJECTED


def test_corrupt_pipe_count_does_not_underflow():
    pipes = make(capacity=2)
    for name in (b"p", b"q"):
        assert pipes.check_request(name, 1, ALGORITHM_SLOT_BASED_TAILDROP, START) == REQUEST_ADMITTED
    pipes.arena.put_u32(rate_limit_layout.PIPE_COUNT_OFFSET, 0)
    later = START + 9_000_000
    assert pipes.remove_idle_pipes(later) == 2
    assert pipes.limiter_count == 0
    assert [pipes.check_request(name, 1, ALGORITHM_SLOT_BASED_TAILDROP, later) for name in (b"r", b"s")] == [
        REQUEST_ADMITTED
    ] * 2


def test_file_layout_matches_released_versions():
    """Otherwise an upgrade would reject the files and start with empty ones."""
    table = (100_000, 131_072, 1_024, 906, 4_096, 69_632, 603_392, 79_104, 610_304, 600)
    assert layout.compute_table_layout(100_000, 600) == ((*table, *(0,) * 6), 59_985_920)
    assert rate_limit_layout.compute_rate_limit_file_layout(1_000, RateLimitIntervals()) == (
        1_000,
        2_048,
        20_544,
        896,
        916_544,
    )


def test_pipes_survive_reopening_the_file(tmp_path):
    path, timing = (str(tmp_path / "limits.table"), RateLimitIntervals(2_000, 1_000, 100, False, 90_000))
    pipes = RateLimitTable.create(path, 8, timing, seed=7)
    pipes.check_request(b"p", 1, ALGORITHM_SLOT_BASED_TAILDROP, START)
    pipes.arena.close()
    again = RateLimitTable.from_shared_memory(Arena.open_exclusive(path))
    assert again.timing_settings == timing
    assert again.check_request(b"p", 1, ALGORITHM_SLOT_BASED_TAILDROP, START) == REQUEST_REJECTED


def test_per_second_allowance_returns_gradually_within_a_slot():
    pipes = make()
    passed = [
        sum(pipes.check_request(b"p", 5, ALGORITHM_SLIDING_WINDOW_1S, START + ms) == REQUEST_ADMITTED for _ in range(9))
        for ms in (0, 999, 1_000, 1_050, 1_099)
    ]
    assert passed == [5, 0, 0, 2, 2]
    uneven = make(timing=RateLimitIntervals(window_size_ms=3_000, time_slot_length_ms=150))
    assert sum(uneven.check_request(b"p", 9, ALGORITHM_SLIDING_WINDOW_1S, 3_000 + ms) for ms in [0] * 9 + [999]) == 9


def test_redeclared_pipe_uses_the_latest_parameters():
    pipes = make()
    for limit, algorithm in ((5, ALGORITHM_SLOT_BASED_TAILDROP), (7, ALGORITHM_RED)):
        assert rate_limit_admin.create_configured_rate_limiter(pipes, b"p", limit, algorithm, START)
        assert rate_limit_admin.list_pipes(pipes, START) == [(b"p", algorithm, limit, 0, 0, True)]
        assert rate_limit_admin.list_pipes(pipes, START, ALGORITHM_TAILDROP) == []


def test_dump_lists_the_window_slot_by_slot():
    pipes = make()
    for ago, count in ((2_900, 5), (1_000, 1), (900, 2), (100, 3), (0, 4)):
        for _ in range(count):
            assert pipes.check_request(b"p", 99, ALGORITHM_SLOT_BASED_TAILDROP, START - ago) == REQUEST_ADMITTED
    dump = rate_limit_admin.dump_rate_limiter(pipes, b"p", START)
    assert dump is not None
    assert dump.request_counts_by_time_slot == [2, *[0] * 7, 3, 4]


def test_invalid_table_parameters_are_rejected():
    with pytest.raises(ShmError):
        make(capacity=0)
    for slots in (1, bounds.MAX_RATE_LIMIT_WINDOW_SLOTS):
        make(timing=RateLimitIntervals(window_size_ms=slots, time_slot_length_ms=1))
    for timing in (
        RateLimitIntervals(1, 0, 1),
        RateLimitIntervals(1, bounds.MAX_RATE_LIMIT_WINDOW_SLOTS + 1, 1),
        RateLimitIntervals(0),
    ):
        with pytest.raises(ShmError):
            make(timing=timing)


def test_reset_clears_the_count_of_a_pipe():
    pipes = make()
    for name, algorithm in ((b"p", ALGORITHM_SLOT_BASED_TAILDROP), (b"q", ALGORITHM_TAILDROP), (b"r", ALGORITHM_RED)):
        assert pipes.check_request(name, 1, algorithm, START) == REQUEST_ADMITTED
        assert pipes.check_request(name, 1, algorithm, START) == REQUEST_REJECTED
        assert rate_limit_admin.reset_rate_limiter(pipes, name)
        assert pipes.check_request(name, 1, algorithm, START) == REQUEST_ADMITTED
    assert not rate_limit_admin.reset_rate_limiter(pipes, b"unknown")


def test_gains_keep_their_sign_and_fraction():
    pipes = make()
    rate_limit_admin.set_pid_controller_gains(pipes, PidGains(-25.5, 0.000001, 4.1))
    assert rate_limit_admin.get_pid_controller_gains(pipes) == PidGains(-25.5, 0.000001, 4.1)


def test_algorithms_are_looked_up_by_name():
    assert rate_limit_algorithm_id("history") == rate_limit_algorithm_id("SBT") == ALGORITHM_SLOT_BASED_TAILDROP
    with pytest.raises(ValueError, match="unknown algorithm LEAKY"):
        rate_limit_algorithm_id("LEAKY")


# -- other nodes ----------------------------------------------------------------------------------


def accept(pipes: RateLimitTable, node: int, count: int, now: int, incarnation: int = 1) -> bool:
    pipes.find_or_create_limiter(b"p", 10, ALGORITHM_SLOT_BASED_TAILDROP, now)
    return rate_limit_admin.store_peer_request_count(pipes, b"p", node, incarnation, count, now)


@pytest.mark.parametrize("algorithm", [ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_TAILDROP, ALGORITHM_RED])
def test_peer_counts_count_against_the_limit(algorithm):
    pipes = make()
    assert accept(pipes, 2, 4, START)
    assert accept(pipes, 3, 1, START)
    assert sum(pipes.check_request(b"p", 10, algorithm, START) for _ in range(20)) == 5
    assert accept(pipes, 2, 5, START)  # counts are absolute, so this replaces the 4
    assert pipes.check_request(b"p", 10, algorithm, START) == REQUEST_REJECTED
    dump = rate_limit_admin.dump_rate_limiter(pipes, b"p", START)
    assert dump is not None
    assert (dump.snapshot.admitted_count, dump.counts_by_peer) == (5, {2: 5, 3: 1})
    assert dump.request_counts_by_time_slot == ([*[0] * 9, 5] if algorithm == ALGORITHM_SLOT_BASED_TAILDROP else [])
    # above the total limit, and with a later timestamp
    assert accept(pipes, 2, 1 << 16, START + 300)
    assert pipes.check_request(b"p", 60_000, algorithm, START) == REQUEST_REJECTED


def test_a_silent_node_is_forgotten_after_ten_seconds():
    pipes = make()
    accept(pipes, 2, 10, START)
    assert pipes.check_request(b"p", 10, ALGORITHM_SLOT_BASED_TAILDROP, START + 10_000) == REQUEST_REJECTED
    assert pipes.check_request(b"p", 10, ALGORITHM_SLOT_BASED_TAILDROP, START + 10_100) == REQUEST_ADMITTED
    dump = rate_limit_admin.dump_rate_limiter(pipes, b"p", START + 10_100)
    assert dump is not None
    assert dump.counts_by_peer == {}


def test_counts_from_before_a_peer_restart_are_ignored():
    pipes = make()
    assert accept(pipes, 2, 9, START, incarnation=5)
    assert accept(pipes, 2, 1, START, incarnation=6)
    assert not accept(pipes, 2, 9, START, incarnation=5)
    assert sum(pipes.check_request(b"p", 10, ALGORITHM_SLOT_BASED_TAILDROP, START) for _ in range(20)) == 9


def test_pipe_used_only_by_peers_does_not_expire():
    pipes = make()
    accept(pipes, 2, 5, START)
    for minutes in range(30, 150, 30):
        now = START + minutes * 60_000
        assert pipes.remove_idle_pipes(now) == 0
        assert rate_limit_admin.store_peer_request_count(pipes, b"p", 2, 1, 5, now)
    for minutes in (150, 180):
        assert rate_limit_admin.store_peer_request_count(pipes, b"p", 2, 1, 0, START + minutes * 60_000)
    assert pipes.remove_idle_pipes(START + 181 * 60_000) == 1


def test_ninth_peer_is_rejected_until_another_times_out():
    pipes = make()
    for node in range(2, 10):
        assert accept(pipes, node, 1, START + node * 100, incarnation=5)
    assert not accept(pipes, 99, 1, START + 1_000)
    assert accept(pipes, 99, 1 << 32, START + 10_400)  # node 2 has been silent for too long
    dump = rate_limit_admin.dump_rate_limiter(pipes, b"p", START + 10_400)
    assert dump is not None
    assert dump.counts_by_peer == dict.fromkeys(range(4, 10), 1) | {99: 0xFFFF_FFFF}


def test_own_counts_are_absolute_and_exclude_peers():
    pipes = make()
    accept(pipes, 2, 4, START)
    for _ in range(3):
        pipes.check_request(b"p", 10, ALGORITHM_SLOT_BASED_TAILDROP, START)
        pipes.check_request(b"t", 10, ALGORITHM_TAILDROP, START)
    assert sorted(rate_limit_admin.local_request_counts_by_limiter(pipes, START)) == [(b"p", 3), (b"t", 3)]
    assert rate_limit_admin.local_request_counts_by_limiter(pipes, START + 2_500) == []
    pipes = make(timing=TIMING._replace(window_size_ms=9_000))
    pipes.check_request(b"p", 10, ALGORITHM_SLOT_BASED_TAILDROP, START)
    assert rate_limit_admin.local_request_counts_by_limiter(pipes, START + 8_900) == [(b"p", 1)], (
        "the count is kept for the longer window"
    )


def test_idle_pipe_is_not_listed_as_busy():
    pipes = make()
    rate_limit_admin.create_configured_rate_limiter(pipes, b"quiet", 5, ALGORITHM_SLOT_BASED_TAILDROP, 0)
    pipes.check_request(b"busy", 5, ALGORITHM_SLOT_BASED_TAILDROP, START)
    assert pipes.active_limiter_offsets(START) == [pipes.find_limiter_offset(b"busy")]
    assert pipes.active_limiter_offsets(START + 60_000) == []


def test_long_name_is_shortened_identically_on_every_node():
    one, other = (RateLimitTable.create(None, 8, TIMING, seed=seed) for seed in (1, 2))
    name = b"caller:" + b"x" * 200
    for pipes in (one, other):
        pipes.check_request(name, 5, ALGORITHM_SLOT_BASED_TAILDROP, START)
    assert rate_limit_admin.local_request_counts_by_limiter(
        one, START
    ) == rate_limit_admin.local_request_counts_by_limiter(other, START)
    [(reported_name, _)] = rate_limit_admin.local_request_counts_by_limiter(one, START)
    assert reported_name == name[:47] + b"~7a5f6d06de678ce3", "released versions shorten it the same way"
    assert rate_limit_admin.store_peer_request_count(other, reported_name, 2, 1, 4, START)
    assert other.check_request(name, 5, ALGORITHM_SLOT_BASED_TAILDROP, START) == REQUEST_REJECTED


def test_peer_count_does_not_create_a_pipe():
    pipes = make()
    assert not rate_limit_admin.store_peer_request_count(pipes, b"theirs", 2, 1, 1, START)
    assert pipes.limiter_count == 0
