"""Tests for dialog rows in the database: loading, conflict resolution and rewriting."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, decode_dialog_record, encode_dialog_record
from proxy.dialog.encoding.record import dialog_key, packed_early_and_active_count
from proxy.dialog.encoding.rows import dialog_record_to_sql_row, read_row_version
from proxy.dialog.states import DialogState
from proxy.errors import CorruptRecord
from proxy.limits import counters as counter_ids
from proxy.shm.layout import HEADER_BYTES, TABLE_STATE_OFFSET
from proxy.shm.table_integrity import (
    init_intact_since_timestamp,
    set_intact_since_timestamp_if_unset,
    table_intact_since_ms,
)
from proxy.storage import schema
from tests.support.storage.sqlite_database import empty_database, execute, rescan
from workers.runtime.child import ChildProcessContext
from workers.settings.sections import Config
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database
from workers.storage.dialog_mirror import DialogSqlMirror
from workers.storage.mirror import unix_time_to_record_version

UP = DialogState.CONFIRMED
STARTED = -100


@pytest.fixture
def config(config: Config) -> Config:
    dialog = {"enabled": True, "capacity": 100, "profiles_no_value": ("all",)}
    return Config.model_validate({"node": config.node, "location": config.location, "dialog": dialog})


@pytest.fixture
def mirror(context: ChildProcessContext, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DialogSqlMirror]:
    """Yield the mirror of a node that replicates only dialogs, with time frozen."""
    now, tables = time.time(), context.tables
    monkeypatch.setattr(time, "time", lambda: now)
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda _, content: content == "dialogs")
    tables.process_table.claim_row(0, os.getpid(), "supervisor", int(now) + STARTED)
    (tmp_path / "rows.db").write_bytes(empty_database())
    database = Database(f"sqlite:///{tmp_path}/rows.db", context.log)
    assert tables.dialogs is not None
    assert tables.dialog_profiles is not None
    yield DialogSqlMirror(context, database, tables.dialogs, tables.dialog_profiles)
    database.close()


def call(second: int = 0, number: int = 1, node: int = 7) -> DialogRecord:
    """Return a confirmed dialog that was last changed `second` seconds from now."""
    now = int(time.time())
    dialog_record = DialogRecord(dialog_key(b"call%d" % number, b"a"), node, 1, number, state=UP)
    dialog_record.owner_node, dialog_record.version, dialog_record.timeout_at = (
        node,
        unix_time_to_record_version(now + second),
        now + 600,
    )
    dialog_record.created_ms = dialog_record.answered_ms = (now - 900) * 1_000
    dialog_record.callees = [LegRecord(b"b", b"sip:b@192.0.2.2", state=UP, answered_at_ms=1)]
    dialog_record.profiles = [(b"all", b"")]
    return dialog_record


def store(mirror: DialogSqlMirror, record: DialogRecord, payload: bytes = b"") -> None:
    cas_token = mirror.table.read_with_cas_token(record.key)[1]
    assert mirror.table.commit(record.key, cas_token, payload or encode_dialog_record(record), 0, 0)


def insert(mirror: DialogSqlMirror, record: DialogRecord, **changed: Any) -> None:
    row = schema.dialog_table.insert().values(dialog_record_to_sql_row(record) | changed)
    mirror.database.run_in_transaction(lambda connection: connection.execute(row))


def versions(mirror: DialogSqlMirror) -> list[int]:
    """Flush pending writes and return the dialog versions in the database."""
    mirror.flush()
    return [read_row_version({"vars": row}) for row in execute(mirror, "SELECT vars FROM dialog")]


def test_confirmed_dialogs_are_loaded_with_gauges_and_profiles(mirror):
    table, now = mirror.table, int(time.time())
    damaged, remote, ended = call(), call(80_000, 2, node=9), call(0, 3)
    ended.state = DialogState.DELETED
    store(mirror, damaged, b"x")
    mirror.queue_changed_keys([damaged.key]), mirror.flush()
    insert(mirror, damaged), insert(mirror, remote), insert(mirror, ended)
    assert (mirror.reconcile_with_database(), table.count, table.total_item_count) == (
        2,
        2,
        2 * packed_early_and_active_count(UP),
    )
    assert table.expires_at(remote.key) == now + 600
    assert mirror.profile_table.dialog_counts_by_key_prefix(b"", now) == [(b"all\0", 2, 0)]
    hashes = {table.hash_key(dialog_record.key) for dialog_record in (damaged, remote)}
    assert {*mirror.profile_table.list_dialog_hashes(b"all\0")} == hashes


@pytest.mark.parametrize(
    ("basis", "changed_at", "later", "counts"),
    [(-200, -150, 0, True), (-50, -50, 0, True), (-50, -50, 1, False), (-200, -50, 0, False)],
)
def test_opensips_change_wins_unless_dialog_changed_since_start(mirror, basis, changed_at, later, counts):
    stored = call(changed_at, node=9)
    stored.version += later
    store(mirror, stored), insert(mirror, call(basis, node=9), timeout=stored.timeout_at + 7)
    assert mirror.reconcile_with_database() == counts
    dialog_record = decode_dialog_record(stored.key, mirror.table.read_with_cas_token(stored.key)[0])
    assert (dialog_record.timeout_at - stored.timeout_at, dialog_record.node) == (7 if counts else 0, 9)


def test_dialog_has_exactly_one_row_that_matches_table(mirror):
    store(mirror, stored := call(-9))
    insert(mirror, stored), insert(mirror, stored, dlg_id=1), mirror.reconcile_with_database()
    assert versions(mirror) == [stored.version]
    execute(mirror, "DELETE FROM dialog"), insert(mirror, call(-20)), rescan(mirror)
    assert versions(mirror) == [stored.version], "an outdated row is replaced"
    store(mirror, stored := call(-30)), mirror.queue_changed_keys([stored.key])
    assert versions(mirror) == [stored.version], "the clock was ahead"
    store(mirror, stored := call(-25)), mirror.queue_changed_keys([stored.key])
    mirror.record_version_at_last_shutdown = unix_time_to_record_version(int(time.time()))
    assert versions(mirror) == [stored.version], "its row exists, so it did not end during the downtime"


@pytest.mark.parametrize("state", DialogState)
def test_cold_standby_has_a_row_of_every_call_until_its_cdr_is_copied(mirror, state):
    record, rows_at_copy = call(), []
    record.state, mirror.stores_all_calls = state, True
    mirror.copy_cdrs = lambda _: rows_at_copy.extend(execute(mirror, "SELECT state FROM dialog"))
    store(mirror, record)
    mirror.queue_changed_keys([record.key])
    assert versions(mirror) == [record.version]
    mirror.table.commit(record.key, mirror.table.read_with_cas_token(record.key)[1], None, 0, 0)
    mirror.queue_changed_keys([record.key])
    assert (versions(mirror), rows_at_copy) == ([], [state])


def test_rows_are_rewritten_once_on_request(mirror):
    store(mirror, call()), insert(mirror, call())
    for number in (2, 3):
        insert(mirror, call(90_000, number))  # written with a wrong clock
    written = []
    for is_requested in (False, True, False):
        mirror.needs_full_table_rewrite |= is_requested
        mirror.reconcile_with_database(), mirror.flush()
        written.append(mirror.counters.get(counter_ids.STORAGE_ROWS_WRITTEN))
    assert (written, versions(mirror)) == ([0, 1, 1], [call().version])


def test_locked_dialog_is_logged_and_its_row_kept(mirror, lines):
    table, row = mirror.table, call()
    insert(mirror, row)
    table.lock_stripe(table.hash_key(row.key) & table.lock_stripe_mask)
    mirror.load_rows(next(mirror.read_row_pages(9)))
    table.arena.unlock(table.stripe_lock_offset(table.hash_key(row.key)))
    assert "row not loaded table=dialog key=call1 error=" in lines[-1]
    assert lines[-1].count("row not loaded") == 1
    assert versions(mirror) == [row.version]


def test_dialog_is_stored_even_if_database_rejects_its_characters(mirror):
    trigger = "WHEN NEW.callee_contact LIKE '%ü%' BEGIN SELECT RAISE(ABORT, 'no'); END"
    execute(mirror, f"CREATE TRIGGER judge BEFORE INSERT ON dialog {trigger}")
    non_ascii = call()
    non_ascii.callees = [LegRecord(b"b", "sip:büro@192.0.2.2".encode(), state=UP, answered_at_ms=1)]
    store(mirror, non_ascii), mirror.reconcile_with_database()
    assert versions(mirror) == [non_ascii.version]


def test_unusable_table_is_logged_once_per_outage(mirror, lines):
    for second in (1, 2):
        mirror.reconcile_with_database(), execute(mirror, "ALTER TABLE dialog RENAME TO gone")
        store(mirror, stored := call(second)), mirror.queue_changed_keys([stored.key])
        for step in (mirror.flush, mirror.reconcile_with_database):
            with pytest.raises(DatabaseUnavailable):
                step()
        assert sum("dialogs not written database=sqlite:" in line for line in lines) == second
        execute(mirror, "ALTER TABLE gone RENAME TO dialog")


def test_opensips_change_gets_higher_version_regardless_of_clock(mirror):
    store(mirror, stored := call(50)), insert(mirror, stored, timeout=stored.timeout_at + 7)
    mirror.reconcile_with_database()
    assert decode_dialog_record(stored.key, mirror.table.read_with_cas_token(stored.key)[0]).version > stored.version


def test_stale_row_does_not_revive_locally_ended_dialog(mirror):
    set_intact_since_timestamp_if_unset(mirror.table, time.time() - 50)
    ended, earlier, remote, damaged = (call(0, n, 9 if n == 2 else 7) for n in range(4))
    remote.owner_node = 7
    store(mirror, damaged, b"x")
    for dialog_record in (ended, earlier, remote, damaged):
        dialog_record.created_ms = table_intact_since_ms(mirror.table) - (dialog_record is earlier)
        dialog_record.answered_ms = dialog_record.created_ms + 2_000
        insert(mirror, dialog_record)
    assert (mirror.reconcile_with_database(), mirror.table.read_with_cas_token(ended.key)[0]) == (3, None)


def test_restored_table_loads_the_calls_that_began_after_its_copy_was_made(mirror):
    mirror.table.arena.zero(TABLE_STATE_OFFSET, HEADER_BYTES - TABLE_STATE_OFFSET)
    init_intact_since_timestamp(mirror.table, time.time() + STARTED - 50)
    ended, live = call(0, 1), call(0, 2)
    for seconds, record in enumerate((ended, live), 1):
        record.created_ms = record.answered_ms = table_intact_since_ms(mirror.table) + 1_000 * seconds
        insert(mirror, record)
    mirror.compute_row_changes(ended.key, encode_dialog_record(ended))
    assert (mirror.reconcile_with_database(), mirror.table.read(ended.key)) == (1, None)
    assert mirror.table.commit(live.key, mirror.table.read_with_cas_token(live.key)[1], None, 0, 0)
    assert mirror.reconcile_with_database() == 0, "once it has ended, its row does not revive it"


def test_dialog_whose_row_was_deleted_during_downtime_has_ended(mirror):
    table, (ended, locked), later = mirror.table, (call(-1, n) for n in (1, 2)), call(0, 3)
    mirror.record_version_at_last_shutdown = later.version
    store(mirror, locked), table.lock_stripe(table.hash_key(locked.key) & table.lock_stripe_mask)
    assert mirror.compute_row_changes(locked.key, encode_dialog_record(locked)) is None
    table.arena.unlock(table.stripe_lock_offset(table.hash_key(locked.key)))
    # changed concurrently
    store(mirror, later), mirror.compute_row_changes(later.key, encode_dialog_record(call(-1, 3)))
    store(mirror, ended), mirror.queue_all_records_for_writing()
    assert (versions(mirror), table.count) == ([later.version], 1)


def test_dialog_too_large_for_row_is_logged(mirror, lines, monkeypatch):
    def too_large(_: DialogRecord) -> None:
        raise CorruptRecord("too large")

    monkeypatch.setattr("workers.storage.dialog_mirror.dialog_record_to_sql_row", too_large)
    store(mirror, call()), mirror.reconcile_with_database()
    assert (versions(mirror), mirror.counters.get(counter_ids.ROWS_REJECTED_BY_DATABASE)) == ([], 1)
    assert "row refused table=dialog key=" in lines[-1]
