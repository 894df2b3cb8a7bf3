from __future__ import annotations

import os
import shutil
import struct
from contextlib import nullcontext
from functools import partial
from itertools import chain
from pathlib import Path

import pytest

from proxy.errors import ShmError, TableFull
from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.batch_scan import iter_batches
from proxy.shm.bucket_copy import BucketCopy
from proxy.shm.change_reader import TableChangeLogReader, make_change_log_entry
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.compaction import compact_table
from proxy.shm.dialog_table import DialogTable
from proxy.shm.earliest_expiry import scan_for_earliest_record_expiry
from proxy.shm.location_table import LocationTable
from proxy.shm.repair import check_hash_table_consistency, check_table_file, reclaim_leaked_slots
from proxy.shm.shared_byte_string import SharedByteString
from tests.support.shm.processes import colliding_keys, crash_points
from tests.support.shm.table_records import fill, put, restarted, slot_of

BOOT = b"5f0c7a5e-3d52-4c8c-9a3e-0c7d1e2f3a4b"


def test_record_insert_update_and_delete(table):
    """The cycle repeats; a reused slot gets a new stamp each time."""
    cas_token, cas_tokens = 0, set()
    for payload, expires_at, units in [(b"one", 50, 2), (b"two" * 300, 60, 3), (None, 0, 0)] * 300:
        assert table.commit(b"alice", cas_token, payload, expires_at, units)
        stored, cas_token = table.read_with_cas_token(b"alice")
        assert (stored, table.expires_at(b"alice")) == (payload, expires_at)
        assert (table.count, table.total_item_count) == (payload is not None, units)
        assert cas_token == (table.cas_token_of_last_written_record if payload else 0)
        cas_tokens.add(cas_token)
    assert len(cas_tokens) == 601
    assert not table.commit(b"alice", max(cas_tokens), b"three", 1, 1), "the record has been deleted"
    assert table.commit(b"alice", 0, None, 0, 0), "deleting a missing record succeeds"
    assert table.count == 0


def test_keys_with_the_same_hash_are_distinct(table):
    one, other = b"045212@example.com", b"057607@example.com"
    assert table.hash_key(one) == table.hash_key(other)
    for key in (one, other):
        put(table, key, key)
    assert [table.read(one), table.read(other)] == [one, other]


@pytest.mark.parametrize("size", [0, 1, 83, 84, 300, 4096, 60_000, 65_536 - 40 - 5])
def test_payloads_of_every_size_round_trip(table, size):
    payload = os.urandom(size)
    put(table, b"alice", payload)
    assert table.read_with_cas_token(b"alice")[0] == payload
    assert table.scan(0, 99) == ([(b"alice", payload)], 0)
    assert check_hash_table_consistency(table).errors == []
    assert table.used_bytes == table.slabs.pages_offset + layout.PAGE_BYTES * (1 + (size > 32_768))


def test_record_too_large_for_any_slot_is_rejected(table):
    with pytest.raises(ShmError, match="exceeds 65536"):
        table.commit(b"alice", 0, bytes(65_536 - 40 - 4), 1, 1)
    assert check_hash_table_consistency(table).leaked_slots == 0


def test_full_table_keeps_its_records_and_accepts_updates(make_table):
    table = make_table(10)
    for number in range(10):
        put(table, b"%d" % number, b"x")
    with pytest.raises(TableFull, match="holds its 10 records"):
        table.commit(b"eleventh", 0, b"x", 1, 1)
    put(table, b"3", b"changed")
    assert [table.read_with_cas_token(b"%d" % number)[0] for number in (2, 3)] == [b"x", b"changed"]
    for kill in crash_points(1):  # a count left by a crashed process is not trusted
        kill(put, table, b"3", None)
        reclaim_leaked_slots(table, 1)
        with nullcontext() if table.read_with_cas_token(b"3")[0] is None else pytest.raises(TableFull):
            assert table.commit(b"eleventh", 0, b"x", 1, 1)
            put(table, b"eleventh", None)
        put(table, b"3", b"x")
    reclaim_leaked_slots(table, 1_000_000)
    report = check_hash_table_consistency(table)
    assert (table.count, report.ok, report.leaked_slots) == (10, True, 0)


