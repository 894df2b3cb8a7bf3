"""Crash tests: every operation is killed before each of its shared-memory stores in turn.

The arena counts stores, so crash points need no names and none can be missed; a byte string counts
as two stores. All operations run with four arrangements of neighbours in the record's bucket, which
gives a few thousand crashes.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from proxy.errors import ShmError
from proxy.shm.batch_scan import iter_batches
from proxy.shm.compaction import compact_table
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.location_table import LocationTable
from proxy.shm.maintenance import TableMaintenance
from proxy.shm.repair import check_hash_table_consistency, check_table_file, reclaim_leaked_slots
from proxy.shm.shards import CallIdToWorkerMap
from tests.support.shm.processes import colliding_keys, crash_points, killed_at, run

pytestmark = pytest.mark.usefixtures("small_files")  # the table file is copied for each crash
Records = dict[bytes, tuple[bytes, int]]

OLD = (b"old" * 50, 2)
OPERATIONS: dict[str, tuple[tuple[bytes, int] | None, tuple[bytes, int] | None]] = {
    "insert": (None, (b"new" * 50, 3)),
    "insert into a class without pages": (None, (b"new" * 3000, 3)),
    "update": (OLD, (b"new" * 50, 2)),
    "update, other units": (OLD, (b"new" * 50, 5)),
    "update to a larger class": (OLD, (b"new" * 200, 3)),
    "update to a class without pages": (OLD, (b"new" * 3000, 3)),
    "update to a smaller class": (OLD, (b"n", 1)),
    "delete": (OLD, None),
}
NEIGHBOURS = {"alone": (0, 0), "before others": (0, 2), "after others": (2, 0), "between": (2, 2)}


def put(table: LocationTable, key: bytes, value: tuple[bytes, int] | None) -> None:
    payload, units = value or (None, 0)
    assert table.commit(key, table.read_with_cas_token(key)[1], payload, 1000, units)


def contents(table: LocationTable) -> dict[bytes, bytes]:
    rows = [row for batch in iter_batches(table.scan, 100) for row in batch]
    assert len(rows) == len(dict(rows))
    return dict(rows)


def expected_units(records: Records) -> int:
    return sum(units for _, units in records.values())


def verify_after(table: LocationTable, key: bytes, records: Records, before: object, after: object, copy: Path) -> bool:
    """Check all invariants after a crash; return True if the new state took effect."""
    payload = table.read_with_cas_token(key)[0]
    states = [None if state is None else state[0] for state in (before, after)]
    assert payload in states
    now = after if payload == states[1] and before != after else before
    whole = {name: value for name, (value, _) in records.items()}
    whole |= {} if now is None else {key: now[0]}
    assert contents(table) == whole

    # simulate all other processes being killed at the same moment
    shutil.copyfile(table.arena.path, copy)
    assert check_table_file(str(copy)).errors == []
    restarted = LocationTable.open_and_recover(str(copy))
    assert contents(restarted) == whole
    assert restarted.crash_recovery_result is not None
    assert (restarted.crash_recovery_result.dropped, check_hash_table_consistency(restarted).leaked_slots) == (0, 0)
    assert check_hash_table_consistency(restarted).ok
    restarted.close()

    report = check_hash_table_consistency(table)
    units = expected_units(records) + (0 if now is None else now[1])
    assert report.errors == []
    assert (
        (report.record_count, report.total_item_count) == (table.count, table.total_item_count) == (len(whole), units)
    )
    assert report.free_slots + report.record_count + report.leaked_slots == report.total_slots
    assert report.leaked_slots <= 2
    assert reclaim_leaked_slots(table, 1_000_000) == report.leaked_slots
    report = check_hash_table_consistency(table)
    assert (report.leaked_slots, report.errors, contents(table)) == (0, [], whole)
    return now == after


@pytest.mark.parametrize("neighbours", NEIGHBOURS)
@pytest.mark.parametrize("operation", OPERATIONS)
def test_crash_at_any_store_leaves_the_old_or_the_new_record(make_table, tmp_path, operation, neighbours):
    before, after = OPERATIONS[operation]
    behind, ahead = NEIGHBOURS[neighbours]
    table, committed = make_table(), []
    for kill in crash_points(8):
        if "without pages" in operation:
            table = make_table()
        keys = colliding_keys(table, 5)
        key, others = keys[0], keys[1:]
        for old in contents(table):
            put(table, old, None)
        records: Records = {b"elsewhere": (b"untouched", 1)}
        records |= dict.fromkeys(others[: behind + ahead], (b"neighbour", 1))
        for name in [b"elsewhere", *others[:behind]]:
            put(table, name, records[name])
        if before is not None:
            put(table, key, before)
        for name in others[behind : behind + ahead]:
            put(table, name, records[name])
        cas_token = table.read_with_cas_token(key)[1]
        payload, units = after or (None, 0)
        kill(table.commit, key, cas_token, payload, 1000, units)
        copy = tmp_path / "copy"
        committed.append(verify_after(table, key, records, before, after, copy))
        copy.unlink()
    assert committed == sorted(committed), "a commit was undone"
    assert committed[0] is False
    assert committed[-1] is True


def test_crash_during_crash_repair_is_repaired_too(make_table):
    """A dies holding stripe and list locks, B at each store of its repair and write; C recovers."""
    big, new = (b"old" * 4000, 2), b"new" * 4000  # few slots per page keep the lists short
    for first in range(2, 30, 5):
        table = make_table()
        for kill in crash_points(1):
            for name in colliding_keys(table, 4):
                put(table, name, big)
            key = colliding_keys(table, 1)[0]
            cas_token = table.read_with_cas_token(key)[1]
            if not killed_at(first, table.commit, key, cas_token, new, 1000, 2):
                assert first > 15
                return
            seen = contents(table)
            kill(put, table, key, (new, 2))
            assert contents(table) in (seen, {**seen, key: new})
            seen = contents(table)
            assert check_hash_table_consistency(table).errors == []
            reclaim_leaked_slots(table, 1_000_000)
            report = check_hash_table_consistency(table)
            assert (report.leaked_slots, report.record_count, table.count) == (0, 4, 4)
            assert contents(table) == seen


@pytest.mark.parametrize("is_slot_oversized", [False, True])
def test_crash_while_compacting_loses_neither_records_nor_space(make_table, is_slot_oversized):
    for kill in crash_points(20):
        table = make_table(1_000)
        table.slabs.preferred_free_list = 0
        keys = colliding_keys(table, 20)
        for key in keys:
            put(table, key, (key.ljust(16_000), 1))
        if is_slot_oversized:  # while no page is free
            table.arena.put_u32(table.slabs.free_page_hint_offset, table.slabs.page_count)
            for key in keys[:8]:
                put(table, key, (key.ljust(5_000), 1))
        for key in set(keys) - set(keys[:8] if is_slot_oversized else keys[::5]):
            put(table, key, None)
        before = contents(table)
        kill(compact_table, table, lambda: None)
        assert contents(table) == before
        put(table, keys[0], (before[keys[0]], 1))
        TableMaintenance(table, lambda: None).tick(0.0)
        report = check_hash_table_consistency(table)
        assert (report.errors, report.free_slots + len(before), contents(table)) == ([], report.total_slots, before)
        assert table.slabs.count_assigned_pages() <= (4 if is_slot_oversized else 2)
        table.close()
        os.unlink(table.arena.path)


def test_crash_while_attaching_leaves_an_attachable_file(make_table, tmp_path):
    table = make_table()
    for number in range(20):
        put(table, b"k%d" % number, (b"%d" % number * 40, 1))
    cas_token = table.read_with_cas_token(b"k3")[1]
    assert killed_at(12, lambda: table.commit(b"k3", cas_token, b"new" * 50, 1000, 2))
    whole = contents(table)
    table.close()
    copy = tmp_path / "copy"
    for store in range(1, 5000, 29):
        shutil.copyfile(table.arena.path, copy)
        killed = killed_at(store, lambda: LocationTable.open_and_recover(str(copy)))
        again = LocationTable.open_and_recover(str(copy))
        assert contents(again) == whole
        report = check_hash_table_consistency(again)
        assert (report.errors, report.leaked_slots) == ([], 0)
        again.close()
        if not killed:
            break
    else:
        pytest.fail("attaching never completed")


def test_crash_while_creating_leaves_a_file_that_is_rejected(tmp_path):
    refused = 0
    for store in range(1, 2000):
        path = tmp_path / f"t{store}"
        if not killed_at(store, lambda path=path: LocationTable.create(str(path), 64)):
            break
        try:
            LocationTable.open_and_recover(str(path)).close()
        except ShmError:
            refused += 1
        path.unlink()
    assert refused > 10


def test_producer_crash_leaves_a_whole_message_or_none():
    inbox = InterProcessQueue.create(size=4096)
    for kill in crash_points(10):
        assert inbox.push(1, b"before", 1, b"b" * 100)
        kill(lambda: inbox.push(2, b"dying", 2, b"d" * 900))
        assert inbox.push(3, b"after", 3, b"a" * 100)
        messages = inbox.pop_batch(10)
        dying = (2, b"dying", 2, b"d" * 900)
        assert [m for m in messages if m != dying] == [(1, b"before", 1, b"b" * 100), (3, b"after", 3, b"a" * 100)]
        assert messages.count(dying) <= 1
    assert inbox.is_empty


def test_consumer_crash_leaves_remaining_messages_to_its_successor():
    inbox = InterProcessQueue.create(size=4096)
    for kill in crash_points(1):
        for number in range(4):
            assert inbox.push(number, b"a", number, b"x" * 50)
        kill(lambda: (inbox.pop_batch(2), inbox.request_wakeup()))
        left = [message[0] for message in inbox.pop_batch(10)]
        assert left in ([0, 1, 2, 3], [1, 2, 3], [2, 3])


def test_crash_while_claiming_a_gateway_row_blocks_no_other_gateway():
    for kill in crash_points(5):
        table = GatewayTable.create(None, 2)
        kill(table.find_or_allocate_row, b"north", 9)
        rows = [table.find_or_allocate_row(name, 9) for name in (b"north", b"south")]
        assert [table.gateway_name(row) for row in rows] == [b"north", b"south"]


def test_crash_while_spreading_shards_leaves_each_with_an_owner():
    shards = CallIdToWorkerMap.create(None, 4)
    for store in range(1, 300, 50):
        killed_at(store, lambda: shards.distribute_shards([0, 1, 2]))
        assert {shards.owning_worker(shard) for shard in range(1024)} <= {0, 1, 2, 3}
    assert run(lambda: shards.distribute_shards([0, 1, 2])) == 0
    assert {shards.owning_worker(shard) for shard in range(1024)} == {0, 1, 2}
