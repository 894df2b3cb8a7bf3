"""A table compared with a dict under any sequence of operations, restarts and crashes."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, rule

from proxy.errors import TableFull
from proxy.shm.location_table import LocationTable
from proxy.shm.repair import check_hash_table_consistency, reclaim_leaked_slots
from tests.support.shm.processes import killed_at

KEYS = st.sampled_from([b"k%d" % number for number in range(24)])
PAYLOADS = st.integers(0, 3000).map(lambda length: bytes([length & 0xFF]) * length)
CAPACITY = 16


class TableModel(RuleBasedStateMachine):
    stamps = Bundle("stamps")

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="sipherd-shm-"))
        self.path = str(self.directory / "location")
        self.table = LocationTable.create(self.path, CAPACITY, seed=1)
        self.model: dict[bytes, tuple[bytes, int, int]] = {}
        self.current: dict[bytes, int] = {}

    def teardown(self) -> None:
        self.table.close()
        shutil.rmtree(self.directory)

    @rule(target=stamps, key=KEYS)
    def read(self, key: bytes) -> tuple[bytes, int]:
        payload, cas_token = self.table.read_with_cas_token(key)
        assert payload == (self.model[key][0] if key in self.model else None)
        self.current[key] = cas_token
        return key, cas_token

    @rule(seen=stamps, payload=PAYLOADS, expires_at=st.integers(0, 100), units=st.integers(0, 9))
    def write(self, seen: tuple[bytes, int], payload: bytes, expires_at: int, units: int) -> None:
        key, cas_token = seen
        fresh = self.table.read_with_cas_token(key)[1] == cas_token
        full = cas_token == 0 and fresh and len(self.model) == CAPACITY
        try:
            done = self.table.commit(key, cas_token, payload, expires_at, units)
        except TableFull:
            assert full
            return
        assert (done, full) == (fresh, False)
        if done:
            self.model[key] = (payload, expires_at, units)

    @rule(seen=stamps)
    def delete(self, seen: tuple[bytes, int]) -> None:
        key, cas_token = seen
        fresh = self.table.read_with_cas_token(key)[1] == cas_token
        assert self.table.commit(key, cas_token, None, 0, 0) == fresh
        if fresh:
            self.model.pop(key, None)

    @rule(key=KEYS, payload=PAYLOADS, store=st.integers(1, 40))
    def crash_while_writing(self, key: bytes, payload: bytes, store: int) -> None:
        cas_token = self.table.read_with_cas_token(key)[1]
        if cas_token == 0 and len(self.model) == CAPACITY:
            return
        killed_at(store, lambda: self.table.commit(key, cas_token, payload, 7, 1))
        now = self.table.read_with_cas_token(key)[0]
        before = self.model[key][0] if key in self.model else None
        assert now in (before, payload)
        if self.table.read_with_cas_token(key)[1] != cas_token:
            self.model[key] = (payload, 7, 1)

    @rule(budget=st.integers(1, 5000))
    def sweep(self, budget: int) -> None:
        reclaim_leaked_slots(self.table, budget)

    @rule(now=st.integers(0, 100))
    def expire(self, now: int) -> None:
        keys, cursor = self.table.scan_expired(now, 0, 1000)
        assert cursor == 0
        assert sorted(keys) == sorted(k for k, (_, at, _) in self.model.items() if at <= now)

    @rule(clean=st.booleans())
    def restart(self, clean: bool) -> None:
        self.table.close(clean)
        self.table = LocationTable.open_and_recover(self.path)
        assert self.table.crash_recovery_result is not None
        assert (self.table.crash_recovery_result.records, self.table.crash_recovery_result.dropped) == (
            len(self.model),
            0,
        )

    @invariant()
    def matches_model(self) -> None:
        rows, cursor = self.table.scan(0, 1000)
        assert cursor == 0
        assert sorted(rows) == sorted((key, value[0]) for key, value in self.model.items())
        report = check_hash_table_consistency(self.table)
        assert report.errors == []
        assert report.free_slots + report.record_count + report.leaked_slots == report.total_slots
        assert self.table.total_item_count == sum(units for _, _, units in self.model.values())


TestTableModel = TableModel.TestCase
TestTableModel.settings = settings(
    max_examples=25, stateful_step_count=30, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
