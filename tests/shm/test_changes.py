from __future__ import annotations

import os
import signal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy.errors import ShmError
from proxy.shm.change_reader import STALLED_WRITER_TIMEOUT_MS, TableChange, TableChangeLogReader, make_change_log_entry
from proxy.shm.changes import ENTRY_OVERWRITTEN, MAX_KEY_BYTES, ChangeLogRingBuffer
from proxy.shm.repair import reclaim_leaked_slots
from tests.support.shm.processes import child_processes, crash_points, killed_at, run, spawn

TABLE = 1


def read_all(reader: TableChangeLogReader, now_ms: int = 0) -> list[TableChange]:
    return reader.read_next_changes(1_000_000, now_ms)


@pytest.fixture
def ring() -> ChangeLogRingBuffer:
    return ChangeLogRingBuffer.create(slot_count=64)


def test_reader_skips_its_own_change_only_if_it_is_next():
    ring = ChangeLogRingBuffer.create()
    reader = TableChangeLogReader(ring)
    for size, units in ((1, 1), (48, 1), (49, 2), (104, 2), (105, 3), (MAX_KEY_BYTES, 18)):
        key, other, ends = b"k" * size, TableChangeLogReader(ring), ring.head_position + units
        assert reader.skip_own_change(key, ring.append_change(1, key))
        assert [change.key for change in other.read_next_changes(9, 0)] == [key]
        assert other.position == ends
        assert reader.position == ring.last_appended_position == ends
    ends = ring.mark_lock_stripe_dirty(1, 1_023)
    assert [change.lock_stripe_index for change in reader.read_next_changes(9, 0)] == [1_023]
    assert reader.position == ends
    ring.append_change(1, b"another's")
    ends = ring.append_change(1, b"k")
    assert not reader.skip_own_change(b"k", ends)
    assert [change.key for change in reader.read_next_changes(10, 0)] == [b"another's", b"k"]


def test_each_commit_is_logged_with_its_ring_position(make_table, ring):
    table, reader = make_table(), TableChangeLogReader(ring)
    table.commit(b"before", 0, b"x", 0, 1)
    table.enable_change_log(ring, TABLE)
    table.commit(b"alice", 0, b"new", 0, 1)
    inserted_at = table.ring_position_of_last_write
    assert not table.commit(b"alice", 0, b"y", 0, 1), "a failed commit changes nothing"
    assert table.commit(b"nobody", 0, None, 0, 0), "deleting a missing key changes nothing"
    table.commit(b"alice", table.read_with_cas_token(b"alice")[1], b"newer", 0, 1)
    table.commit(b"alice", table.read_with_cas_token(b"alice")[1], None, 0, 0)
    assert read_all(reader) == [make_change_log_entry(TABLE, b"alice")] * 3
    assert (
        ring.ring_slot_count < inserted_at < table.ring_position_of_last_write == reader.position == ring.head_position
    )


@given(st.lists(st.binary(max_size=MAX_KEY_BYTES), max_size=30))
@settings(deadline=None)
def test_keys_of_every_length_round_trip(keys):
    ring = ChangeLogRingBuffer.create(slot_count=1024)
    reader = TableChangeLogReader(ring)
    for key in keys:
        ring.append_change(TABLE, key)
    assert [change.key for change in read_all(reader)] == keys
    assert not reader.has_missed_changes


def test_reader_follows_the_ring_across_many_wraps(ring):
    reader = TableChangeLogReader(ring)
    for number in range(1_000):
        key = b"%d" % number * (1 + number % 40)
        ring.append_change(TABLE, key)
        assert read_all(reader) == [make_change_log_entry(TABLE, key)]


def test_read_limit_leaves_remaining_changes_for_the_next_read(ring):
    reader = TableChangeLogReader(ring)
    for number in range(10):
        ring.append_change(TABLE, b"%d" % number)
    assert len(reader.read_next_changes(3, 0)) == 3
    assert [change.key for change in read_all(reader)] == [b"%d" % n for n in range(3, 10)]


def test_overrun_reader_is_flagged_and_can_resume(ring):
    reader = TableChangeLogReader(ring)
    for number in range(65):
        ring.append_change(TABLE, b"%d" % number)
    assert read_all(reader) == []
    assert reader.has_missed_changes
    reader.skip_to_ring_head()
    ring.append_change(TABLE, b"next")
    assert read_all(reader) == [make_change_log_entry(TABLE, b"next")]


def test_oversized_key_forces_readers_to_resynchronize(ring):
    reader = TableChangeLogReader(ring)
    assert ring.append_change(TABLE, bytes(MAX_KEY_BYTES + 1)) == ring.head_position
    read_all(reader)
    assert reader.has_missed_changes
    reader.skip_to_ring_head()
    assert not reader.has_missed_changes
    later = TableChangeLogReader(ring)
    ring.append_change(TABLE, b"alice")
    assert read_all(reader) == read_all(later) == [make_change_log_entry(TABLE, b"alice")]


def test_corrupt_entry_is_reported_as_overrun(ring):
    reader = TableChangeLogReader(ring)
    ring.append_change(TABLE, b"alice@example.com")
    at = 8192 + (reader.position % 64) * 64
    ring.arena.put(at + 20, b"\xff")
    assert read_all(reader) == []
    assert reader.has_missed_changes


