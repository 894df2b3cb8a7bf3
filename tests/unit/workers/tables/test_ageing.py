"""Every shared table ages through churn, changing record sizes, resizes and crashes, and is compared with a dict.

SIPHERD_AGEING_SEEDS sets the number of seeds for each table.
"""

from __future__ import annotations

import os
import random
import re
from contextlib import suppress
from dataclasses import fields
from itertools import count

import pytest

from proxy.errors import TableFull
from proxy.shm import layout
from proxy.shm.compaction import compact_table
from proxy.shm.maintenance import TableMaintenance
from proxy.shm.repair import check_hash_table_consistency, reclaim_leaked_slots
from proxy.shm.table_copy import StoredRecord, export_table
from tests.support.shm.processes import killed_at
from tests.support.shm.slot_tables import CAPACITY, SLOT_TABLES
from workers.runtime.health_problems import list_health_problems
from workers.settings.sections import Config
from workers.tables.file_specs import TableSetupContext
from workers.tables.persistent import open_and_resize_table
from workers.tables.shared_files import SharedTables
from workers.timekeeper.process import TableSweeper

pytestmark = pytest.mark.slow

TABLES = (
    "location",
    "subscriptions",
    "waking",
    "dialogs",
    "answers",
    "destinations",
    "dns",
    "table-rates",
    "bans",
    "directory",
)
SIZES = (3_000, 4_500, 7_000, 9_000, 12_000)  # large, so that a few hundred records fill a table
LAST_HEADER_WORD = layout.HEADER_BYTES - 8
NEVER = 1 << 62
SEEDS = range(int(os.environ.get("SIPHERD_AGEING_SEEDS", "1")))
# Rings, rows by process number, and values that are replaced as a whole: none has keys that come and go.
AGELESS = {
    *("ChangeLogRingBuffer", "InterProcessQueue", "ProcessTable", "WorkerTable", "CallIdToWorkerMap"),
    *("SharedByteString", "SharedClusterState", "SharedDatabaseTableCache"),
    "LeakyBuckets",  # a key has one slot, and takes it from any other
}


@pytest.fixture
def config(config: Config) -> Config:
    settings = {
        "location": {"capacity": 4_000},
        "dialog": {"enabled": True, "capacity": 4_000},
        "flood": {"enabled": True},
    }
    settings |= {"tables": {"rates": {}}, "storage": {"urls": ["sqlite:///x.db"]}, "auth": {"cache": 4_000}}
    return Config.model_validate({"node": config.node, **settings})


def fill(table, size: int) -> list[bytes]:
    keys = []
    with suppress(TableFull):
        for number in count():
            table.commit(b"filler%d" % number, 0, bytes(size), NEVER, 1)
            keys.append(b"filler%d" % number)
    return keys