@pytest.mark.parametrize("size", [1_000, 9_000, 30_000])
def test_when_nothing_new_fits_every_record_can_still_be_replaced(make_table, size):
    table = make_table(100_000, bytes_per_record=1)
    stored = fill(table, b"x" * size)
    for payload in (b"y" * size, b"y" * (size - 20), b"z"):
        for number in range(stored):
            put(table, b"%d" % number, payload)
        assert table.count == stored
    report = check_hash_table_consistency(table)
    assert (report.ok, report.leaked_slots) == (True, 0)


@pytest.mark.parametrize("restarts", [False, True])
def test_empty_pages_are_reused_for_other_slot_sizes(make_table, restarts):
    table = make_table(1_000)
    for number in range(fill(table, bytes(30_000))):
        put(table, b"%d" % number, None)
    put(table, b"meanwhile", b"a larger slot rather than none")
    if restarts:
        table.close(is_clean_shutdown=True)
        table = LocationTable.open_and_recover(table.arena.path)
    else:
        compact_table(table, lambda: None)
    for number in range(900):
        put(table, b"n%d" % number, bytes(100))
    assert table.read_with_cas_token(b"meanwhile")[0] == b"a larger slot rather than none"
    report = check_hash_table_consistency(table)
    assert (report.ok, report.leaked_slots, table.count) == (True, 0, 901)


def test_slots_of_a_reassigned_page_do_not_reuse_stamps(make_table):
    table = make_table(1_000)
    cas_tokens = set()
    for _ in range(5):
        stored = fill(table, bytes(9_000))
        for _ in range(20):  # two slots are used more often than the others
            cas_tokens.add(table.read_with_cas_token(b"0")[1])
            put(table, b"0", bytes(9_000))
        cas_tokens |= (fresh := {table.read_with_cas_token(b"%d" % number)[1] for number in range(stored)})
        assert len(fresh) == stored
        for number in range(stored):
            put(table, b"%d" % number, None)
        compact_table(table, lambda: None)
        assert table.slabs.page_size_class(0) < 0
    assert len(cas_tokens) == 5 * (stored + 20)


def test_running_out_of_pages_keeps_existing_records(make_table):
    table = make_table(1000, bytes_per_record=1)
    stored = fill(table, bytes(30_000))
    assert stored >= 64 - layout.FREE_LISTS_PER_SIZE_CLASS
    assert table.file_size_bytes - table.used_bytes == layout.PAGE_BYTES, "only the page for compaction is left"
    assert (table.fill_level, table.rejected_write_count) == (1, 1)
    for number in range(stored):
        assert table.read_with_cas_token(b"%d" % number)[0] == bytes(30_000)
    for name, size in ((b"0", 29_000), (b"1", 28_000), (b"2", 10)):  # a larger slot will do
        put(table, name, None)
        put(table, b"for " + name, bytes(size))
    report = check_hash_table_consistency(table)
    assert (report.ok, report.leaked_slots, report.free_slots + report.record_count) == (True, 0, report.total_slots)


def test_a_small_table_has_room_for_records_of_every_size(make_table):
    """No size class takes more pages than it needs while another class has none."""
    table = make_table(200)
    for size in layout.SLOT_SIZES[:26]:
        for number in range(8):
            assert table.commit(b"%d" % number, 0, bytes(size - 60), 0, 1)
            assert table.commit(b"%d" % number, table.read_with_cas_token(b"%d" % number)[1], None, 0, 0)
    assert check_hash_table_consistency(table).ok


