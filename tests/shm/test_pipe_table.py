"""The rate-limit pipe table over time: name churn, clock wraparound, lock holder crashes."""

from __future__ import annotations

import pytest

from proxy.limits.algorithms import ALGORITHM_SLIDING_WINDOW_1S, ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_TAILDROP
from proxy.shm import rate_limit_admin, rate_limit_layout
from proxy.shm.rate_limit_layout import RateLimitIntervals
from proxy.shm.rate_limit_table import PIPE_TABLE_FULL, REQUEST_ADMITTED, REQUEST_REJECTED, RateLimitTable
from tests.support.shm.processes import end, spawn_stopped

TIMING = RateLimitIntervals(
    counting_interval_ms=1_000, window_size_ms=1_000, time_slot_length_ms=100, is_limit_per_interval_not_second=True
)
START = 1_000_000


def make(capacity: int = 8, timing: RateLimitIntervals = TIMING) -> RateLimitTable:
    return RateLimitTable.create(None, capacity, timing, seed=7)


def unused_tags(pipes: RateLimitTable) -> int:
    """Count the unused tags; a lookup of an unknown name ends at the first one."""
    return sum(
        pipes.arena.u64(rate_limit_layout.HASH_INDEX_OFFSET + 8 * tag) == 0
        for tag in range(pipes.hash_index_slot_count)
    )


def test_lookups_stay_short_under_name_churn():
    """Otherwise each new name would be compared with the whole table, under its lock."""
    pipes = make(32)
    for number in range(900):
        now = START + 100 * number  # a pipe can be evicted once 30 more have been created
        assert pipes.check_request(b"%d" % number, 1, ALGORITHM_SLOT_BASED_TAILDROP, now) == REQUEST_ADMITTED
        assert all(pipes.find_limiter_offset(b"%d" % index) for index in range(max(number - 31, 0), number))
    assert unused_tags(pipes) > pipes.hash_index_slot_count // 8
    assert pipes.remove_idle_pipes(now + 4_000_000) == 32
    assert unused_tags(pipes) == pipes.hash_index_slot_count


def test_table_with_all_tags_used_by_an_earlier_version_recovers():
    pipes = make()
    for tag in range(pipes.hash_index_slot_count):
        pipes.arena.put_u64(rate_limit_layout.HASH_INDEX_OFFSET + 8 * tag, rate_limit_layout.DELETED_HASH_SLOT_MARKER)
    for number in range(8):
        pipes.check_request(b"%d" % number, 1, ALGORITHM_SLOT_BASED_TAILDROP, START + 4_000_000 * (number > 0))
    assert pipes.remove_idle_pipes(START + 4_000_000) == 1
    assert {
        pipes.check_request(b"%d" % n, 1, ALGORITHM_SLOT_BASED_TAILDROP, START + 4_000_000) for n in range(1, 8)
    } == {REQUEST_REJECTED}
    assert unused_tags(pipes) >= 8


@pytest.mark.parametrize("slot_period", [200, 400, 1_000, 15_000])
def test_per_second_limit_is_independent_of_the_slot_period(slot_period):
    """A one-hour window needs 15 s slots, which must not affect a gateway's CPS limit."""
    pipes = make(timing=RateLimitIntervals(window_size_ms=200 * slot_period, time_slot_length_ms=slot_period))
    passed = [
        sum(
            pipes.check_request(b"p", 4, ALGORITHM_SLIDING_WINDOW_1S, 3_000_000 + ms) == REQUEST_ADMITTED
            for _ in range(9)
        )
        for ms in (0, 999, 1_100, 1_200, 2_099, 2_400)
    ]
    assert passed == [4, 0, 2, 2, 0, 4]


@pytest.mark.parametrize("algorithm", [ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_SLIDING_WINDOW_1S])
def test_limit_applies_after_slot_numbers_wrap_around(algorithm):
    """With 10 ms slots, this happens after 497 days of uptime."""
    pipes, wrap_ms = make(timing=TIMING._replace(time_slot_length_ms=10)), 10 << 32
    passed = [
        sum(pipes.check_request(b"p", 2, algorithm, wrap_ms + ms) for _ in range(3))
        for ms in (100, 600, 1_200, 2_100, 2_300)
    ]
    assert passed == [2, 0, 2, 0, 2]


