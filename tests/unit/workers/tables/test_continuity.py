"""Tests for the timestamp since which a table is known to have missed no change."""

from __future__ import annotations

import pytest

from proxy.shm.location_table import LocationTable
from proxy.shm.record_loss import (
    init_no_records_lost_since,
    last_shutdown_token_and_time,
    mark_no_records_lost_since,
    no_records_lost_since_ms,
    record_clean_shutdown,
)
from workers.settings.sections import Config
from workers.tables.file_specs import SharedFileOpenContext
from workers.tables.persistent import open_and_resize_table

BOOT = b"this boot"


@pytest.fixture
def open_table(tmp_path, log):
    """Return a function that opens the location table as a server starting in `boot` would."""

    def opened(capacity=64, boot=BOOT, now=100.0):
        opening = SharedFileOpenContext(tmp_path, Config(), log, boot)
        table = open_and_resize_table(
            opening, "location.table", LocationTable, capacity, lambda payload: 1
        )
        init_no_records_lost_since(table, now)
        return table

    return opened


def test_new_table_is_complete_since_its_creation(open_table):
    """A missing call that began after that time has ended; one that began before it was lost."""
    table = open_table(now=100.25)
    assert no_records_lost_since_ms(table) == 100_250
    mark_no_records_lost_since(table, 200)
    assert no_records_lost_since_ms(table) == 100_250


def test_timestamp_written_by_earlier_version_is_honoured(open_table):
    """The earlier version stores whole seconds, and resets them after a power failure."""
    table = open_table(now=100.25)
    table.arena.put_u64(616, 301)
    assert no_records_lost_since_ms(table) == 301_000
    before = table.arena.copy(0, 4_096)
    table.set_legacy_no_loss_until_time(400)
    mark_no_records_lost_since(table, 500)
    assert table.arena.copy(0, 4_096) == before, (
        "unchanged, so that the earlier version deletes no rows after a rollback"
    )


def test_power_failure_resets_timestamp_once(open_table):
    open_table().close(clean=True)
    table = open_table(boot=b"another", now=150)
    assert no_records_lost_since_ms(table) == 100_000, "the shutdown was clean"
    record_clean_shutdown(table, 5, 120)
    table.close()
    table = open_table(boot=b"the next", now=200.5)
    assert last_shutdown_token_and_time(table) == (0, 0)
    mark_no_records_lost_since(table, 300)
    assert no_records_lost_since_ms(table) == 200_500, (
        "a restart of the storage process changes nothing"
    )


def test_dropping_corrupt_record_resets_timestamp(open_table):
    """The record's database row then restores it instead of being deleted."""
    table = open_table()
    assert table.commit(b"alice", 0, b"record", 0, 1)
    record_clean_shutdown(table, 5, 120)
    table.arena.put(
        table.slabs.read_linked_slot_offset(table.bucket_head_offset(table.hash_key(b"alice")))
        + 40,
        b"?",
    )
    table.close(clean=True)
    table = open_table(now=200)
    assert (table.count, no_records_lost_since_ms(table), last_shutdown_token_and_time(table)) == (
        0,
        200_000,
        (0, 0),
    )


def test_resized_table_keeps_timestamp(open_table):
    table = open_table()
    record_clean_shutdown(table, 5, 120)
    table.close()
    table = open_table(capacity=128, now=200)
    assert table.capacity == 128
    assert no_records_lost_since_ms(table) == 100_000
    assert last_shutdown_token_and_time(table) == (5, 120)
    table.close()
    table = open_table(capacity=256, boot=b"the next", now=300)
    assert no_records_lost_since_ms(table) == 300_000
    assert last_shutdown_token_and_time(table) == (0, 0)