@pytest.mark.parametrize("limit", [1, 7, 9_000])
def test_every_kind_of_scan_visits_each_record_once(make_table, limit):
    table = make_table(2_048)
    assert [*iter_batches(table.scan, 9_000), *iter_batches(partial(table.scan_expired, 99), 9_000)] == [[], []]
    names, last = (b"k%d" % number for number in range(30_000)), table.bucket_mask
    keys = {table.hash_key(name) & last: name for name in names}  # one for each bucket
    for bucket, key in keys.items():
        assert table.commit(key, 0, b"%d" % bucket, last - bucket, 1)
    expected = sorted((key, b"%d" % bucket) for bucket, key in keys.items())
    stripes = map(table.records_in_lock_stripe, range(table.lock_stripe_mask + 1))
    assert sorted(chain(*iter_batches(table.scan, limit))) == sorted(chain(*stripes)) == expected
    assert min(iter_batches(partial(scan_for_earliest_record_expiry, table), limit)) == 0
    for now in (99, last):
        due = chain(*iter_batches(partial(table.scan_expired, now), limit))
        assert sorted(due) == sorted(keys[bucket] for bucket in range(last - now, last + 1))


def test_scan_step_is_short_even_over_empty_buckets(make_table):
    table = make_table(4_096)
    keys = colliding_keys(table, 2, 0) + colliding_keys(table, 1, 1)
    for key in keys:
        put(table, key, b"v")
    first = [(keys[1], b"v"), (keys[0], b"v")]
    assert (table.scan(0, 1), table.scan_bucket(0), table.records_in_lock_stripe(0)) == ((first, 1), first, first)
    for records, cursor in (table.scan(2, 1), table.scan_expired(100, 2, 1)):
        assert (records, 2 < cursor < 2_048) == ([], True)


def test_each_kind_of_commit_reports_its_change_ring_position(table):
    table.enable_change_log(ChangeLogRingBuffer.create(), 5)
    positions = [table.ring_position_of_last_write]
    for payload in (b"one", b"two", None):
        put(table, b"alice", payload)
        positions.append(table.ring_position_of_last_write)
    assert positions == sorted({*positions})


def test_earliest_expiry_is_found_in_the_middle_of_a_chain(table):
    for key, expires_at in zip(colliding_keys(table, 3), (9, 7, 8), strict=True):
        assert table.commit(key, 0, b"v", expires_at, 1)
    assert scan_for_earliest_record_expiry(table, 0, 999) == (7, 0)
    table.arena.put_u32(table.bucket_head_offset(9), 0xFFFFFFF0)
    assert scan_for_earliest_record_expiry(table, 0, 999) == (0, 0), "a damaged chain is swept at once"


def test_table_survives_close_and_attach(tmp_path):
    path = str(tmp_path / "location")
    table = LocationTable.create(path, 1000, seed=3, boot_id=BOOT, created_at=5)
    for number in range(500):
        table.commit(b"k%d" % number, 0, b"v%d" % number, 100 + number, 2)
    table.close(is_clean_shutdown=True)
    for boot, clean, same in (
        (BOOT, True, True),
        (b"boot-2", False, False),
        (b"boot-2", False, True),
        (BOOT, False, False),
    ):
        again = LocationTable.open_and_recover(path, boot_id=boot)
        assert again.crash_recovery_result == layout.TableRecoveryResult(500, 0, 0, was_clean=clean, same_boot=same)
        assert (again.count, again.total_item_count) == (500, 1000)
        assert again.read_with_cas_token(b"k77")[0] == b"v77"
        assert again.expires_at(b"k77") == 177
        header = layout.read_shared_file_header(again.arena, again.FILE_TYPE_TAG, layout.TABLE_LAYOUT_DESCRIPTION)
        assert header[1:5] == (3, 5, boot, False)
        again.close()
    assert header.times_opened == 5, "counts how often the table was opened"


def test_attach_after_power_failure_frees_locks_and_recounts_stripes(make_table, tmp_path):
    table = make_table(2_048)
    names, last = (b"k%d" % number for number in range(30_000)), table.bucket_mask
    keys = [key for key in names if table.hash_key(key) & last in (0, 1_023, last)][:9]
    assert len({table.hash_key(key) & last for key in keys}) == 3
    for key in keys:
        put(table, key, bytes(60_000), 300)
    stripes = [table.stripe_lock_offset(0), table.stripe_lock_offset(last)]
    for at in stripes:
        table.arena.zero(at + layout.LOCK_BYTES + 4, 12)
    locks = [
        *stripes,
        table.slabs.free_list_lock_offset(len(layout.SLOT_SIZES) - 1, layout.FREE_LISTS_PER_SIZE_CLASS - 1),
    ]
    for at in locks:
        table.arena.lock(at)
    again = LocationTable.open_and_recover(str(shutil.copy(table.arena.path, tmp_path / "cut")))
    for at in locks:
        table.arena.unlock(at)
        assert not again.arena.lock(at)
        again.arena.unlock(at)
    assert (again.crash_recovery_result[:3], again.count_aors_and_bindings()) == ((9, 0, 0), (9, 2_700))
    assert check_hash_table_consistency(again).ok
    again.close()