class AgeingTable:
    """A table, and the dict that it must equal."""

    def __init__(self, setup: TableSetupContext, table_class: type, seed: str) -> None:
        self.setup, self.table_class, self.random = setup, table_class, random.Random(seed)
        self.expected: dict[bytes, StoredRecord] = {}
        self.size = self.random.choice(SIZES)
        self.table = table_class.create(str(setup.directory / "aged"), 4_000, seed=self.random.getrandbits(60))
        self.table.arena.put_u64(LAST_HEADER_WORD, 77)

    def make_record(self, key: bytes) -> StoredRecord:
        payload = self.random.randbytes(self.size + self.random.randrange(50))
        return StoredRecord(key, payload, self.random.getrandbits(40), self.random.randrange(3))

    def write(self, record: StoredRecord) -> bool:
        try:
            assert self.table.commit(record.key, self.table.read_with_cas_token(record.key)[1], *record[1:])
        except TableFull:
            assert self.table.fill_level > 0.9
            return False
        self.expected[record.key] = record
        return True

    def sample(self, share: float) -> list[bytes]:
        return self.random.sample(list(self.expected), int(len(self.expected) * share))

    def grow(self) -> None:
        while self.write(self.make_record(self.random.randbytes(8))):
            pass

    def shrink(self) -> None:
        for key in self.sample(self.random.uniform(0.5, 0.9)):
            assert self.table.commit(key, self.table.read_with_cas_token(key)[1], None, 0, 0)
            del self.expected[key]

    def change_sizes(self) -> None:
        self.size = self.random.choice(SIZES)
        for key in self.sample(0.9):
            self.write(self.make_record(key))

    def maintain_during_writes(self) -> None:
        keys = list(self.expected)
        TableMaintenance(self.table, lambda: keys and self.write(self.make_record(self.random.choice(keys)))).tick(0.0)

    def crash_in_compaction(self) -> None:
        killed_at(self.random.randrange(1, 2_000), compact_table, self.table, lambda: None)

    def crash_in_write(self) -> None:
        for record in map(self.make_record, self.sample(1)[:2]):
            killed_at(self.random.randrange(1, 25), self.write, record)
            if self.table.read(record.key) == record.payload:
                self.expected[record.key] = record

    def restart(self) -> None:
        self.table.close()
        self.table = open_and_resize_table(self.setup, "aged", self.table_class, self.random.choice((3_000, 4_000)))

    def assert_equals_dict(self) -> None:
        assert sorted(export_table(self.table).records) == sorted(self.expected.values())
        assert self.table.arena.u64(LAST_HEADER_WORD) == 77

    def assert_holds_as_much_as_a_new_table(self) -> None:
        reclaim_leaked_slots(self.table, 10**6)
        TableMaintenance(self.table, lambda: None).tick(0.0)
        self.assert_equals_dict()
        report = check_hash_table_consistency(self.table)
        assert (report.errors, report.free_slots + report.record_count) == ([], report.total_slots)
        new = self.table_class.create(str(self.setup.directory / "new"), self.table.capacity)
        with suppress(TableFull):
            for record in self.expected.values():
                new.commit(record.key, 0, *record[1:])
        lost_bytes = (len(fill(new, 16_000)) - len(fill(self.table, 16_000))) * 16_384
        assert lost_bytes <= new.file_size_bytes / 10


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", TABLES)
def test_what_fits_a_new_table_fits_an_old_one(context, tmp_path, name, seed):
    setup = TableSetupContext(tmp_path, context.config, context.log)
    aged = AgeingTable(setup, type(context.tables.hash_tables[name]), f"{name} {seed}")
    steps = [aged.grow, aged.shrink, aged.change_sizes, aged.restart, aged.maintain_during_writes]
    steps += [aged.crash_in_compaction, aged.crash_in_write]
    for step in (aged.grow, *aged.random.sample(steps, len(steps)), aged.change_sizes):
        step()
        aged.assert_equals_dict()
    aged.assert_holds_as_much_as_a_new_table()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("table_class", SLOT_TABLES)
def test_table_with_fixed_slots_keeps_its_capacity(table_class, seed):
    aged, chance, expected = table_class(), random.Random(seed), {}
    for _ in range(60):
        expected = {key: value for key, value in expected.items() if aged.can_retain and chance.random() < 0.3}
        aged.retain(expected)
        while len(expected) < CAPACITY:
            key, value = chance.randbytes(chance.randint(6, 24)).hex().encode(), chance.randint(1, 3)
            if chance.random() < 0.02:
                killed_at(chance.randint(1, chance.choice((3, 20))), aged.store, key, value)
            aged.store(key, value)
            aged.keys.append(key)
            expected[key] = value
        assert {key: aged.load(key) for key in expected} == expected


def test_every_kind_of_shared_table_is_aged(context):
    aged = [*context.tables.hash_tables.values(), *(table_class().table for table_class in SLOT_TABLES)]
    declared = {re.search(r"[A-Z]\w+", field.type)[0] for field in fields(SharedTables)}
    assert declared == {type(table).__name__ for table in aged} | AGELESS


def test_timekeeper_compacts_every_table_and_reports_the_full_ones(context):
    tables, sweeper = context.tables.hash_tables, TableSweeper(context)
    assert sorted(tables) == sorted(TABLES)
    keys = {name: fill(table, 16_000) for name, table in tables.items()}
    sweeper.tick(0.0, 1)
    ((cause, reason),) = list_health_problems({}, context.tables.periodic_task_runs)
    assert (cause, reason.count("is more than 90% full")) == ("capacity", 4)
    for name, table in tables.items():
        for key in set(keys[name]) - set(keys[name][::4]):
            table.commit(key, table.read_with_cas_token(key)[1], None, 0, 0)
    sweeper.tick(1.0, 2)
    assert max(table.fill_level for table in tables.values()) < 0.3
    assert list_health_problems({}, context.tables.periodic_task_runs) == ()
