"""The row page, whose lists are published atomically."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.errors import ShmError
from proxy.shm.database_table_cache import SharedDatabaseTableCache, pack_rows, unpack_rows
from tests.support.shm.processes import crash_points

OLD: list[list[bytes | None]] = [[b"example.com", None, b"0"]]
NEW: list[list[bytes | None]] = [[b"example.org", b"attrs", b"1"], [b"", None, None]]


@given(st.lists(st.lists(st.one_of(st.none(), st.binary(max_size=20)), max_size=5), max_size=9))
def test_rows_round_trip_through_pack(rows):
    assert list(unpack_rows(pack_rows(rows))) == rows


def test_a_list_is_read_as_published(tmp_path):
    path = str(tmp_path / "lists.page")
    page = SharedDatabaseTableCache.create(path, 2, 1000)
    assert page.read_rows(0) == (0, [])
    for generation, rows in enumerate((OLD, NEW, OLD, []), 1):
        page.publish_rows(0, rows)
        assert (page.table_version(0), page.read_rows(0)) == (generation, (generation, rows))
    page.publish_rows(1, NEW)
    with pytest.raises(ShmError, match="in use"):
        SharedDatabaseTableCache.open_and_recover(path)
    page.close()
    again = SharedDatabaseTableCache.open_and_recover(path)
    assert again.read_rows(0) == (4, [])
    assert again.read_rows(1) == (1, NEW)
    for number in (-1, 3):
        with pytest.raises(ShmError, match="no list"):
            again.read_rows(number)
    again.close()


def test_oversized_list_is_rejected_and_the_old_one_kept():
    page = SharedDatabaseTableCache.create(None, 1, 60)
    page.publish_rows(0, [[b"x" * 52]])
    with pytest.raises(ShmError, match="exceeds the limit of 64"):
        page.publish_rows(0, [[b"x" * 53]])
    assert page.read_rows(0) == (1, [[b"x" * 52]])


def test_generation_wraps_to_the_other_half_and_skips_zero():
    page = SharedDatabaseTableCache.create(None, 1, 64)
    page.arena.put_u32(4096 + 48, 0xFFFF_FFFE)
    page.publish_rows(0, OLD)
    assert page.read_rows(0) == (1, OLD)


def test_corruption_is_detected():
    page = SharedDatabaseTableCache.create(None, 1, 64)
    page.publish_rows(0, OLD)
    at = 4096 + 64 + 80 + 16
    page.arena.put(at, bytes((page.arena.copy(at, 1)[0] ^ 1,)))
    assert page.read_rows(0) is None
    page.arena.put_u32(4096 + 64 + 80, 1 << 30)
    assert page.read_rows(0) is None


def test_crash_while_publishing_leaves_the_old_or_the_new_list():
    for kill in crash_points(5):
        page = SharedDatabaseTableCache.create(None, 1, 128)
        page.publish_rows(0, OLD)
        kill(page.publish_rows, 0, NEW)
        assert page.read_rows(0) in ((1, OLD), (2, NEW))
        for rows in (OLD, NEW):  # the lock has been repaired
            page.publish_rows(0, rows)
            stored = page.read_rows(0)
            assert stored is not None
            assert stored[1] == rows