def test_attach_reclaims_slots_left_unlinked_by_a_dead_writer(make_table):
    """This includes the last slot of a page, and the record count is recomputed."""
    table = make_table(3)
    for key in (b"alice", b"bob", b"carol"):
        put(table, key, bytes(65_000))
    for key in (b"alice", b"bob"):
        table.arena.put_u32(table.bucket_head_offset(table.hash_key(key)), 0)
    table.arena.put_u64(layout.FILE_SPECIFIC_HEADER_OFFSET + 8, 0)  # the cached record count
    again = restarted(table)
    assert again.crash_recovery_result[:3] == (1, 0, 2)
    assert (
        fill(again, b"x"),
        check_hash_table_consistency(again).ok,
        check_hash_table_consistency(again).leaked_slots,
    ) == (2, True, 0)


def test_invalid_file_is_rejected_with_a_clear_error(tmp_path):
    with pytest.raises(ShmError, match="No such file"):
        LocationTable.open_and_recover(str(tmp_path / "absent"))
    with pytest.raises(ShmError, match="No such file"):
        LocationTable.create(str(tmp_path / "absent" / "file"), 10)
    (tmp_path / "short").write_bytes(b"x")
    with pytest.raises(ShmError, match="shorter than its header"):
        LocationTable.open_and_recover(str(tmp_path / "short"))
    (tmp_path / "other").write_bytes(bytes(10_000))
    with pytest.raises(ShmError, match="not a sipherd shared file"):
        LocationTable.open_and_recover(str(tmp_path / "other"))
    for capacity, each in ((0, 0), (1 << 20, 1 << 18)):  # a link can address 128 GiB
        with pytest.raises(ShmError, match="invalid table size"):
            LocationTable.create(str(tmp_path / "none"), capacity, bytes_per_record=each)
    assert layout.compute_table_layout(1 << 20, 1 << 17)[0][:2] == (1 << 20, 1 << 20)
    with pytest.raises(ShmError):
        LocationTable.open_and_recover(str(tmp_path))


@pytest.mark.parametrize(
    ("offset", "sentence"),
    [
        (0, "not a sipherd shared file"),
        (8, "layout version"),
        (40, "damaged header"),
        (16, "damaged header"),
        (70, "damaged header"),
        (256, "damaged header"),
    ],
)
def test_corrupt_header_is_rejected(tmp_path, offset, sentence):
    path = tmp_path / "location"
    LocationTable.create(str(path), 64).close(is_clean_shutdown=True)
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 4]))
    with pytest.raises(ShmError, match=sentence):
        LocationTable.open_and_recover(str(path))


def test_file_of_another_kind_or_layout_is_rejected(tmp_path):
    sizes, size = layout.compute_table_layout(64, 600)
    invalid_sizes = (*sizes[:3], 1, *sizes[4:])  # a geometry that `compute_table_layout` never produces
    larger, _ = layout.compute_table_layout(64, 99_000)
    for name, kind, text, geometry, sentence in (
        ("size", b"location", layout.TABLE_LAYOUT_DESCRIPTION, larger, "has an inconsistent header"),
        ("kind", b"dialog", layout.TABLE_LAYOUT_DESCRIPTION, sizes, "is not a location"),
        ("layout", b"location", "another", sizes, "another record layout"),
        ("geometry", b"location", layout.TABLE_LAYOUT_DESCRIPTION, invalid_sizes, "has an inconsistent header"),
    ):
        arena = Arena.create(str(tmp_path / name), size)
        layout.write_file_header(arena, kind, text, geometry)
        arena.close()
        with pytest.raises(ShmError, match=sentence):
            LocationTable.open_and_recover(str(tmp_path / name))


