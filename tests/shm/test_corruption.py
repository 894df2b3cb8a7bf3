"""Corrupted table files: a valid subset is loaded, or loading fails with a clear error."""

from __future__ import annotations

import os
import random

import pytest

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.batch_scan import iter_batches
from proxy.shm.location_table import LocationTable
from proxy.shm.repair import check_hash_table_consistency, check_table_file, reclaim_leaked_slots
from tests.support.shm.processes import colliding_keys, run
from tests.support.sizes import sized

CASES = int(os.environ.get("SIPHERD_SHM_CORRUPTIONS", sized(200, full=500)))
EXPECTED = {b"user%d@example.com" % n: b"record of %d " % n * (1 + n % 60) for n in range(300)}


@pytest.fixture(scope="module")
def healthy(small_files: None, tmp_path_factory: pytest.TempPathFactory) -> tuple[bytes, int]:
    path = tmp_path_factory.mktemp("healthy") / "location"
    table = LocationTable.create(str(path), 512, seed=11)
    for key, payload in EXPECTED.items():
        assert table.commit(key, 0, payload, 1000, 1)
    used = table.used_bytes
    table.close(is_clean_shutdown=True)
    return path.read_bytes(), used


def damage(data: bytearray, source: random.Random, used: int) -> None:
    kind = source.randrange(4)
    # Half of the corruption targets links and owners, where it does the most harm.
    where = source.randrange(used if source.random() < 0.5 else 90_000)
    if kind == 0:
        data[where] ^= 1 << source.randrange(8)
    elif kind == 1:
        length = source.randrange(1, 4096)
        data[where : where + length] = source.randbytes(length)
    elif kind == 2:
        length = source.randrange(1, 4096)
        data[where : where + length] = bytes(length)
    else:  # copy one part of the file over another, so that the data looks plausible
        length = source.randrange(4, 512) & ~3
        origin = source.randrange(used - 512) & ~3
        data[where & ~3 : (where & ~3) + length] = data[origin : origin + length]


def use(table: LocationTable) -> None:
    """Assert that all loaded records are correct and that the table is usable."""
    rows = [row for batch in iter_batches(table.scan, 100) for row in batch]
    assert len(rows) == len(dict(rows)) == table.count
    assert dict(rows).items() <= EXPECTED.items()
    for key, payload in rows:
        assert table.read_with_cas_token(key)[0] == payload
    for key in EXPECTED:
        assert table.commit(key, table.read_with_cas_token(key)[1], b"renewed" * 40, 1, 1)
    report = check_hash_table_consistency(table)
    assert (report.errors, report.leaked_slots, report.record_count) == ([], 0, len(EXPECTED))
    assert report.free_slots + report.record_count == report.total_slots


def test_corrupt_files_load_only_valid_records_or_are_rejected(healthy, tmp_path):
    """Child processes load 50 files each, so a loader crash fails only this test."""
    original, used = healthy
    kept_some = tmp_path / "kept"

    def batch(first: int) -> None:
        path = tmp_path / f"location-{first}"
        for seed in range(first, min(first + 50, CASES)):
            source = random.Random(seed)
            data = bytearray(original)
            for _ in range(source.choice((1, 1, 5, 100))):
                damage(data, source, used)
            del data[len(original) :]
            path.write_bytes(data)
            try:
                check_table_file(str(path))
                table = LocationTable.open_and_recover(str(path))
            except ShmError as error:
                if str(path) not in str(error):
                    raise
                continue
            kept_some.touch()
            use(table)
            table.close()

    for first in range(0, CASES, 50):
        assert run(lambda first=first: batch(first)) == 0, f"seeds from {first}"
    assert kept_some.exists()


def test_a_flipped_bit_costs_one_record_at_most(healthy, tmp_path):
    original, used = healthy
    path = tmp_path / "location"
    source = random.Random(5)
    for _ in range(40):
        data = bytearray(original)
        first_page = used - used % 65_536 + 4096
        data[source.randrange(min(first_page, used), used)] ^= 1 << source.randrange(8)
        path.write_bytes(data)
        table = LocationTable.open_and_recover(str(path))
        assert table.count >= len(EXPECTED) - 1
        table.close()


@pytest.mark.parametrize("length", [0, 1, 4095, 4096, 4097, 65_536, 1_000_000])
def test_truncated_files_are_rejected(healthy, tmp_path, length):
    path = tmp_path / "location"
    path.write_bytes(healthy[0][:length])
    for opening in (LocationTable.open_and_recover, check_table_file):
        with pytest.raises(ShmError):
            opening(str(path))


def test_corruption_at_run_time_causes_no_crash(healthy, tmp_path):
    """After a wild write to a live table, operations return or raise ShmError; repair works."""
    original, used = healthy

    def batch(first: int) -> None:
        for seed in range(first, first + 10):
            path = tmp_path / f"live-{seed}"
            path.write_bytes(original)
            table = LocationTable.open_and_recover(str(path))
            table.arena.lock_wait_ns = 1_000_000
            source = random.Random(seed)
            pages_at = table.slabs.pages_offset
            for _ in range(20):
                at = source.randrange(pages_at // 4, used // 4) * 4
                table.arena.put_u32(at, source.randrange(1 << 32))
            for key in EXPECTED:
                try:
                    table.read_with_cas_token(key)
                    table.commit(key, table.read_with_cas_token(key)[1], b"renewed" * 40, 1, 1)
                except ShmError:
                    pass
            table.scan(0, 1000)
            table.scan_expired(5000, 0, 1000)
            reclaim_leaked_slots(table, 100_000)
            check_hash_table_consistency(table)
            table.close()
            again = LocationTable.open_and_recover(str(path))
            assert check_hash_table_consistency(again).ok
            again.close()
            path.unlink()

    for first in range(0, 50, 10):
        assert run(lambda first=first: batch(first)) == 0, f"seeds from {first}"


@pytest.mark.parametrize("length", [65_400, 100_000, 1 << 31])
def test_reader_unlinks_a_record_whose_length_exceeds_its_page(table, length):
    """Such a length also appears when the slot was just reused for a shorter key."""
    keys = colliding_keys(table, 2)
    for key in keys:
        assert table.commit(key, 0, b"payload", 1, 1)
    second = table.slabs.read_slot_pointer(table.bucket_head_offset(table.hash_key(keys[1])))
    table.arena.put_u32(second + layout.PAYLOAD_LENGTH_OFFSET, length)
    assert table.read_with_cas_token(keys[1]) == (None, 0)
    assert table.commit(keys[1], 0, b"anew", 1, 1)
    assert [*map(table.read, keys)] == [b"payload", b"anew"]
    assert check_hash_table_consistency(table).ok
