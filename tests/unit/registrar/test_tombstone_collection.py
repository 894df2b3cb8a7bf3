"""Tombstones may use only part of the location table; registrations have priority."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from proxy.errors import LockTimeout
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.registrar.tombstone_collection import TombstoneCollector, has_excess_tombstones
from proxy.registrar.tombstones import make_binding_tombstone
from proxy.shm.location_table import LocationTable

CAPACITY = 160
SHARE = CAPACITY // 4
ALL = CAPACITY - CAPACITY // 16
NOW = 1_700_000_000
C1 = b"sip:alice@198.51.100.7"


@pytest.fixture
def table(tmp_path: Path) -> Iterator[LocationTable]:
    location_table = LocationTable.create(str(tmp_path / "location.table"), CAPACITY)
    yield location_table
    location_table.close()


def add_tombstone(table: LocationTable, version: int) -> None:
    tombstone = make_binding_tombstone(Binding(C1), NOW, 7)
    # the newest tombstone of a record counts
    earlier = make_binding_tombstone(Binding(b"sip:earlier"), NOW, 7)
    tombstone.replication_version = version
    commit_bindings(table, b"gone%d@x" % version, 0, [earlier, tombstone])


def register(table: LocationTable, number: int) -> None:
    live = Binding(C1)
    live.replication_version, live.origin_node = 1, 7
    commit_bindings(table, b"live%d@x" % number, 0, [live])


def versions(table: LocationTable) -> list[int]:
    names = [key for key, _ in table.scan(0, 10 * CAPACITY)[0]]
    return sorted(int(name[4:-2]) for name in names if name.startswith(b"gone"))


def collect(collector: TombstoneCollector, settled: int, limit: int = 10 * CAPACITY) -> int:
    """Tick the collector until it is idle; return the number of records removed."""
    removed = 0
    for _ in range(200):
        removed += collector.delete_excess_in_next_batch(settled, limit)
    return removed


def test_tombstones_may_use_a_quarter_of_the_table(table):
    for number in range(1, SHARE + 1):
        add_tombstone(table, number)
    assert not has_excess_tombstones(table)
    assert collect(TombstoneCollector(table), settled=1000) == 0
    add_tombstone(table, SHARE + 1)
    assert has_excess_tombstones(table)


@pytest.mark.parametrize("limit", [1, 7, 10 * CAPACITY])
def test_tombstones_known_to_all_nodes_are_removed_first(table, limit):
    for number in range(1, SHARE + 11):
        add_tombstone(table, number)
    collector = TombstoneCollector(table)
    settled = SHARE + 6
    collect(collector, settled, limit)
    assert not has_excess_tombstones(table)
    assert set(versions(table)) >= set(range(settled, SHARE + 11))
    assert collector.deleted_before_replication_count == 0


def test_oldest_tombstones_are_removed_next(table):
    for number in range(1, SHARE + 11):
        add_tombstone(table, number)
    collector = TombstoneCollector(table)
    # The first scan collects ages and the second removes.
    assert [collector.delete_excess_in_next_batch(1, 10 * CAPACITY) for _ in range(2)] == [0, 10]
    assert collector.deleted_before_replication_count == 10
    assert versions(table) == list(range(11, SHARE + 11))
    for number in range(SHARE + 11, SHARE + 21):  # add more, then scan in small steps
        add_tombstone(table, number)
    table.commit(b"unreadable@x", 0, b"garbage", NOW, 1)
    assert collect(collector, 1, limit=5) == 10
    assert versions(table) == list(range(21, SHARE + 21))


def test_scan_state_is_reset_when_the_table_is_no_longer_crowded(table):
    for number in range(1, SHARE + 11):
        add_tombstone(table, number)
    collector = TombstoneCollector(table)
    (collector.delete_excess_in_next_batch(0, 10 * CAPACITY), collector.delete_excess_in_next_batch(0, SHARE // 2))
    assert collector.is_scanning
    for number in versions(table):
        key = b"gone%d@x" % number
        table.commit(key, table.read_with_cas_token(key)[1], None, 0, 0)
    assert (collector.delete_excess_in_next_batch(0, 1), collector.is_scanning) == (0, False)
    for first in (1, 101):
        for number in range(first, first + SHARE + 2):
            add_tombstone(table, number)
    assert [collector.delete_excess_in_next_batch(0, 10 * CAPACITY) for _ in range(2)] == [0, SHARE + 4]
    assert versions(table) == list(range(103, SHARE + 103))


def test_last_free_slots_are_reserved_for_registrations(table):
    for number in range(ALL - 5):
        register(table, number)
    for number in range(1, 10):
        add_tombstone(table, number)
    collector = TombstoneCollector(table)
    collect(collector, settled=0)
    assert (collector.deleted_before_replication_count, versions(table)) == (4, [5, 6, 7, 8, 9])
    for number in range(ALL - 5, CAPACITY - 5):
        register(table, number)
    collect(collector, settled=0)
    assert (versions(table), collector.delete_excess_in_next_batch(0, 1), collector.is_scanning) == ([], 0, False)
    assert table.count_aors_and_bindings() == (CAPACITY - 5, CAPACITY - 5)


class TableOverride:
    """A table proxy that overrides selected methods."""

    def __init__(self, table: LocationTable, **overrides: object) -> None:
        self.table = table
        self.__dict__ |= overrides

    def __getattr__(self, name: str) -> object:
        return getattr(self.table, name)


def test_record_changed_during_the_scan_is_kept(table):
    for number in range(1, SHARE + 3):
        add_tombstone(table, number)
    collector = TombstoneCollector(table)
    scan = table.scan(0, 10 * CAPACITY)
    _, cas_token = table.read_with_cas_token(b"gone1@x")
    live = Binding(C1)
    live.replication_version, live.origin_node = 1, 7
    assert commit_bindings(table, b"gone1@x", cas_token, [live])
    collector.table = TableOverride(table, scan=lambda *_: scan)  # a stale scan result
    assert collector.delete_excess_in_next_batch(2, 10) == 0
    assert table.count_aors_and_bindings() == (1, 1)


def test_lock_timeout_postpones_removal_to_a_later_scan(table):
    for number in range(1, SHARE + 3):
        add_tombstone(table, number)

    def time_out(*record: object) -> bool:
        raise LockTimeout("held")

    collector = TombstoneCollector(TableOverride(table, commit=time_out))
    assert collect(collector, settled=1000) == collector.deleted_before_replication_count == 0
    assert collect(TombstoneCollector(table), settled=1000) == SHARE + 2


def test_crowded_table_stores_no_tombstone_for_an_unknown_aor(registrar):
    registrar.use(replicated=True)
    table = registrar.table
    for number in range(table.capacity // 4 + 1):
        add_tombstone(table, number + 1)
    for contact, expires in ((b"*", b"Expires: 0"), (b"<" + C1 + b">;expires=0", b"Expires: 9")):
        count = table.count
        assert registrar.register(b"Contact: " + contact, expires).status == 200
        assert table.count == count
    assert registrar.register(b"Contact: <" + C1 + b">", cseq=2).status == 200
    registrar.register(b"Contact: <sip:alice@198.51.100.8>;expires=0", cseq=3)
    assert len(registrar.bindings()) == 2, "an existing record still gets a tombstone"