def test_truncated_or_grown_file_is_rejected(tmp_path):
    for change in (-65_536, 4096):
        path = tmp_path / f"location{change}"
        LocationTable.create(str(path), 64).close()
        os.truncate(path, path.stat().st_size + change)
        with pytest.raises(ShmError, match="bytes instead of"):
            LocationTable.open_and_recover(str(path))


def test_check_works_on_live_and_closed_tables(table):
    path = table.arena.path
    for number in range(30):
        put(table, b"k%d" % number, b"v", units=2)
    live = check_table_file(path)
    assert (live.is_file_in_use, live.record_count, live.total_item_count, live.errors) == (True, 30, 60, [])
    table.close()
    before = Path(path).read_bytes()
    idle = check_table_file(path)
    assert (idle.is_file_in_use, idle.record_count, idle.leaked_slots, idle.ok) == (False, 30, 0, True)
    assert idle.free_slots + idle.record_count == idle.total_slots
    assert Path(path).read_bytes() == before


def test_check_reports_a_duplicate_key(table):
    keys = colliding_keys(table, 2)
    for key in keys:
        put(table, key, b"payload")
    newer = table.slabs.read_slot_pointer(table.bucket_head_offset(table.hash_key(keys[0])))
    older = table.slabs.read_slot_pointer(newer + layout.SLOT_NEXT_LINK_OFFSET)
    record = table.arena.copy(older + layout.SLOT_CHECKSUM_OFFSET, layout.SLOT_SIZES[0] - layout.SLOT_CHECKSUM_OFFSET)
    table.arena.put(newer + layout.SLOT_CHECKSUM_OFFSET, record)
    assert check_hash_table_consistency(table).errors == [f"bucket 5: two records have the key {keys[0]!r}"]


def test_check_terminates_on_a_cyclic_chain_or_free_list(table):
    (key,) = colliding_keys(table, 1)
    put(table, key, b"payload")
    live = table.slabs.read_slot_pointer(table.bucket_head_offset(table.hash_key(key)))
    free = live + layout.SLOT_SIZES[0]
    for at in (live, free):
        table.arena.put_u32(at + layout.SLOT_NEXT_LINK_OFFSET, at >> layout.SHIFT_FROM_SLOT_LINK_TO_FILE_OFFSET)
    ends = {"bucket 5: its chain has a loop", f"the slot at {free} is free twice"}
    assert ends <= {*check_hash_table_consistency(table).errors}


