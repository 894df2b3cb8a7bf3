"""Crashes before each store while a worker changes a policy table; other workers continue."""

from __future__ import annotations

import pytest

from proxy.limits import counters as counter_ids
from proxy.script_tables.table import KeyValueTableContext, ScriptTable
from proxy.shm.process_table import ProcessTable
from proxy.shm.repair import check_hash_table_consistency, reclaim_leaked_slots
from proxy.shm.script_records import SharedKeyValueStore
from proxy.versions.hlc import HybridClock
from tests.support.shm.processes import crash_points

NOW_MS = 1_700_000_000_000
CHANGES = {
    "increment": (lambda table: table.increment("k"), 7, 8),
    "first": (lambda table: table.increment("new"), None, 1),
    "set": (lambda table: table.set("k", b"text"), 7, b"text"),
    "setdefault": (lambda table: table.setdefault("new", b"text"), None, b"text"),
    "remove": (lambda table: table.remove("k"), 7, None),
}


@pytest.mark.parametrize("change", CHANGES)
def test_crash_leaves_the_old_or_the_new_value(tmp_path, change):
    action, old, new = CHANGES[change]
    key = "new" if old is None else "k"
    values = []
    for number, kill in enumerate(crash_points(8)):
        path = str(tmp_path / f"{number}.table")
        records = SharedKeyValueStore.create(path, 64, seed=7)
        counters = ProcessTable.create(None, 1, counter_ids.COUNTER_COUNT).counters(0)
        writer = KeyValueTableContext(1, HybridClock(), lambda: NOW_MS, counters)
        table = ScriptTable("x", records, 60, writer)
        table.set("k", 7)
        table.set("other", b"untouched")
        kill(action, table)
        values.append(table.get(key))
        assert table.get("other") == b"untouched"
        assert table.increment("counted") == 1
        reclaim_leaked_slots(records, 1_000_000)
        assert check_hash_table_consistency(records).ok
        records.close()
        again = SharedKeyValueStore.open_and_recover(path)
        assert ScriptTable("x", again, 60, writer).get(key) == values[-1]
        again.close()
    assert values == [old] * values.count(old) + [new] * values.count(new)
    assert (values[0], values[-1]) == (old, new)
