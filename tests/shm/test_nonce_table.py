"""The nonce table: replay detection, eviction, and crashes between any two stores."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from proxy.errors import LockTimeout, ShmError
from proxy.shm.nonce_table import (
    NONCE_ACCEPTED,
    NONCE_ACCEPTED_WITH_EVICTION,
    NONCE_REPLAYED,
    NONCE_TOO_OLD,
    RETRANSMISSION_WINDOW_S,
    SLOTS_PER_BUCKET,
    NonceTable,
)
from tests.support.shm.processes import crash_points

NOW = 1_700_000_000
NOW_MS = NOW * 1000
LIFETIME_MS = 300_000


def new_table(nonces: int = 100) -> NonceTable:
    return NonceTable.create(None, nonces, LIFETIME_MS, NOW_MS - 1)


def test_retransmission_is_accepted_for_a_limited_time():
    table = new_table()
    assert table.check_and_record_nonce_count(7, NOW_MS, 1, 11, NOW) == NONCE_ACCEPTED
    assert RETRANSMISSION_WINDOW_S == 32, "a phone retransmits for 64*T1"
    assert table.check_and_record_nonce_count(7, NOW_MS, 1, 11, NOW + RETRANSMISSION_WINDOW_S) == NONCE_ACCEPTED
    assert table.check_and_record_nonce_count(7, NOW_MS, 1, 11, NOW + RETRANSMISSION_WINDOW_S + 1) == NONCE_REPLAYED
    for _ in range(2):
        assert table.check_and_record_nonce_count(7, NOW_MS, 2, 12, NOW + RETRANSMISSION_WINDOW_S + 1) == NONCE_ACCEPTED


def test_every_slot_of_a_set_detects_replays():
    table = new_table(1)
    for twin, verdict in ((1, NONCE_ACCEPTED), (2, NONCE_REPLAYED)):
        results = [
            table.check_and_record_nonce_count(number + 1, NOW_MS, 1, twin, NOW) for number in range(SLOTS_PER_BUCKET)
        ]
        assert results == [verdict] * SLOTS_PER_BUCKET


def test_out_of_order_nonce_counts_are_accepted_within_the_window():
    table = new_table()
    assert table.check_and_record_nonce_count(7, NOW_MS, 100, 1, NOW) == NONCE_ACCEPTED
    assert table.check_and_record_nonce_count(7, NOW_MS, 36, 1, NOW) == NONCE_ACCEPTED  # 64 behind
    assert table.check_and_record_nonce_count(7, NOW_MS, 36, 1, NOW) == NONCE_REPLAYED
    assert table.check_and_record_nonce_count(7, NOW_MS, 35, 1, NOW) == NONCE_REPLAYED
    assert table.check_and_record_nonce_count(7, NOW_MS, 0xFFFFFFFF, 1, NOW) == NONCE_ACCEPTED
    assert table.check_and_record_nonce_count(7, NOW_MS, 100, 1, NOW) == NONCE_REPLAYED


@given(st.lists(st.integers(1, 200), max_size=60))
@example([1, 2, 65, 1, 2])
@example([1, 65, 1])
def test_replay_detection_matches_a_set_model(counts):
    table = new_table()
    seen: set[int] = set()
    for twin, nc in enumerate(counts, 1):
        is_replay = nc in seen or nc < max(seen, default=0) - 64
        assert table.check_and_record_nonce_count(7, NOW_MS, nc, twin, NOW) == (
            NONCE_REPLAYED if is_replay else NONCE_ACCEPTED
        )
        seen.add(nc)


def test_oldest_nonce_is_evicted_and_cannot_be_reused():
    table = new_table(1)
    assert (table.capacity, table.occupied_slot_count) == (SLOTS_PER_BUCKET, 0)
    assert new_table(SLOTS_PER_BUCKET + 1).capacity == 2 * SLOTS_PER_BUCKET
    for number in (9, 8, 1, 7, 0, 6, 2, 5, 3, 4):
        assert table.check_and_record_nonce_count(number + 1, NOW_MS + number, 1, 1, NOW) == NONCE_ACCEPTED
    assert table.check_and_record_nonce_count(98, NOW_MS, 1, 1, NOW) == NONCE_TOO_OLD, "no stored nonce is older"
    assert (table.occupied_slot_count, table.evicted_nonce_count) == (SLOTS_PER_BUCKET, 0)
    assert table.check_and_record_nonce_count(99, NOW_MS + 50, 1, 1, NOW) == NONCE_ACCEPTED_WITH_EVICTION
    assert table.evicted_nonce_count == 1
    assert table.check_and_record_nonce_count(1, NOW_MS, 1, 2, NOW) == NONCE_TOO_OLD  # it could be a replay
    assert table.check_and_record_nonce_count(1, NOW_MS, 2, 2, NOW) == NONCE_TOO_OLD
    assert table.check_and_record_nonce_count(2, NOW_MS + 1, 1, 2, NOW) == NONCE_REPLAYED  # still known
    assert table.check_and_record_nonce_count(98, NOW_MS, 1, 2, NOW) == NONCE_TOO_OLD  # as old as the evicted nonce
    table = new_table(2 * SLOTS_PER_BUCKET)
    for number in range(1, 2 * SLOTS_PER_BUCKET + 6):
        table.check_and_record_nonce_count(number, NOW_MS + number, 1, 1, NOW)
    assert (table.occupied_slot_count, table.evicted_nonce_count) == (2 * SLOTS_PER_BUCKET, 5), "totals over all sets"
    assert table.check_and_record_nonce_count(1, NOW_MS + 99, 1, 1, NOW) == NONCE_ACCEPTED_WITH_EVICTION
    assert table.check_and_record_nonce_count(3, NOW_MS + 99, 1, 1, NOW) == NONCE_ACCEPTED_WITH_EVICTION
    assert table.get_used_nonce_counts(1) is not None, "eviction is by age, not by number"


def test_replacing_an_expired_nonce_is_not_an_eviction():
    table = new_table(1)
    for number in range(SLOTS_PER_BUCKET):
        for nc in (1, 2, 3):
            table.check_and_record_nonce_count(number + 1, NOW_MS, nc, nc, NOW)
    later = NOW + LIFETIME_MS // 1000
    for nc in (3, 2, 1):  # the counts of the slot's previous nonce must not carry over
        assert table.check_and_record_nonce_count(99, later * 1000, nc, nc, later) == NONCE_ACCEPTED
    assert table.evicted_nonce_count == 0


def test_nonce_older_than_the_table_counts_as_used():
    assert new_table().check_and_record_nonce_count(7, NOW_MS - 2, 1, 1, NOW) == NONCE_TOO_OLD


@pytest.mark.parametrize("back_s", [1, 30, 3_600])
def test_clock_set_back_to_before_the_table_does_not_block_authentication(back_s):
    table, now = NonceTable.create(None, 1, LIFETIME_MS, NOW_MS), NOW - back_s
    other = NonceTable.from_shared_memory(table.arena)
    assert table.check_and_record_nonce_count(1, now * 1000, 1, 1, now) == NONCE_ACCEPTED
    assert table.check_and_record_nonce_count(1, now * 1000, 1, 2, now) == NONCE_REPLAYED
    assert other.check_and_record_nonce_count(2, now * 1000, 1, 1, now + 1) == NONCE_ACCEPTED
    assert other.check_and_record_nonce_count(3, (now - 5) * 1000, 1, 1, now + 1) == NONCE_TOO_OLD


@pytest.mark.parametrize("used", [SLOTS_PER_BUCKET, SLOTS_PER_BUCKET + 1])
@pytest.mark.parametrize(("back_s", "verdict"), [(12, NONCE_TOO_OLD), (14, NONCE_ACCEPTED)])
def test_clock_set_back_blocks_a_full_set_for_at_most_twelve_seconds(used, back_s, verdict):
    table, now = NonceTable.create(None, 1, LIFETIME_MS, 0), NOW - back_s
    other = NonceTable.from_shared_memory(table.arena)
    for number in range(used):
        table.check_and_record_nonce_count(number + 100, NOW_MS - used + number, 1, 1, NOW)
    for twin, expected in ((1, verdict), (2, verdict or NONCE_REPLAYED)):
        assert {
            table.check_and_record_nonce_count(index + 1, now * 1000, 1, twin, now) for index in range(SLOTS_PER_BUCKET)
        } == {expected}
    assert (other.check_and_record_nonce_count(77, NOW_MS - 999, 1, 1, NOW) == NONCE_TOO_OLD) == (
        verdict == NONCE_TOO_OLD
    )


def test_used_nonces_survive_a_restart(tmp_path):
    path = str(tmp_path / "nonces.table")
    table = NonceTable.create(path, 100, LIFETIME_MS, NOW_MS)
    assert table.check_and_record_nonce_count(7, NOW_MS, 3, 1, NOW) == NONCE_ACCEPTED
    table.close()
    again = NonceTable.open_and_recover(path)
    assert (again.lifetime_ms, again.table_created_at_ms) == (LIFETIME_MS, NOW_MS)
    assert again.check_and_record_nonce_count(7, NOW_MS, 3, 2, NOW) == NONCE_REPLAYED
    uses = again.get_used_nonce_counts(7)
    assert uses is not None
    assert (uses.serial, uses.issued_ms, uses.highest_nonce_count, uses.used_nc_bitmap) == (7, NOW_MS, 3, 0)
    assert [again.get_used_nonce_counts(8), again.get_used_nonce_counts(8), again.get_used_nonce_counts(7)] == [
        None,
        None,
        uses,
    ]
    again.close()
    Path(path).write_bytes(Path(path).read_bytes()[:-512])
    with pytest.raises(ShmError, match="bytes instead"):
        NonceTable.open_and_recover(path)


def test_held_lock_times_out():
    table = new_table(1)
    table.arena.lock(4096)
    try:
        with pytest.raises(LockTimeout):
            table.check_and_record_nonce_count(7, NOW_MS, 1, 1, NOW)
    finally:
        table.arena.unlock(4096)


# Each case: the nonce counts used before the crash, and the count in use during the crash.
CRASH_CASES: dict[str, tuple[list[int], int]] = {
    "first use": ([], 1),
    "next": ([1], 2),
    "far ahead": ([1, 2, 3], 500),
    "just a window ahead": ([1, 2, 3], 67),
    "late": ([1, 2, 9], 5),
}


@pytest.mark.parametrize("case", CRASH_CASES)
@pytest.mark.parametrize("crowded", [False, True])
def test_crash_never_allows_a_replay(case, crowded):
    before, last = CRASH_CASES[case]
    for kill in crash_points(3):
        table = new_table(1)
        for other in range(SLOTS_PER_BUCKET if crowded else 0):
            for nc in (1, 2, 3):
                table.check_and_record_nonce_count(other + 100, NOW_MS + other, nc, 1, NOW)
        for nc in before:
            assert table.check_and_record_nonce_count(7, NOW_MS + 900, nc, nc, NOW) in (
                NONCE_ACCEPTED,
                NONCE_ACCEPTED_WITH_EVICTION,
            )
        died = kill(table.check_and_record_nonce_count, 7, NOW_MS + 900, last, 77, NOW)
        for nc in before:
            assert table.check_and_record_nonce_count(7, NOW_MS + 900, nc, 1000 + nc, NOW) != NONCE_ACCEPTED
        if crowded:  # an evicted nonce is not accepted again
            for nc in (1, 2, 3):
                assert table.check_and_record_nonce_count(100, NOW_MS, nc, 2, NOW) in (NONCE_REPLAYED, NONCE_TOO_OLD)
        once_more = table.check_and_record_nonce_count(7, NOW_MS + 900, last, 78, NOW)
        again = table.check_and_record_nonce_count(7, NOW_MS + 900, last, 79, NOW)
        assert once_more in (
            (NONCE_ACCEPTED, NONCE_ACCEPTED_WITH_EVICTION, NONCE_REPLAYED) if died else (NONCE_REPLAYED,)
        )
        assert again == NONCE_REPLAYED