def test_free_list_pointing_to_a_live_record_does_not_reuse_its_slot(table):
    keys = colliding_keys(table, 2)
    put(table, keys[0], b"old")
    slot = table.arena.u32(table.bucket_head_offset(table.hash_key(keys[0])))
    table.arena.put_u32(
        table.slabs.free_list_lock_offset(0, 5 % layout.FREE_LISTS_PER_SIZE_CLASS) + layout.LOCK_BYTES, slot
    )
    assert "which is not free" in check_hash_table_consistency(table).errors[0]
    put(table, keys[1], b"new")
    assert [table.read(key) for key in keys] == [b"old", b"new"]
    report = check_hash_table_consistency(table)
    assert (report.ok, report.leaked_slots, report.total_slots) == (True, 0, layout.PAGE_BYTES // 128)


def test_attach_clears_garbage_in_an_unassigned_page(table):
    table.arena.put(table.slabs.pages_offset + layout.PAGE_BYTES - 999, b"x" * 999)
    table.arena.put_u32(table.slabs.page_table_offset, 0xFFFF)  # the page's owner
    table.arena.put_u32(table.slabs.free_page_hint_offset, 0xFFFF)  # the free-page hint
    again = restarted(table)
    assert again.arena.is_zero(again.slabs.pages_offset, layout.PAGE_BYTES)
    put(again, b"alice", b"record")
    assert slot_of(again, b"alice") < again.slabs.pages_offset + layout.PAGE_BYTES
    again.close()


@pytest.mark.parametrize(("broken", "loaded"), [("a record", (4, 1, 1)), ("a link", (5, 0, 0))])
def test_corruption_loses_only_the_corrupt_record(tmp_path, broken, loaded):
    path = tmp_path / "location"
    table = LocationTable.create(str(path), 64, seed=7)
    values = {key: b"value of " + key for key in colliding_keys(table, 5)}
    # chain order now differs from slot order
    for key, value in [*values.items(), *values.items()][:7]:
        put(table, key, value)
    data, corrupted_key = bytearray(path.read_bytes()), [*values][2]
    if broken == "a record":
        data[data.index(values[corrupted_key]) + 1] ^= 1
        values[corrupted_key] = None
    else:
        struct.pack_into("<I", data, table.bucket_head_offset(table.hash_key(corrupted_key)), 0xFFFFFFF0)
    table.close()
    path.write_bytes(data)
    assert "damaged" in check_table_file(str(path)).errors[0]
    again = LocationTable.open_and_recover(str(path))
    assert again.crash_recovery_result == layout.TableRecoveryResult(*loaded, was_clean=False, same_boot=True)
    assert {key: again.read_with_cas_token(key)[0] for key in values} == values
    assert check_hash_table_consistency(again).ok
    again.close()


@pytest.mark.parametrize("word", [layout.SLOT_STATE_OFFSET, layout.SLOT_HASH_OFFSET, layout.PAYLOAD_LENGTH_OFFSET])
def test_every_damaged_record_is_counted(table, word):
    keys = [*colliding_keys(table, 3), b"alice"]
    for key in keys:
        put(table, key, b"record")
    for at in [slot_of(table, key) for key in keys[1:]]:
        table.arena.put_u32(at + word, 0x7FFF_FFF0)
    assert restarted(table).crash_recovery_result[:3] == (1, 3, 3)


def test_link_into_another_bucket_does_not_duplicate_the_record(table):
    (key,) = colliding_keys(table, 1)
    put(table, key, b"record")
    table.arena.put_u32(table.bucket_head_offset(6), table.arena.u32(table.bucket_head_offset(5)))
    assert restarted(table).scan(0, 99) == ([(key, b"record")], 0)


def test_recovered_records_do_not_offset_the_count_of_lost_ones(table):
    for key in [*colliding_keys(table, 5), b"alice"]:
        put(table, key, b"record")
    table.arena.put_u32(table.bucket_head_offset(5), 0xFFFFFFF0)
    table.arena.put(slot_of(table, b"alice") + layout.SLOT_CHECKSUM_OFFSET, b"junk")
    assert restarted(table).crash_recovery_result[:3] == (5, 1, 1)


def test_only_one_version_of_a_record_is_recovered(tmp_path):
    """The writer died before freeing the old slot, and then the link to both was corrupted."""
    path = tmp_path / "location"
    table = LocationTable.create(str(path), 64, seed=7)
    alice, *others = colliding_keys(table, 4)
    put(table, alice, b"old")
    bucket_at, old = table.bucket_head_offset(5), slot_of(table, alice)
    for key in (*others, alice):
        put(table, key, b"new")
    table.arena.put_u32(old + layout.SLOT_STATE_OFFSET, layout.SLOT_STATE_LIVE)
    table.arena.put_u32(bucket_at, 0xFFFFFFF0)
    table.close()
    again = LocationTable.open_and_recover(str(path))
    assert again.count == 4
    assert check_hash_table_consistency(again).ok
    again.close()


def test_check_tolerates_wrong_counts_after_a_crash(tmp_path):
    """Counts may be one step behind; the next start recomputes them."""
    path = tmp_path / "location"
    for is_clean in (False, True):
        table = LocationTable.create(str(path), 64, seed=7)
        put(table, b"alice", b"payload")
        at = table.stripe_lock_offset(table.hash_key(b"alice")) + layout.LOCK_BYTES + 4
        table.arena.put_u32(at, 0)
        table.close(is_clean_shutdown=is_clean)
        assert check_table_file(str(path)).ok != is_clean
        path.unlink()


@pytest.mark.parametrize(("leads", "left"), [(32, b"old"), (0, None)])  # into a slot, or to itself
@pytest.mark.parametrize(
    "reads", [LocationTable.read, LocationTable.expires_at, lambda table, _: table.scan_expired(0, 2_000, 9)[0]]
)
def test_link_corrupted_at_run_time_is_cut(make_table, reads, leads, left):
    """Readers of the change ring are told to resynchronize the whole stripe."""
    table = make_table(2_048)
    keys = colliding_keys(table, 3, 2_000)
    for key in keys:
        put(table, key, b"old")
    last = table.slabs.read_slot_pointer(table.bucket_head_offset(table.hash_key(keys[0])))
    table.arena.put_u32(
        last + layout.SLOT_NEXT_LINK_OFFSET, (last + leads) >> layout.SHIFT_FROM_SLOT_LINK_TO_FILE_OFFSET
    )
    ring = ChangeLogRingBuffer.create()
    table.enable_change_log(ring, 5)
    reader = TableChangeLogReader(ring)
    assert not reads(table, keys[0])
    assert reader.read_next_changes(9, 0) == [
        make_change_log_entry(5, b"", table.hash_key(keys[0]) & table.lock_stripe_mask)
    ]
    assert [table.read_with_cas_token(key)[0] for key in keys] == [None, None, left]
    assert check_hash_table_consistency(table).ok


def test_gauges_and_report_count_users_and_contacts(table):
    for key, units in ((b"alice", 2), (b"bob", 1), (b"gone", layout.COUNT_INCREMENT_PER_UNREGISTERED_AOR)):
        put(table, key, b"record", units)
    assert table.count_aors_and_bindings() == (2, 3)
    report = check_hash_table_consistency(table)._replace(leaked_slots=4)
    assert report.record_and_slot_counts_by_label() == {
        "users": 2,
        "contacts": 3,
        "removed users": 1,
        "free": report.total_slots - 3,
        "leaked": 4,
        "slots": report.total_slots,
        "used bytes": table.used_bytes,
        "capacity": table.capacity,
    }


def test_calls_are_counted_in_every_stripe(tmp_path):
    table = DialogTable.create(str(tmp_path / "dialogs"), 64, seed=7)
    for bucket in (0, 63):
        assert table.commit(*colliding_keys(table, 1, bucket), 0, b"calls", 0, 40_000 << 16 | 50_000)
    assert table.count_early_and_active() == (100_000, 80_000)
    table.close()


def test_a_hundred_thousand_phones_cost_at_most_600_bytes_each(tmp_path):
    table = LocationTable.create(str(tmp_path / "location"), 100_000, seed=7)
    payload = bytes(300)
    for number in range(100_000):
        assert table.commit(b"user%06d@example.com" % number, 0, payload, 1, 1)
    assert table.slabs.pages_offset + table.slabs.count_assigned_pages() * 65_536 <= 60_000_000
    assert table.file_size_bytes <= 135_000_000  # the rest is reserved for further devices, and untouched
    assert 0 < table.used_bytes <= 45_000_000
    table.close()


# -- page ------------------------------------------------------------


def test_page_returns_each_of_many_writes():
    page = SharedByteString.create()
    for number in range(1, 600):
        page.write(b"%d" % number)
        assert (page.modification_count, page.read()) == (number, b"%d" % number)


def test_page_returns_the_last_text_written():
    page = SharedByteString.create()
    assert page.read() == b""
    for text in (b"one", b"", b"x" * 28_656, b"three"):
        page.write(text)
        assert page.read() == text
    with pytest.raises(ShmError, match="at most"):
        page.write(bytes(28_657))
    assert page.read() == b"three"
    page.arena.put_u32(2 * layout.HEADER_BYTES, 1 << 30)
    assert page.read() == b"", "a corrupt length yields no text"


def test_bucket_copy_equals_a_scan_while_its_buffers_are_reused(table):
    keys, copy = (b"045212@example.com", b"057607@example.com"), BucketCopy(table)
    bucket = table.hash_key(keys[0]) & table.bucket_mask
    for payload in (b"\0a", b"\0long" * 300, b"b", None):
        for key in keys:
            put(table, key, payload)
            records = map(copy.record_at, range(copy.read(bucket)))
            assert [(each.key_bytes(), each.payload_bytes()) for each in records] == table.scan_bucket(bucket)
