"""Registrations are loaded in the background: changes, crashes and outages at every step of the load."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from typing import Any

import orjson
import pytest

from proxy.registrar.binding import decode_bindings
from proxy.registrar.edit import LocationEditor
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_STORAGE, DIALOGS_TABLE_ID
from proxy.shm.table_integrity import lacks_stored_records
from proxy.versions.hlc import HybridClock
from tests.support.storage.sqlite_database import NOW, empty_database, phone
from workers.control.commands.command import CommandError
from workers.control.commands.location import LocationCommands
from workers.runtime.child import ChildProcessContext
from workers.settings.registrar_rules import build_registrar_rules
from workers.settings.sections import Config
from workers.storage.location_mirror import LocationSqlMirror
from workers.storage.process import StorageProcess

AORS = [b"u%d@example.com" % number for number in range(7)]
STORED = {(aor, b"sip:old@h") for aor in AORS}


class Node:
    """A storage process in write-through mode that loads two rows per step."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.context, self.table, self.clock = context, context.tables.location, count(100)
        context.eventfds_of_change_readers = [-1] * 8
        self.editor = LocationEditor(self.table, build_registrar_rules(context), HybridClock())
        self.process = StorageProcess(context)

    def restart(self) -> None:
        self.process.database_set.close()
        self.context.tables.storage_status.write(b"")
        self.process = StorageProcess(self.context)

    def restart_with_rows(self, is_intact: bool) -> None:
        self.clear_memory()
        self.execute("DELETE FROM location"), self.execute("DELETE FROM sipherd_removed"), self.restart()
        editor = LocationEditor(self.table, build_registrar_rules(self.context), HybridClock())
        for aor, contact in STORED:
            editor.add_binding(aor, phone(contact), NOW - 99, (NOW - 99) * 1_000)
        self.run(20), self.execute("UPDATE location SET attr = 'theirs'")
        if not is_intact:
            self.clear_memory()
        self.restart()

    def clear_memory(self) -> None:
        for aor in AORS:
            self.table.commit(aor, self.table.read_with_cas_token(aor)[1], None, 0, 0)

    def run(self, ticks: int) -> dict[str, Any]:
        for _ in range(ticks):
            self.process.tick(next(self.clock))
        return dict(orjson.loads(self.context.tables.storage_status.read()))

    def register(self, aor: bytes, contact: bytes) -> None:
        self.editor.add_binding(aor, phone(contact), NOW, time.time_ns() // 1_000_000)

    def execute(self, statement: str) -> list[Any]:
        with closing(sqlite3.connect(self.process.database_set.databases[0].url.database)) as database, database:
            database.text_factory = bytes
            return database.execute(statement).fetchall()

    def in_database(self) -> set[tuple[bytes, bytes]]:
        return {*self.execute("SELECT username || '@' || domain, contact FROM location")}

    def in_memory(self) -> set[tuple[bytes, bytes]]:
        records = self.table.scan(0, 99)[0]
        return {(aor, each.contact) for aor, record in records for each in decode_bindings(record) if each.is_live(NOW)}


@pytest.fixture
def config(tmp_path: Path) -> Config:
    (tmp_path / "rows.db").write_bytes(empty_database())
    return Config.model_validate(
        {
            "node": {"id": 7, "domains": ["example.com"], "runtime_dir": tmp_path},
            "location": {"capacity": 100},
            "dialog": {"enabled": True, "capacity": 100, "db_mode": "delayed"},
            "storage": {"urls": [f"sqlite:///{tmp_path}/rows.db"], "mode": "single-instance-sql-write-through"},
        }
    )


@pytest.fixture
def node(context: ChildProcessContext, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setattr(LocationSqlMirror, "rows_per_page", 2)
    monkeypatch.setattr("workers.storage.mirrored_table.MAX_RECORDS_LOADED_AT_ONCE", 2)
    monkeypatch.setattr("workers.storage.process.NetlinkAddressWatcher", lambda: None)
    node = Node(context)
    yield node
    node.process.database_set.close()


@pytest.mark.slow
@pytest.mark.parametrize("is_intact", [False, True])
@pytest.mark.parametrize("fault", ["none", "crash", "outage"])
def test_changes_during_the_load_are_durable_and_no_row_is_lost(node, is_intact, fault):
    ring, added = node.context.tables.change_ring, {(aor, b"sip:new@h") for aor in AORS[1:]}
    for steps in (1, 2, 4):
        node.restart_with_rows(is_intact)
        status = node.run(steps)
        assert (status["loading"], status["loaded"], status["tables"]) == (True, False, [DIALOGS_TABLE_ID])
        assert lacks_stored_records(node.table) != is_intact
        assert node.process.database_set.load_users([b"u0@example.net"])
        assert node.editor.remove_contact(AORS[0], b"sip:old@h", NOW, time.time_ns() // 1_000_000)
        for aor, contact in added | {(aor, b"sip:old@h") for aor in AORS[3:]}:
            node.register(aor, contact)
        position, expected = ring.head_position, added | STORED - {(AORS[0], b"sip:old@h")}
        if fault == "crash":
            node.restart()
        elif fault == "outage":
            breaker = node.process.database_set.databases[0].breaker
            breaker.is_enabled = False
            node.run(3)
            assert ring.position_processed_by_reader(CHANGE_LOG_READER_ID_FOR_STORAGE) < position
            breaker.is_enabled = True
        node.run(1)
        assert ring.position_processed_by_reader(CHANGE_LOG_READER_ID_FOR_STORAGE) >= position
        assert node.in_database() == expected, "the 200 responses have been released"
        assert node.run(20)["loaded"]
        assert node.in_database() == expected == node.in_memory()
        assert node.execute("SELECT DISTINCT attr FROM location WHERE contact = 'sip:old@h'") == [(b"theirs",)]
        assert not lacks_stored_records(node.table)


def test_table_without_an_index_on_the_user_is_loaded_at_once(node):
    node.restart_with_rows(is_intact=False)
    node.execute("DROP INDEX username_domain_idx")
    assert (node.run(1)["loaded"], node.in_memory()) == (True, STORED)


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("steps", range(5))
def test_user_who_is_removed_during_the_load_keeps_no_registration(node, steps, crashes):
    node.restart_with_rows(is_intact=False)
    node.run(steps)
    for aor in AORS[1:]:
        with suppress(CommandError):
            LocationCommands(node.context).ul_rm("location", aor.decode())
    if crashes:
        node.run(1), node.restart()
    assert node.run(20)["loaded"]
    assert node.in_memory() == node.in_database() == {(AORS[0], b"sip:old@h")}
