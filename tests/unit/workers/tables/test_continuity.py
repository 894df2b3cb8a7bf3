"""Tests for the timestamp since which a table is known to have missed no change."""

from __future__ import annotations

import pytest

from proxy.shm.location_table import LocationTable
from proxy.shm.table_integrity import (
    init_intact_since_timestamp,
    read_clean_shutdown_marker,
    set_intact_since_timestamp_if_unset,
    table_intact_since_ms,
    write_clean_shutdown_marker,
)
from workers.settings.sections import Config
from workers.tables.file_specs import TableSetupContext
from workers.tables.persistent import open_and_resize_table

BOOT = b"this boot"


@pytest.fixture
def open_table(tmp_path, log):
    """Return a function that opens the location table as a server starting in `boot` would."""

    def opened(capacity=64, boot=BOOT, now=100.0):
        opening = TableSetupContext(tmp_path, Config(), log, boot)
        table = open_and_resize_table(opening, "location.table", LocationTable, capacity)
        init_intact_since_timestamp(table, now)
        return table

    return opened


def test_new_table_is_complete_since_its_creation(open_table):
    """A missing call that began after that time has ended; one that began before it was lost."""
    table = open_table(now=100.25)
    assert table_intact_since_ms(table) == 100_250
    set_intact_since_timestamp_if_unset(table, 200)
    assert table_intact_since_ms(table) == 100_250


def test_timestamp_written_by_earlier_version_is_honoured(open_table):
    """The earlier version stores whole seconds, and resets them after a power failure."""
    table = open_table(now=100.25)
    table.arena.put_u64(616, 301)
    assert table_intact_since_ms(table) == 301_000
    set_intact_since_timestamp_if_unset(table, 500)
    assert table_intact_since_ms(table) == 301_000


def test_power_failure_resets_timestamp_once(open_table):
    open_table().close(is_clean_shutdown=True)
    table = open_table(boot=b"another", now=150)
    assert table_intact_since_ms(table) == 100_000, "the shutdown was clean"
    write_clean_shutdown_marker(table, 5, 120)
    table.close()
    table = open_table(boot=b"the next", now=200.5)
    assert read_clean_shutdown_marker(table) == (0, 0)
    set_intact_since_timestamp_if_unset(table, 300)
    assert table_intact_since_ms(table) == 200_500, "a restart of the storage process changes nothing"


def test_dropping_corrupt_record_resets_timestamp(open_table):
    """The record's database row then restores it instead of being deleted."""
    table = open_table()
    assert table.commit(b"alice", 0, b"record", 0, 1)
    write_clean_shutdown_marker(table, 5, 120)
    table.arena.put(table.slabs.read_slot_pointer(table.bucket_head_offset(table.hash_key(b"alice"))) + 40, b"?")
    table.close(is_clean_shutdown=True)
    table = open_table(now=200)
    assert (table.count, table_intact_since_ms(table), read_clean_shutdown_marker(table)) == (0, 200_000, (0, 0))


def test_resized_table_keeps_timestamp(open_table):
    table = open_table()
    write_clean_shutdown_marker(table, 5, 120)
    table.close()
    table = open_table(capacity=128, now=200)
    assert table.capacity == 128
    assert table_intact_since_ms(table) == 100_000
    assert read_clean_shutdown_marker(table) == (5, 120)
    table.close()
    table = open_table(capacity=256, boot=b"the next", now=300)
    assert table_intact_since_ms(table) == 300_000
    assert read_clean_shutdown_marker(table) == (0, 0)
