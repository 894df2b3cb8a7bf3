"""Table consistency checks, and the slots that the scavenger reclaims."""

from __future__ import annotations

import shutil

import pytest

from proxy.errors import ShmError, TableFull
from proxy.shm import layout
from proxy.shm.attach import FileBackedHashTable
from proxy.shm.destination_table import DestinationHealthTable
from proxy.shm.dialog_table import DialogTable
from proxy.shm.location_table import LocationTable
from proxy.shm.query_cache_table import QueryCacheTable
from proxy.shm.repair import check_hash_table_consistency, check_table_file, reclaim_leaked_slots
from proxy.shm.script_records import SharedKeyValueStore
from proxy.shm.shards import CallIdToWorkerMap
from tests.support.shm.processes import colliding_keys, end, spawn_stopped
from tests.support.shm.table_records import fill, put, restarted, slot_of

pytestmark = pytest.mark.usefixtures("small_files")
LARGEST = len(layout.SLOT_SIZES) - 1  # the class of slots that take a whole page


@pytest.mark.parametrize(
    "kind",
    [QueryCacheTable, DestinationHealthTable, DialogTable, FileBackedHashTable, LocationTable, SharedKeyValueStore],
)
def test_every_kind_of_table_can_be_checked(tmp_path, kind):
    table = kind.create(str(tmp_path / "table"), 64)
    assert table.commit(b"key", 0, b"payload", 1, 1)
    report = check_table_file(table.arena.path)
    assert (report.kind, report.record_count, report.errors) == (kind.FILE_TYPE_TAG.decode(), 1, [])
    table.close()


def test_check_rejects_a_file_that_is_not_a_record_table(tmp_path):
    CallIdToWorkerMap.create(str(tmp_path / "shards"), 1)
    with pytest.raises(ShmError, match=r"is not a \w+ file"):
        check_table_file(str(tmp_path / "shards"))


@pytest.mark.parametrize(("word", "value"), [(4, 0), (4, 2), (8, 2)])  # records, units
def test_check_of_a_live_table_reports_a_miscounted_stripe(table, word, value):
    (key,) = colliding_keys(table, 1, 63)
    put(table, key, b"record")
    table.arena.put_u32(table.stripe_lock_offset(63) + layout.LOCK_BYTES + word, value)
    assert check_table_file(table.arena.path).errors == ["stripe 63 has a wrong record count"]
    put(table, key, None)


def test_free_list_pointing_to_a_smaller_slot_is_reported_and_rebuilt(table):
    small, large = colliding_keys(table, 2)
    put(table, small, b"small")
    free = slot_of(table, small) + 128
    table.arena.put_u32(table.slabs.free_list_lock_offset(LARGEST, 1) + layout.LOCK_BYTES, free >> 5)
    assert check_hash_table_consistency(table).errors == [f"a free list of 65536 leads to {free}, which is not free"]
    assert check_table_file(shutil.copy(table.arena.path, table.arena.path + "2")).ok, (
        "a restart rebuilds the free lists"
    )
    put(table, large, b"x" * 65_000)
    assert (check_hash_table_consistency(table).errors, table.read(large)) == ([], b"x" * 65_000)


def test_slots_exist_only_in_pages_with_a_valid_descriptor(table):
    slabs, first, page = table.slabs, table.slabs.pages_offset, layout.PAGE_BYTES
    put(table, *colliding_keys(table, 1), bytes(100))
    word = table.arena.u32(slabs.page_table_offset)
    assert word == 0x5A_A6_01_02, "list 1 of the second size class, as released versions write it"
    for invalid_offset in (-4, 4 * slabs.page_count):
        table.arena.put_u32(slabs.page_table_offset + invalid_offset, word)
    offsets = (0, 408 * 160, 409 * 160, 32, page, 408 * 160 - page, slabs.page_count * page)
    assert [slabs.slot_size_at_offset(first + at) for at in offsets] == [160, 160, 0, 0, 0, 0, 0]
    for damaged in (word ^ 1 << 16, 0x5A_A3_04_02, 0x5A_82_01_26):  # check, list, size
        table.arena.put_u32(slabs.page_table_offset, damaged)
        assert (slabs.slot_size_at_offset(first), slabs.page_size_class(0)) == (0, -1)


def test_slots_leaked_by_dead_writers_are_reclaimed_incrementally(table):
    table.arena.lock_wait_ns = 0
    table.arena.put_u32(table.slabs.free_page_hint_offset, 1)  # leave an unassigned page before the leaked slots
    for hash32 in range(4):
        table.slabs.allocate_slot(65_000, hash32, 0)
    pid = spawn_stopped(lambda: table.lock_stripe(3))
    try:
        copy = shutil.copy(table.arena.path, table.arena.path + "2")
        assert check_table_file(copy).leaked_slots == 4, "the check does not wait for a lock of a stopped server"
        reclaimed = [reclaim_leaked_slots(table, 1) for _ in range(9)]
    finally:
        end(pid)
    assert (max(reclaimed), sum(reclaimed), check_hash_table_consistency(table).leaked_slots) == (1, 3, 1)


@pytest.mark.parametrize("link", [None, 0xFFFF_FFF0], ids=["cycle", "beyond the file"])
def test_scavenger_and_scan_survive_a_broken_chain(table, link):
    (key,) = colliding_keys(table, 1)
    put(table, key, b"record")
    table.slabs.allocate_slot(100, 5, 0)
    at = slot_of(table, key)
    table.arena.put_u32(at + layout.SLOT_NEXT_LINK_OFFSET, link or at >> 5)
    table.arena.put_u32(table.bucket_head_offset(9), 0xFFFF_FFF0)
    assert reclaim_leaked_slots(table, 1_000_000) == 1
    assert table.scan_expired(0, 0, 99) == ([], 0)
    table.arena.put_u32(table.bucket_head_offset(9), 0xFFFF_FFF0)
    assert table.scan(0, 99)[0] == ([(key, b"record")] if link else [])


def test_scan_unlinks_a_record_longer_than_its_slot(make_table):
    table = make_table(2_048)  # two buckets to a stripe
    keys = colliding_keys(table, 2, 1_029)
    for key in (*keys, *colliding_keys(table, 1, 5)):
        put(table, key, b"record")
    assert check_hash_table_consistency(table)[1:3] == (3, 3)
    table.arena.put_u32(slot_of(table, keys[1]) + layout.PAYLOAD_LENGTH_OFFSET, 128)
    assert table.scan_bucket(1_029) == [(keys[0], b"record")]
    assert (table.count, check_hash_table_consistency(table).errors) == (2, [])


def test_scavenger_corrects_a_cached_record_count_that_is_too_low(make_table):
    table = make_table(3)
    put(table, b"alice", b"record")
    table.arena.put_u64(layout.FILE_SPECIFIC_HEADER_OFFSET + 8, 0)
    reclaim_leaked_slots(table, 1_000_000)
    assert fill(table, b"record") == 2


def test_growing_record_does_not_take_the_last_slot_of_a_larger_class(make_table):
    table = make_table(1_000)
    small = [b"small%d" % number for number in range(9)]
    for key in small:
        put(table, key, b"record")
    stored = fill(table, bytes(30_000))
    for key in small:
        with pytest.raises(TableFull):
            put(table, key, bytes(30_000))
    for number in range(0, stored, 2):
        put(table, b"%d" % number, bytes(30_001))
    report = check_hash_table_consistency(restarted(table))
    assert report.free_slots + report.record_count == report.total_slots
