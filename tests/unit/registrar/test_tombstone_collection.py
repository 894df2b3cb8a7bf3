"""Tombstones take a part of the table and no more: what is registered comes first."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from proxy.errors import LockTimeout
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.registrar.tombstone_collection import TombstoneCollector, is_crowded
from proxy.registrar.tombstones import tombstone_of
from proxy.shm.location_table import LocationTable

CAPACITY = 160
SHARE = CAPACITY // 4
ALL = CAPACITY - CAPACITY // 16
NOW = 1_700_000_000
C1 = b"sip:alice@198.51.100.7"


@pytest.fixture
def table(tmp_path: Path) -> Iterator[LocationTable]:
    made = LocationTable.create(str(tmp_path / "location.table"), CAPACITY)
    yield made
    made.close()


def bury(table: LocationTable, version: int) -> None:
    gone = tombstone_of(Binding(C1), NOW, 7)
    earlier = tombstone_of(Binding(b"sip:earlier"), NOW, 7)  # the newest of a record counts
    gone.version = version
    commit_bindings(table, b"gone%d@x" % version, 0, [earlier, gone])


def register(table: LocationTable, number: int) -> None:
    live = Binding(C1)
    live.version, live.origin = 1, 7
    commit_bindings(table, b"live%d@x" % number, 0, [live])


def versions(table: LocationTable) -> list[int]:
    names = [key for key, _ in table.scan(0, 10 * CAPACITY)[0]]
    return sorted(int(name[4:-2]) for name in names if name.startswith(b"gone"))


def walk(graves: TombstoneCollector, settled: int, limit: int = 10 * CAPACITY) -> int:
    """Turns until nothing is left to do."""
    removed = 0
    for _ in range(200):
        removed += graves.tick(settled, limit)
    return removed


def test_a_share_of_the_table_is_theirs(table):
    for number in range(1, SHARE + 1):
        bury(table, number)
    assert not is_crowded(table)
    assert walk(TombstoneCollector(table), settled=1000) == 0
    bury(table, SHARE + 1)
    assert is_crowded(table)


@pytest.mark.parametrize("limit", [1, 7, 10 * CAPACITY])
def test_those_that_every_node_has_go_first(table, limit):
    for number in range(1, SHARE + 11):
        bury(table, number)
    graves = TombstoneCollector(table)
    settled = SHARE + 6
    walk(graves, settled, limit)
    assert not is_crowded(table)
    assert set(versions(table)) >= set(range(settled, SHARE + 11))
    assert graves.forgotten == 0


def test_then_the_oldest(table):
    for number in range(1, SHARE + 11):
        bury(table, number)
    graves = TombstoneCollector(table)
    # one walk to see how old they are, one to act
    assert [graves.tick(1, 10 * CAPACITY) for _ in range(2)] == [0, 10]
    assert graves.forgotten == 10
    assert versions(table) == list(range(11, SHARE + 11))
    for number in range(SHARE + 11, SHARE + 21):  # more come, and it looks at a few at a time
        bury(table, number)
    table.commit(b"unreadable@x", 0, b"garbage", NOW, 1)
    assert walk(graves, 1, limit=5) == 10
    assert versions(table) == list(range(21, SHARE + 21))


def test_what_was_seen_of_a_crowd_that_has_gone_counts_no_more(table):
    for number in range(1, SHARE + 11):
        bury(table, number)
    graves = TombstoneCollector(table)
    graves.tick(0, 10 * CAPACITY), graves.tick(0, SHARE // 2)
    assert graves.under_way
    for number in versions(table):
        key = b"gone%d@x" % number
        table.commit(key, table.snapshot(key)[1], None, 0, 0)
    assert (graves.tick(0, 1), graves.under_way) == (0, False)
    for first in (1, 101):
        for number in range(first, first + SHARE + 2):
            bury(table, number)
    assert [graves.tick(0, 10 * CAPACITY) for _ in range(2)] == [0, SHARE + 4]
    assert versions(table) == list(range(103, SHARE + 103))


def test_the_last_of_the_room_is_for_phones(table):
    for number in range(ALL - 5):
        register(table, number)
    for number in range(1, 10):
        bury(table, number)
    graves = TombstoneCollector(table)
    walk(graves, settled=0)
    assert (graves.forgotten, versions(table)) == (4, [5, 6, 7, 8, 9])
    for number in range(ALL - 5, CAPACITY - 5):
        register(table, number)
    walk(graves, settled=0)
    assert (versions(table), graves.tick(0, 1), graves.under_way) == ([], 0, False)
    assert table.gauges() == (CAPACITY - 5, CAPACITY - 5)


class Other:
    """A table that does one thing in another way."""

    def __init__(self, table: LocationTable, **way: object) -> None:
        self.table = table
        self.__dict__ |= way

    def __getattr__(self, name: str) -> object:
        return getattr(self.table, name)


def test_what_has_changed_meanwhile_stays(table):
    for number in range(1, SHARE + 3):
        bury(table, number)
    graves = TombstoneCollector(table)
    scan = table.scan(0, 10 * CAPACITY)
    _, stamp = table.snapshot(b"gone1@x")
    live = Binding(C1)
    live.version, live.origin = 1, 7
    assert commit_bindings(table, b"gone1@x", stamp, [live])
    graves.table = Other(table, scan=lambda *_: scan)  # as it was a moment ago
    assert graves.tick(2, 10) == 0
    assert table.gauges() == (1, 1)


def test_a_lock_that_is_held_costs_a_walk(table):
    for number in range(1, SHARE + 3):
        bury(table, number)

    def held(*record: object) -> bool:
        raise LockTimeout("held")

    graves = TombstoneCollector(Other(table, commit=held))
    assert walk(graves, settled=1000) == graves.forgotten == 0
    assert walk(TombstoneCollector(table), settled=1000) == SHARE + 2


def test_what_is_only_elsewhere_takes_no_slot_of_a_crowded_table(registrar):
    registrar.use(replicated=True)
    table = registrar.table
    for number in range(table.capacity // 4 + 1):
        bury(table, number + 1)
    for contact, expires in ((b"*", b"Expires: 0"), (b"<" + C1 + b">;expires=0", b"Expires: 9")):
        count = table.count
        assert registrar.register(b"Contact: " + contact, expires).status == 200
        assert table.count == count
    assert registrar.register(b"Contact: <" + C1 + b">", cseq=2).status == 200
    registrar.register(b"Contact: <sip:alice@198.51.100.8>;expires=0", cseq=3)
    assert len(registrar.bindings()) == 2, "a record that is there has room"