def test_a_pipe_counts_beyond_sixteen_bits():
    pipes = make()
    entry = pipes.find_or_create_limiter(b"p", 1, ALGORITHM_TAILDROP, START)
    pipes.arena.put_u64(entry + rate_limit_layout.ADMITTED_REQUEST_COUNTS_OFFSET, START // 1_000 << 32 | 69_999)
    assert [pipes.check_request(b"p", 70_000, ALGORITHM_TAILDROP, START) for _ in range(2)] == [
        REQUEST_ADMITTED,
        REQUEST_REJECTED,
    ]


@pytest.mark.parametrize("algorithm", [ALGORITHM_SLOT_BASED_TAILDROP, ALGORITHM_SLIDING_WINDOW_1S, ALGORITHM_TAILDROP])
@pytest.mark.parametrize("last_ms", [1_499, 2_400])
def test_pipe_is_kept_and_replicated_while_its_count_is_nonzero(algorithm, last_ms):
    """This holds however short expire_time is."""
    pipes = make(1, TIMING._replace(idle_expiry_ms=1))
    for ms in (500, *[last_ms] * 20):
        assert pipes.check_request(b"p", 99, algorithm, START + ms) == REQUEST_ADMITTED
    entry, now = pipes.find_limiter_offset(b"p"), START + last_ms
    while count := pipes.recently_admitted_count(entry, algorithm, now):
        assert (pipes.remove_idle_pipes(now), rate_limit_admin.local_request_counts_by_limiter(pipes, now)) == (
            0,
            [(b"p", count)],
        )
        now += 50
    assert now > START + last_ms + 800


def test_pipe_is_created_with_its_parameters_in_any_free_slot():
    pipes, later = make(4), START + 4_000_000
    for name, now in ((b"a", later), (b"b", later), (b"c", later), (b"old", START)):
        assert pipes.find_or_create_limiter(name, 5, ALGORITHM_SLIDING_WINDOW_1S, now)
    assert pipes.remove_idle_pipes(later) == 1
    assert pipes.find_or_create_limiter(b"new", 7, ALGORITHM_SLOT_BASED_TAILDROP, later)
    assert rate_limit_admin.list_pipes(pipes, later)[2:] == [
        (b"c", ALGORITHM_SLIDING_WINDOW_1S, 5, 0, 0, False),
        (b"new", ALGORITHM_SLOT_BASED_TAILDROP, 7, 0, 0, False),
    ]


def test_stopped_lock_holder_blocks_only_new_pipes_and_crash_is_repaired():
    pipes, names = make(4), (b"%d" % number for number in range(999))
    last_tag = rate_limit_layout.HASH_INDEX_OFFSET + 8 * (pipes.hash_index_slot_count - 1)
    while not pipes.arena.u64(last_tag):  # until the last tag is in use too
        pipes, used = make(4), [next(names) for _ in range(4)]
        for name in used:
            pipes.find_or_create_limiter(name, 1, ALGORITHM_SLOT_BASED_TAILDROP, START)
    later = START + 4_000_000
    pid = spawn_stopped(lambda: pipes.arena.lock(rate_limit_layout.LOCK_OFFSET))
    try:
        results = [pipes.check_request(name, 1, ALGORITHM_SLOT_BASED_TAILDROP, later) for name in (used[0], b"new")]
        assert (results, pipes.remove_idle_pipes(later)) == ([REQUEST_ADMITTED, PIPE_TABLE_FULL], 0)
    finally:
        end(pid)
    assert (pipes.remove_idle_pipes(START), pipes.limiter_count) == (0, 4)
    assert (pipes.remove_idle_pipes(later), pipes.limiter_count) == (3, 1)


def test_entry_without_a_tag_is_freed_by_repair():
    pipes = make(1)
    pipes.find_or_create_limiter(b"p", 1, ALGORITHM_SLOT_BASED_TAILDROP, START)
    for at in range(rate_limit_layout.HASH_INDEX_OFFSET, pipes.entries_offset, 8):
        if pipes.arena.u64(at):
            pipes.arena.put_u32(at, 999_999)  # no such entry
    end(spawn_stopped(lambda: pipes.arena.lock(rate_limit_layout.LOCK_OFFSET)))
    assert [pipes.check_request(b"p", 1, ALGORITHM_SLOT_BASED_TAILDROP, START) for _ in range(2)] == [
        REQUEST_ADMITTED,
        REQUEST_REJECTED,
    ]