def test_an_unpublished_claim_is_waited_for_then_skipped(ring):
    reader = TableChangeLogReader(ring)
    for now in (0, 1_000, 2_000):  # each claim has its own timeout
        assert killed_at(2, lambda: ring.append_change(TABLE, b"dying"))
        ring.append_change(TABLE, b"after")
        assert read_all(reader, now) == read_all(reader, now + STALLED_WRITER_TIMEOUT_MS - 1) == []
        if now == 1_000:
            reader.skip_to_ring_head()
        else:
            assert read_all(reader, now + STALLED_WRITER_TIMEOUT_MS) == [make_change_log_entry(TABLE, b"after")]
    assert not reader.has_missed_changes


def test_only_unpublished_claims_can_be_skipped(ring):
    first = ring.arena.fetch_add_u64(4096, 1)  # simulate a writer that stopped after its claim
    second = ring.append_change(TABLE, b"k") - 1
    assert [ring.skip_incomplete_entry(position) for position in (first, first, second)] == [True, False, False]


def test_crash_at_any_store_of_a_commit_is_visible_to_readers(make_table):
    """A reader that follows the change ring knows the state left by any crash."""
    for key, before, after in (
        (b"alice", None, b"new"),
        (b"alice", b"old", b"new"),
        (b"alice", b"old", None),
        (b"long" * 60, b"old", b"new"),
    ):
        table, ring = make_table(), ChangeLogRingBuffer.create(slot_count=1024)
        table.enable_change_log(ring, TABLE)
        for kill in crash_points(10):
            table.commit(key, table.read_with_cas_token(key)[1], before, 0, 1)
            reader, last_seen = TableChangeLogReader(ring), table.read_with_cas_token(key)[0]
            kill(table.commit, key, table.read_with_cas_token(key)[1], after, 1000, 1)
            table_changes = read_all(reader)
            if table_changes:  # a notified reader must find the change in the table
                assert table.read_with_cas_token(key)[0] == after
            reclaim_leaked_slots(table, 1)
            table_changes += [*read_all(reader), *read_all(reader, STALLED_WRITER_TIMEOUT_MS)]
            table_changes += [
                change
                for now in range(2, 12)
                for change in reader.read_next_changes(9, now * STALLED_WRITER_TIMEOUT_MS)
            ]
            assert not reader.has_missed_changes
            stripe = table.hash_key(key) & table.lock_stripe_mask
            if table.read_with_cas_token(key)[0] != last_seen:
                assert any(
                    table_change.key == key or table_change.lock_stripe_index == stripe
                    for table_change in table_changes
                )
            assert {change.key for change in table_changes} <= {key, b""}
            assert reader.position == ring.head_position


def test_concurrent_writers_lose_no_changes():
    ring = ChangeLogRingBuffer.create(slot_count=65_536)
    readers = [TableChangeLogReader(ring) for _ in range(2)]

    def write(writer: int) -> None:
        for number in range(3_000):
            ring.append_change(writer, b"%d" % number * (1 + number % 15))

    pids = [spawn(lambda writer=writer: write(writer)) for writer in range(4)]
    changes_by_reader: list[list[TableChange]] = [[], []]
    while pids:
        for changes, reader in zip(changes_by_reader, readers, strict=True):
            changes += reader.read_next_changes(500, 0)
        pids = [pid for pid in pids if os.waitpid(pid, os.WNOHANG) == (0, 0)]
    for changes, reader in zip(changes_by_reader, readers, strict=True):
        changes += read_all(reader)
        assert not reader.has_missed_changes
        for writer in range(4):
            keys = [change.key for change in changes if change.table == writer]
            assert keys == [b"%d" % number * (1 + number % 15) for number in range(3_000)]


def test_stopped_writers_and_fast_wraps_never_yield_corrupt_entries(ring):
    reader = TableChangeLogReader(ring)

    def write() -> None:
        while True:
            ring.append_change(TABLE, b"x" * 90)

    with child_processes(write, write) as pids:
        for iteration in range(200):
            os.kill(pids[iteration % 2], signal.SIGSTOP)
            for _ in range(50):
                assert all(change.key == b"x" * 90 for change in reader.read_next_changes(64, iteration))
                if reader.has_missed_changes:
                    reader.skip_to_ring_head()
            os.kill(pids[iteration % 2], signal.SIGCONT)


def test_ring_tracks_which_readers_are_sleeping(ring):
    reader = TableChangeLogReader(ring)
    assert not ring.is_reader_sleeping(0)
    assert ring.request_reader_wakeup(0, reader.position)
    assert ring.is_reader_sleeping(0)
    assert not ring.is_reader_sleeping(1)
    ring.cancel_reader_wakeup(0)
    assert run(lambda: ring.append_change(TABLE, b"k")) == 0
    assert not ring.request_reader_wakeup(0, reader.position)
    assert not ring.is_reader_sleeping(0)
    ring.set_processed_position(0, 77)
    assert (ring.position_processed_by_reader(0), ring.position_processed_by_reader(1), ring.is_reader_sleeping(1)) == (
        77,
        0,
        False,
    )


def test_invalid_ring_size_reader_and_position_are_rejected(ring):
    for units in (100, 32):
        with pytest.raises(ShmError, match="power of two"):
            ChangeLogRingBuffer.create(slot_count=units)
    with pytest.raises(ShmError, match="no reader 4"):
        ring.position_processed_by_reader(4)
    first = ring.head_position
    for _ in range(65):
        ring.append_change(TABLE, b"k")
    assert ring.read_entry(first) == ENTRY_OVERWRITTEN
