"""What a table says of the time since which it has missed nothing."""

from __future__ import annotations

import pytest

from proxy.shm.continuity import farewell_of, leave, resume, vouch, whole_since
from proxy.shm.location_table import LocationTable
from workers.settings.sections import Config
from workers.tables.opening import Opening
from workers.tables.persistent import open_sized

BOOT = b"this boot"


@pytest.fixture
def lasting(tmp_path, log):
    """Opens one file with room for so many, as a server does that starts in a certain boot."""

    def opened(capacity=64, boot=BOOT, now=100.0):
        opening = Opening(tmp_path, Config(), log, boot)
        table = open_sized(opening, "location.table", LocationTable, capacity, lambda payload: 1)
        resume(table, now)
        return table

    return opened


def test_a_new_table_vouches_from_this_moment_on(lasting):
    """A call of the first second that is not in it has ended; one of the second before was lost."""
    table = lasting(now=100.25)
    assert whole_since(table) == 100_250
    vouch(table, 200)
    assert whole_since(table) == 100_250


def test_what_an_earlier_version_has_written_counts(lasting):
    """It knows whole seconds, and began anew after a power cut."""
    table = lasting(now=100.25)
    table.arena.put_u64(616, 301)
    assert whole_since(table) == 301_000
    before = table.arena.copy(0, 4_096)
    table.touch(400)
    vouch(table, 500)
    assert table.arena.copy(0, 4_096) == before, "nor does it delete rows after an undone upgrade"


def test_a_power_cut_counts_once(lasting):
    lasting().close(clean=True)
    table = lasting(boot=b"another", now=150)
    assert whole_since(table) == 100_000, "it was switched off in good order"
    leave(table, 5, 120)
    table.close()
    table = lasting(boot=b"the next", now=200.5)
    assert farewell_of(table) == (0, 0)
    vouch(table, 300)
    assert whole_since(table) == 200_500, "the storage process that begins anew changes nothing"


def test_a_record_that_was_dropped_as_damaged_has_not_ended(lasting):
    """So its row in the database brings it back, instead of being deleted."""
    table = lasting()
    assert table.commit(b"alice", 0, b"record", 0, 1)
    leave(table, 5, 120)
    table.arena.put(table.slabs.follow(table.bucket_at(table.hash_of(b"alice"))) + 40, b"?")
    table.close(clean=True)
    table = lasting(now=200)
    assert (table.count, whole_since(table), farewell_of(table)) == (0, 200_000, (0, 0))


def test_a_table_of_another_size_goes_on_with_it(lasting):
    table = lasting()
    leave(table, 5, 120)
    table.close()
    table = lasting(capacity=128, now=200)
    assert table.capacity == 128
    assert whole_since(table) == 100_000
    assert farewell_of(table) == (5, 120)
    table.close()
    table = lasting(capacity=256, boot=b"the next", now=300)
    assert whole_since(table) == 300_000
    assert farewell_of(table) == (0, 0)
