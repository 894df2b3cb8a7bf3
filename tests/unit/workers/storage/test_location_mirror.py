"""Tests for storing replicated registrations in SQL.

Tombstones have no row, and they win over rows that are loaded.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import DBAPIError

from proxy.limits import counters as counter_ids
from proxy.registrar import row_loading
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.commit import commit_bindings
from proxy.registrar.edit import LocationEditor
from proxy.registrar.layout import TOMBSTONE_FLAG
from proxy.registrar.row_differences import NO_KNOWN_ROWS
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.tombstones import make_binding_tombstone, make_bindings_for_wildcard_contact
from proxy.storage import schema
from proxy.storage.rejected_writes import hash_aor_and_version
from proxy.versions.hlc import HybridClock
from tests.support.storage.sqlite_database import NOW, empty_database, execute, phone, rescan
from tests.support.workers.changed_settings import with_setting
from workers.runtime.child import ChildProcessContext
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.storage import location_mirror
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.contact_tombstones import TOMBSTONE_TABLE_RETRY_S
from workers.storage.database import Database, SqlStatementRejected
from workers.storage.database_clock import DatabaseClock
from workers.storage.location_mirror import LocationSqlMirror
from workers.storage.mirror import WriteBatch, default_sip_domain, unix_time_to_record_version
from workers.storage.mirrored_table import MAX_OBSOLETE_KEYS_IN_WRITE_QUEUE
from workers.storage.row_writer import DELETE_CHUNK_ROWS
from workers.storage.shutdown_marker import write_shutdown_marker

AOR = b"alice@example.com"
MakeMirror = Callable[[], LocationSqlMirror]


@pytest.fixture
def make_mirror(context: ChildProcessContext, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeMirror]:
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda _, content: content == "location")
    url = f"sqlite:///{tmp_path}/rows.db"
    (tmp_path / "rows.db").write_bytes(empty_database())
    databases: list[Database] = []

    def make() -> LocationSqlMirror:
        databases.append(Database(url, context.log))
        return LocationSqlMirror(context, databases[-1])

    yield make
    for database in databases:
        database.close()


@pytest.fixture
def mirror(make_mirror: MakeMirror) -> LocationSqlMirror:
    mirror = make_mirror()
    mirror.reconcile_with_database()
    return mirror


@pytest.fixture
def editor(context: ChildProcessContext) -> LocationEditor:
    rules = RegistrarRules([b"example.com"], node=7, replicated=True)
    return LocationEditor(context.tables.location, rules, HybridClock())


def write(mirror: LocationSqlMirror) -> list[str]:
    mirror.queue_changed_keys([AOR])
    mirror.flush()
    return contacts(mirror)


def contacts(mirror: LocationSqlMirror) -> list[str]:
    query = text("SELECT contact FROM location ORDER BY contact")
    return [row[0] for row in mirror.database.fetch_rows(query)]


def put(mirror: LocationSqlMirror, *bindings: Binding, key: bytes = AOR) -> None:
    """Replace the record's bindings and write them to the database."""
    assert commit_bindings(mirror.table, key, mirror.table.read_with_cas_token(key)[1], [*bindings])
    mirror.queue_changed_keys([key]), mirror.flush()


def changed_at(second: int, binding: Binding) -> Binding:
    """Return `binding`, marked as changed `second` seconds from now."""
    binding.replication_version, binding.modified_at = (unix_time_to_record_version(NOW + second), NOW + second)
    return binding


def stored(context: ChildProcessContext) -> list[Binding]:
    payload = context.tables.location.read_with_cas_token(AOR)[0]
    return [] if payload is None else decode_bindings(payload)


def test_tombstone_deletes_row_and_is_not_stored_as_one(mirror, editor):
    editor.add_binding(AOR, phone(b"sip:a@h1"), NOW, NOW * 1_000)
    editor.add_binding(AOR, phone(b"sip:b@h2"), NOW, NOW * 1_000)
    assert write(mirror) == ["sip:a@h1", "sip:b@h2"]
    assert editor.remove_contact(AOR, b"sip:b@h2", NOW, NOW * 1_000)
    assert write(mirror) == ["sip:a@h1"]
    assert editor.remove_aor(AOR, NOW * 1_000)
    assert write(mirror) == []
    assert not mirror.db_state_by_key[AOR].row_ids_and_versions
    editor.add_binding(AOR, phone(b"sip:b@h2"), NOW, NOW * 1_000)
    assert write(mirror) == ["sip:b@h2"]


@pytest.mark.parametrize(("flow", "by_call_id"), [(0, False), (1, False), (0, True)])
def test_stale_row_does_not_restore_removed_binding(make_mirror, context, editor, flow, by_call_id):
    """The server stops before the row is deleted, and restarts with its previous table."""
    context.config = with_setting(context.config, "registrar", "match_call_id", by_call_id)
    mirror = make_mirror()
    mirror.reconcile_with_database()
    commit_bindings(context.tables.location, AOR, 0, [phone(b"sip:a@h1", flow)])
    assert write(mirror) == ["sip:a@h1"]
    if by_call_id:
        assert editor.remove_contact(AOR, b"sip:a@h1", NOW, NOW * 1_000)
    else:
        assert editor.remove_aor(AOR, NOW * 1_000)
    make_mirror().reconcile_with_database()
    assert [binding.flags for binding in stored(context)] == [TOMBSTONE_FLAG]


def test_loaded_row_gets_local_origin_and_no_future_version(mirror, make_mirror, context):
    """The row was written without a version, or with a clock that was ahead."""
    table = context.tables.location
    commit_bindings(table, AOR, 0, [phone(b"sip:a@h1"), phone(b"sip:b@h1")])
    write(mirror)
    for kv_store in ("NULL", f'\'{{"_v":"{(NOW + 3_000) * 1_000 << 16:016x}"}}\''):
        table.commit(AOR, table.read_with_cas_token(AOR)[1], None, 0, 0)
        query = text(f"UPDATE location SET kv_store = {kv_store}")
        mirror.database.run_in_transaction(lambda connection, query=query: connection.execute(query))
        make_mirror().reconcile_with_database()
        assert [loaded.origin_node for loaded in stored(context)] == [7, 7]
        for loaded in stored(context):
            assert 0 < loaded.replication_version <= int(time.time() + 1) * 1_000 << 16
            assert encode_bindings([loaded])


# -- Commits with unknown outcome, and late commits -----------------------------------------------


def test_unacknowledged_commit_is_treated_as_possibly_applied(mirror, context, monkeypatch):
    """A phone unregisters during the outage, which leaves no tombstone on a standalone node."""
    transaction = mirror.database.run_in_transaction
    editor = LocationEditor(context.tables.location, RegistrarRules([b"example.com"], node=7), HybridClock())

    def lose(*work, **more):
        transaction(*work, **more)
        raise DatabaseUnavailable

    for key in (b"bob@example.com", AOR):
        (editor.add_binding(key, phone(b"sip:%b@h1" % key[:1]), NOW, NOW * 1_000), mirror.queue_changed_keys([key]))
    with monkeypatch.context() as patched:
        patched.setattr(mirror.database, "run_in_transaction", lose)
        with pytest.raises(DatabaseUnavailable):
            write(mirror)
    assert contacts(mirror) == ["sip:a@h1", "sip:b@h1"]
    assert editor.remove_aor(AOR, NOW * 1_000)
    assert stored(context) == []
    assert write(mirror) == ["sip:b@h1"]


def test_late_committed_removal_is_still_read(mirror, make_mirror, editor):
    """The removal record carries the time at which its transaction began."""
    editor.add_binding(AOR, phone(b"sip:a@h1"), NOW, NOW * 1_000)
    write(mirror)
    other = make_mirror()
    # the database's clock counts
    mirror.clock.fetch_server_time = other.clock.fetch_server_time = lambda _: NOW + 9_000
    other.reconcile_with_database()
    assert other.tombstone_table.read_new_tombstones() == []
    assert editor.remove_aor(AOR, NOW * 1_000)
    write(mirror)
    execute(mirror, "UPDATE sipherd_removed SET noted_at = noted_at - 29")
    assert [aor for aor, _ in other.tombstone_table.read_new_tombstones()] == [AOR]
    assert other.tombstone_table.read_new_tombstones() == [], "each removal is read once"


@pytest.mark.parametrize(("ahead_s", "left"), [(20, []), (500, ["sip:a@h1"])])
def test_removal_from_node_with_clock_far_ahead_is_ignored(mirror, context, editor, ahead_s, left):
    editor.add_binding(AOR, phone(b"sip:a@h1"), NOW, NOW * 1_000)
    tombstone = make_binding_tombstone(phone(b"sip:a@h1"), NOW, 8)
    tombstone.replication_version = unix_time_to_record_version(int(time.time()) + ahead_s)
    mirror.database.run_in_transaction(lambda each: mirror.tombstone_table.write(each, [(AOR, tombstone)]))
    mirror.poll_remote_changes()
    remaining = [binding.contact.decode() for binding in stored(context) if not binding.flags & TOMBSTONE_FLAG]
    assert remaining == left


def test_binding_removed_by_peer_during_outage_is_not_rewritten(mirror, context):
    """Its row is missing, just like rows that the database may have lost."""
    commit_bindings(context.tables.location, AOR, 0, [phone(b"sip:a@h1")])
    write(mirror)
    mirror.start_rescan()
    tombstone = make_binding_tombstone(phone(b"sip:a@h1"), NOW, 8)
    tombstone.replication_version = unix_time_to_record_version(NOW + 2)
    mirror.database.run_in_transaction(lambda each: mirror.tombstone_table.write(each, [(AOR, tombstone)]))
    execute(mirror, "DELETE FROM location")
    while mirror.continue_rescan():
        pass
    mirror.flush()
    assert (contacts(mirror), [binding.flags for binding in stored(context)]) == ([], [TOMBSTONE_FLAG])


def test_returning_node_drops_bindings_without_row_but_keeps_tombstones(mirror, context):
    live, tombstone = phone(b"sip:a@h1"), make_binding_tombstone(phone(b"sip:a@h2"), NOW, 7)
    live.replication_version = tombstone.replication_version = unix_time_to_record_version(NOW - 9)
    mirror.record_version_at_last_shutdown = unix_time_to_record_version(NOW)
    assert mirror.compute_row_changes(AOR, encode_bindings([live])) is None, "it expires at the same moment"
    commit_bindings(context.tables.location, AOR, 0, [live, tombstone, changed_at(0, phone(b"sip:since@h"))])
    assert write(mirror) == ["sip:since@h"]
    assert [binding.flags for binding in stored(context)] == [TOMBSTONE_FLAG, 0]


def test_flow_written_by_peer_is_deleted_whatever_its_contact(mirror, make_mirror):
    other, table = make_mirror(), mirror.table
    other.reconcile_with_database()
    commit_bindings(table, AOR, 0, [phone(b"sip:a@h1", 1), phone(b"sip:b@h1", 2)])
    assert write(mirror) == ["sip:a@h1", "sip:b@h1"]
    tombstone = make_binding_tombstone(phone(b"sip:a@h2", 1), NOW, 8)
    tombstone.replication_version = unix_time_to_record_version(NOW + 2)
    commit_bindings(table, AOR, table.read_with_cas_token(AOR)[1], [tombstone])
    assert write(other) == ["sip:b@h1"]


def test_rows_are_deleted_even_without_removals_table(mirror, editor, lines, monkeypatch):
    editor.add_binding(AOR, phone(b"sip:a@h1"), NOW, NOW * 1_000)
    write(mirror)
    execute(mirror, "DROP TABLE sipherd_removed")
    assert editor.remove_aor(AOR, NOW * 1_000)
    assert write(mirror) == []
    usable = [mirror.tombstone_table.is_table_accessible]
    # the database is not accessed
    mirror.tombstone_table.write(None, [(AOR, stored(mirror.process_context)[0])])
    for seconds in (TOMBSTONE_TABLE_RETRY_S - 5, TOMBSTONE_TABLE_RETRY_S + 5):
        later = time.monotonic() + seconds
        with monkeypatch.context() as patched:
            patched.setattr(time, "monotonic", lambda later=later: later)
            assert mirror.tombstone_table.read_new_tombstones() == []
        usable.append(mirror.tombstone_table.is_table_accessible)
    assert usable == [False, False, True], "the table is created again"
    assert sum("cannot share deleted registrations" in line for line in lines) == 1
    execute(mirror, "DROP TABLE sipherd_removed"), mirror.poll_remote_changes()
    assert sum("cannot share deleted registrations" in line for line in lines) == 2


def test_removals_are_recorded_on_retry_after_deadlock(mirror, editor):
    editor.add_binding(AOR, phone(b"sip:a@h1"), NOW, NOW * 1_000)
    write(mirror)
    assert editor.remove_aor(AOR, NOW * 1_000)
    attempts, lost = [], DBAPIError("", {}, Exception(1213, "a deadlock"))

    def lose(*arguments: object) -> None:
        if "INTO sipherd_removed" in str(arguments[2]):
            attempts.append(1)
            if len(attempts) == 1:
                raise lost

    event.listen(mirror.database.engine, "before_cursor_execute", lose)
    assert write(mirror) == []
    assert (len(attempts), mirror.tombstone_table.is_table_accessible) == (2, True)


def test_removal_record_is_kept_for_longest_registration(make_mirror, context):
    mirror = make_mirror()
    # as after a reload
    context.config = with_setting(context.config, "registrar", "max_expires", 20_000)
    context.config = context.config.model_copy(
        update={"push": SimpleNamespace(supported_providers=True, max_expires=30_000)}
    )
    retention_s, started_at = context.config.max_registration_seconds, int(time.time())
    mirror.clock.fetch_server_time = lambda _: started_at
    mirror.tombstone_table.create_table_if_missing()
    insert = text("INSERT INTO sipherd_removed VALUES (:id, x'00', x'00', 1, :noted_at)")
    for number, age in enumerate((retention_s - 60, retention_s + 60)):
        values = {"id": number, "noted_at": started_at - age}
        mirror.database.run_in_transaction(lambda each, values=values: each.execute(insert, values))
    mirror.reconcile_with_database()
    assert mirror.database.fetch_rows(text("SELECT id FROM sipherd_removed")) == [(0,)]
    for seconds, left in ((30, [0]), (120, [])):  # old records are purged once a minute
        execute(mirror, "UPDATE sipherd_removed SET noted_at = 1")
        mirror.clock.fetch_server_time = lambda _, seconds=seconds: started_at + seconds
        mirror.poll_remote_changes()
        assert execute(mirror, "SELECT id FROM sipherd_removed") == left


@pytest.mark.parametrize("by_call_id", [False, True])
def test_contacts_distinguished_by_call_id_are_loaded_separately(make_mirror, context, by_call_id):
    context.config = with_setting(context.config, "registrar", "match_call_id", by_call_id)
    first, second = phone(b"sip:a@h1"), phone(b"sip:a@h1")
    second.call_id = b"another"
    table, mirror = context.tables.location, make_mirror()
    mirror.reconcile_with_database()
    commit_bindings(table, AOR, 0, [first, second] if by_call_id else [first])
    assert len(write(mirror)) == 1 + by_call_id
    if not by_call_id:
        execute(mirror, "UPDATE location SET callid = 'another'")
    else:
        table.commit(AOR, table.read_with_cas_token(AOR)[1], None, 0, 0)
    make_mirror().reconcile_with_database()
    assert len(stored(context)) == 1 + by_call_id


def test_row_stored_as_ascii_is_deleted_with_its_binding(mirror, context):
    """The database rejects non-ASCII characters."""
    trigger = "WHEN NEW.user_agent LIKE '%ü%' BEGIN SELECT RAISE(ABORT, 'no'); END"
    execute(mirror, f"CREATE TRIGGER judge BEFORE INSERT ON location {trigger}")
    table, non_ascii = context.tables.location, phone(b"sip:a@h1")
    non_ascii.user_agent = "Büro".encode()
    commit_bindings(table, AOR, 0, [non_ascii])
    assert write(mirror) == write(mirror) == ["sip:a@h1"]
    assert mirror.counters.get(counter_ids.STORAGE_ROWS_WRITTEN) == 1
    table.commit(AOR, table.read_with_cas_token(AOR)[1], None, 0, 0)
    mirror.queue_all_records_for_writing(), mirror.flush()
    assert contacts(mirror) == []


def test_bindings_added_and_removed_during_outage_use_no_memory(mirror, editor):
    editor.add_binding(AOR, phone(b"sip:a@h1"), NOW, NOW * 1_000)
    removed = [b"%d" % number for number in range(MAX_OBSOLETE_KEYS_IN_WRITE_QUEUE)]
    mirror.queue_changed_keys([AOR, *removed])
    assert len(mirror.keys_to_write) == MAX_OBSOLETE_KEYS_IN_WRITE_QUEUE + 1
    # rows that have yet to be deleted
    mirror.db_state_by_key[b"x"] = mirror.db_state_by_key[b"y"] = NO_KNOWN_ROWS
    mirror.queue_changed_keys([b"x", b"y", b"another"])
    assert [*mirror.keys_to_write] == [AOR, b"x", b"y"]


def test_stripe_or_whole_table_can_be_marked_pending(mirror, monkeypatch):
    table, keys = mirror.table, {b"u%d" % number for number in range(9)}
    monkeypatch.setattr("workers.storage.mirrored_table.RECORDS_PER_TABLE_SCAN_BATCH", 2)
    for key in keys:
        commit_bindings(table, key, 0, [phone(b"sip:a@h")])
    mirror.queue_all_records_for_writing()
    assert {*mirror.keys_to_write} == keys
    mirror.flush()
    stripes = {key: table.hash_key(key) & table.lock_stripe_mask for key in keys}
    mirror.queue_all_records_in_lock_stripe(last := max(stripes.values()))
    assert {*mirror.keys_to_write} == {key for key in keys if stripes[key] == last}


def test_many_records_are_processed_in_batches_with_heartbeats(make_mirror, editor, monkeypatch):
    """Otherwise a process that reads or writes 100,000 records would be considered hung."""
    mirror, seen = make_mirror(), []
    table, keys = mirror.table, [b"u%d@example.com" % number for number in range(5)]
    for name in ("RECORDS_PER_TRANSACTION", "MEMORY_RECORDS_PER_RESCAN_STEP", "ROWS_PER_RESCAN_STEP"):
        monkeypatch.setattr(f"workers.storage.mirror.{name}", 2)
    monkeypatch.setattr(LocationSqlMirror, "rows_per_page", 2)
    monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: seen.append((table.count, len(contacts(mirror)))))
    for key in keys:
        editor.add_binding(key, phone(b"sip:a@h1"), NOW, (NOW - 9) * 1_000)
    mirror.queue_changed_keys(keys), mirror.flush()
    execute(mirror, "UPDATE location SET contact_id = substr(username, 2)")  # consecutive IDs
    for key in keys:
        table.commit(key, table.read_with_cas_token(key)[1], None, 0, 0)
    assert mirror.reconcile_with_database() == 5
    assert seen == [(5, 2), (5, 4), (5, 5), (0, 5), (0, 5), (2, 5), (4, 5), (5, 5)]
    mirror.flush()
    execute(mirror, "DELETE FROM location")
    mirror.start_rescan()
    assert [mirror.continue_rescan(), mirror.continue_rescan(), len(mirror.keys_to_write)] == [True, True, 2]
    del mirror.db_state_by_key[[*mirror.db_state_by_key][2]]  # it has expired meanwhile
    while mirror.continue_rescan():
        pass
    assert len(mirror.keys_to_write) == 4


def test_row_written_during_rescan_is_not_considered_missing(mirror, editor):
    mirror.start_rescan()
    assert mirror.continue_rescan()
    editor.add_binding(AOR, phone(b"sip:a@h1"), NOW, int(time.time() + 5) * 1_000)
    write(mirror)
    while mirror.continue_rescan():
        pass
    assert not mirror.keys_to_write


@pytest.mark.parametrize(
    ("event_", "expected"), [("loaded", "abc"), ("removal received", "bc"), ("removed while we were stopped", "bc")]
)
def test_concurrent_register_and_database_change_are_both_kept(mirror, context, editor, monkeypatch, event_, expected):
    """A worker changes the record between the mirror's read and its commit."""
    table, module = mirror.table, row_loading if event_ == "loaded" else location_mirror
    name = "commit_bindings" if event_ == "removed while we were stopped" else "commit_location_record"
    commit = getattr(module, name)

    def come_between(*change: object) -> bool:
        monkeypatch.setattr(module, name, commit)
        editor.add_binding(AOR, phone(b"sip:c@h"), NOW, (NOW + 9) * 1_000)
        return commit(*change)

    for contact in (b"sip:a@h", b"sip:b@h"):
        editor.add_binding(AOR, phone(contact), NOW, NOW * 1_000)
    write(mirror)
    monkeypatch.setattr(module, name, come_between)
    if event_ == "loaded":
        table.commit(AOR, table.read_with_cas_token(AOR)[1], None, 0, 0)
    elif event_ == "removal received":
        tombstone = make_binding_tombstone(phone(b"sip:a@h"), NOW, 8)
        tombstone.replication_version = unix_time_to_record_version(NOW + 2)
        mirror.database.run_in_transaction(lambda each: mirror.tombstone_table.write(each, [(AOR, tombstone)]))
    else:
        execute(mirror, "DELETE FROM location WHERE contact = 'sip:a@h'")
        monkeypatch.setattr(
            "workers.storage.mirror.consume_shutdown_marker", lambda *_: unix_time_to_record_version(NOW + 2)
        )
    mirror.reconcile_with_database()
    written = write(mirror)
    remaining = sorted(binding.contact.decode() for binding in stored(context) if not binding.flags & TOMBSTONE_FLAG)
    assert remaining == written == [f"sip:{user}@h" for user in expected]


@pytest.mark.parametrize(
    ("kv_store", "modified", "is_foreign"),
    [
        ("NULL", "2026-01-01 00:00:00", True),
        ("replace(kv_store, '_', 'x')", "2026-01-01 00:00:00", True),
        ("kv_store", "2026-01-01 00:00:00", False),
        ("NULL", schema.NEVER_MODIFIED_TIMESTAMP, False),  # inserted manually
    ],
)
def test_rows_of_other_programs_are_detected(mirror, kv_store, modified, is_foreign):
    put(mirror, changed_at(0, phone(b"sip:a@h1")))
    execute(mirror, f"UPDATE location SET kv_store = {kv_store}, last_modified = '{modified}'")
    mirror.reconcile_with_database()
    assert mirror.clock.uses_local_time == is_foreign


def test_row_for_locked_record_is_logged_and_kept(mirror, make_mirror, lines):
    table = mirror.table
    commit_bindings(table, AOR, 0, [phone(b"sip:a@h1")])
    write(mirror)
    table.commit(AOR, table.read_with_cas_token(AOR)[1], None, 0, 0)
    other = make_mirror()
    table.lock_stripe(table.hash_key(AOR) & table.lock_stripe_mask)
    other.load_rows(next(other.read_row_pages(9)))
    table.arena.unlock(table.stripe_lock_offset(table.hash_key(AOR)))
    assert "row not loaded table=location key=alice@example.com error=" in lines[-1]
    assert write(other) == ["sip:a@h1"]
    put(mirror, changed_at(0, phone(b"sip:a@h1")))
    tombstone = changed_at(1, make_binding_tombstone(phone(b"sip:a@h1"), NOW, 8))
    mirror.database.run_in_transaction(lambda each: mirror.tombstone_table.write(each, [(AOR, tombstone)]))
    table.lock_stripe(table.hash_key(AOR) & table.lock_stripe_mask)
    mirror.poll_remote_changes()  # a removal must not crash the process either
    table.arena.unlock(table.stripe_lock_offset(table.hash_key(AOR)))


@pytest.mark.parametrize("is_new", [False, True])
def test_unreadable_removals_table_is_logged_once_and_skipped(mirror, make_mirror, lines, is_new):
    execute(mirror, "ALTER TABLE sipherd_removed RENAME COLUMN id TO other")
    mirror = make_mirror() if is_new else mirror
    for _ in range(2):
        mirror.reconcile_with_database() if is_new else mirror.poll_remote_changes()
    (logged,) = (line for line in lines if "cannot share deleted registrations" in line)
    assert 'reason="no such column: sipherd_removed.id" remedy="sipherd db upgrade"' in logged
    assert not mirror.tombstone_table.is_table_accessible


@pytest.mark.parametrize(("is_local", "written"), [(False, "00:00:07"), (True, "09:00:07")])
def test_timestamps_use_local_time_alongside_opensips_rows(tokyo, is_local, written):
    clock = DatabaseClock(create_engine("sqlite://").dialect)
    clock.uses_local_time = is_local
    assert clock.to_datetime_string(7) == f"1970-01-01 {written}"
    assert clock.to_unix_time(clock.to_datetime_string(7)) == 7


def test_rows_are_written_in_order_and_partially_updated_unless_shared(mirror, monkeypatch):
    """Two nodes that lock rows in the same order cannot deadlock."""
    keys, table = ([b"u%d@example.com" % number for number in range(DELETE_CHUNK_ROWS + 1)], mirror.table)
    execute(mirror, "CREATE TABLE seen (name, number)")
    events = [(operation, "location", "contact_id") for operation in ("INSERT", "UPDATE", "DELETE")]
    for change, name, number in (*events, ("INSERT", "sipherd_removed", "id")):
        row = "OLD" if change == "DELETE" else "NEW"
        trigger_body = f"BEGIN INSERT INTO seen VALUES ('{name}', {row}.{number}); END"
        execute(mirror, f"CREATE TRIGGER {change}_{name} AFTER {change} ON {name} {trigger_body}")

    def is_written_whole(binding: Binding) -> bool:
        execute(mirror, "UPDATE location SET user_agent = 'old'")
        execute(mirror, "DELETE FROM seen")
        for key in keys:
            commit_bindings(table, key, table.read_with_cas_token(key)[1], [binding])
        mirror.queue_changed_keys(keys), mirror.flush()
        for name in ("location", "sipherd_removed"):
            numbers = execute(mirror, f"SELECT number FROM seen WHERE name = '{name}'")
            assert numbers == sorted(numbers)
        return "old" not in execute(mirror, "SELECT user_agent FROM location")

    results = [is_written_whole(changed_at(second, phone(b"sip:a@h"))) for second in (1, 2, 3)]
    execute(mirror, "UPDATE location SET kv_store = NULL WHERE username = 'u1'")
    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now)
    results += [is_written_whole(changed_at(second, phone(b"sip:a@h"))) for second in (4, 5)]
    now += 20
    results.append(is_written_whole(changed_at(6, phone(b"sip:a@h"))))
    assert results == [True, False, False, True, True, False]
    assert is_written_whole(changed_at(7, make_binding_tombstone(phone(b"sip:a@h"), NOW, 7))), (
        "all bindings have been removed"
    )
    counted = (
        counter_ids.STORAGE_ROWS_WRITTEN,
        counter_ids.STORAGE_FAILURES,
        counter_ids.TABLE_COMPARISONS_WITH_DATABASE,
    )
    assert [*map(mirror.counters.get, counted)] == [6 * len(keys), 0, 1]


def test_new_removals_are_read_and_all_of_them_on_full_comparison(mirror, make_mirror):
    other, bob = make_mirror(), b"bob@example.com"
    other.reconcile_with_database()
    for second in (1, 2):
        for key in (AOR, bob):
            tombstones = [make_binding_tombstone(phone(uri), NOW, 7) for uri in (b"sip:a@h", b"sip:b@h")]
            put(mirror, *(changed_at(second, tombstone) for tombstone in tombstones), key=key)
        assert sorted(key for key, _ in other.tombstone_table.read_new_tombstones()) == [AOR, AOR, bob, bob]
    other.tombstone_table.create_table_if_missing()
    assert len(other.tombstone_table.read_new_tombstones()) == 4
    execute(mirror, "UPDATE sipherd_removed SET noted_at = noted_at - 100, version = 1")
    assert other.tombstone_table.read_new_tombstones() == [], "old removals are not read every second"
    put(mirror), put(mirror, changed_at(0, phone(b"sip:a@h")), key=bob)
    other.reconcile_with_database()
    assert other.table.read_with_cas_token(AOR)[0] is None, "no tombstone is stored for an unknown AoR"
    assert all(binding.flags & TOMBSTONE_FLAG for binding in decode_bindings(other.table.read_with_cas_token(bob)[0]))


@pytest.mark.parametrize(("user", "has_index"), [(b"a" * 70, True), (b"\xfc", True), (b"alice", False)])
def test_removing_all_contacts_also_deletes_earlier_rows_of_peers(mirror, make_mirror, user, has_index):
    """Without an index the table is not searched for those rows, because it may be large."""
    if not has_index:
        execute(mirror, "DROP INDEX username_domain_idx")
    other, key, (tombstone,) = (make_mirror(), user + b"@example.com", make_bindings_for_wildcard_contact())
    other.reconcile_with_database()
    put(mirror, changed_at(0, phone(b"sip:bob@h")), key=b"bob@example.com")
    commit_bindings(
        other.table,
        b"bob@example.com",
        other.table.read_with_cas_token(b"bob@example.com")[1],
        [changed_at(1, make_binding_tombstone(tombstone, NOW, 8))],
    )
    other.queue_changed_keys([b"bob@example.com"])
    put(mirror, changed_at(0, phone(b"sip:before@h")), changed_at(2, phone(b"sip:later@h")), key=key)
    put(mirror, changed_at(0, phone(b"sip:namesake@h")), key=user + b"@b.example")
    put(other, changed_at(1, make_binding_tombstone(tombstone, NOW, 8)), key=key)
    left = ["sip:before@h", "sip:bob@h", "sip:later@h", "sip:namesake@h"]
    assert contacts(mirror) == left[2 * has_index :]


@pytest.mark.parametrize("left", [[], [make_binding_tombstone(phone(b"sip:a@h"), NOW, 7)]])
def test_opensips_only_columns_are_kept_until_binding_is_removed(mirror, left):
    put(mirror, changed_at(0, phone(b"sip:a@h")))
    execute(mirror, "UPDATE location SET attr = 'theirs'"), mirror.reconcile_with_database()
    put(mirror, changed_at(1, phone(b"sip:a@h")))
    assert execute(mirror, "SELECT attr FROM location") == ["theirs"]
    (put(mirror, *(changed_at(2, binding) for binding in left)), put(mirror, changed_at(3, phone(b"sip:a@h"))))
    assert execute(mirror, "SELECT attr FROM location") == [None]


@pytest.mark.parametrize(
    ("contact", "local_second", "row_second", "expected"),
    [  # this server started at -100
        (b"sip:a@h", -200, -300, [-100]),
        (b"sip:a@h", -200, -50, [-50]),
        (b"sip:a@h", -200, -200, [-200]),
        (b"sip:a@h", -50, -300, [-50]),
        (b"sip:b@h", -200, -300, [-300, -200]),
    ],
)
def test_opensips_row_is_newer_than_bindings_from_before_start(
    tokyo, mirror, make_mirror, context, contact, local_second, row_second, expected
):
    put(mirror, changed_at(row_second, phone(b"sip:a@h")))
    written = time.strftime("%F %T", time.localtime(NOW + row_second))
    assert execute(mirror, "SELECT last_modified FROM location") == [written]
    execute(mirror, "UPDATE location SET kv_store = NULL")
    commit_bindings(
        mirror.table, AOR, mirror.table.read_with_cas_token(AOR)[1], [changed_at(local_second, phone(contact))]
    )
    context.tables.process_table.claim_row(0, os.getpid(), "supervisor", NOW - 100)
    (started := make_mirror()).reconcile_with_database()
    assert sorted(binding.replication_version for binding in stored(context)) == [
        unix_time_to_record_version(NOW + n) for n in expected
    ]
    assert (mirror.clock.uses_local_time, started.clock.uses_local_time) == (False, True)


def test_corrupt_record_keeps_row_and_is_replaced_by_manual_row(mirror, context):
    put(mirror, changed_at(0, phone(b"sip:a@h")))
    mirror.table.commit(AOR, mirror.table.read_with_cas_token(AOR)[1], b"damaged", 0, 0)
    assert write(mirror) == ["sip:a@h"]
    by_hand = "contact_id = 0, kv_store = NULL, last_modified = '1900-01-01 00:00:01'"
    execute(mirror, f"UPDATE location SET {by_hand}"), mirror.reconcile_with_database()
    assert [binding.contact for binding in stored(context)] == [b"sip:a@h"]


@pytest.mark.parametrize(
    ("change", "use_domain"), [("contact_id = 7", False), ("kv_store = NULL", False), ("kv_store = NULL", True)]
)
def test_returning_node_recognizes_its_rows_by_id_or_version(make_mirror, context, monkeypatch, change, use_domain):
    context.config = with_setting(context.config, "registrar", "match_call_id", True)
    context.config = with_setting(context.config, "storage", "use_domain", use_domain)
    monkeypatch.setattr("workers.storage.mirror.consume_shutdown_marker", lambda *_: unix_time_to_record_version(NOW))
    mirror, binding = make_mirror(), changed_at(-9, phone(b"sip:a@h"))
    binding.replication_version += 1
    put(mirror, binding)
    execute(mirror, f"UPDATE location SET {change}")
    mirror.reconcile_with_database()
    assert (write(mirror), mirror.table.count) == (["sip:a@h"], 1)
    put(mirror, binding, changed_at(-8, phone(b"sip:b@h")))  # replicated from another node only now
    assert contacts(mirror) == ["sip:a@h", "sip:b@h"]


def test_rescan_reconciles_each_contact_separately(mirror, make_mirror, context):
    first = [changed_at(-9 + n, phone(b"sip:%d@h" % n)) for n in range(3)]
    put(mirror, *first)
    execute(mirror, "DELETE FROM location WHERE contact = 'sip:0@h'"), rescan(mirror)
    assert (len(contacts(mirror)), mirror.counters.get(counter_ids.STORAGE_ROWS_WRITTEN)) == (3, 3 + 1)
    (other := make_mirror()).reconcile_with_database()
    remote, local = changed_at(-2, phone(b"sip:1@h")), changed_at(-1, phone(b"sip:2@h"))
    remote.origin_node = 8
    put(other, first[0], remote, first[2])
    commit_bindings(mirror.table, AOR, mirror.table.read_with_cas_token(AOR)[1], [*first[:2], local])
    rescan(mirror)
    assert [(binding.origin_node, binding.modified_at - NOW) for binding in stored(context)] == [
        (7, -9),
        (8, -2),
        (7, -1),
    ]
    assert sum(f"{local.replication_version:x}" in row for row in execute(mirror, "SELECT kv_store FROM location"))


def test_standalone_node_accepts_row_up_to_a_day_ahead(make_mirror, context, monkeypatch):
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda *_: False)
    mirror = make_mirror()
    put(mirror, changed_at(80_000, phone(b"sip:a@h")))
    (commit_bindings(mirror.table, AOR, mirror.table.read_with_cas_token(AOR)[1], []), mirror.reconcile_with_database())
    assert [binding.replication_version for binding in stored(context)] == [unix_time_to_record_version(NOW + 80_000)]
    put(mirror, changed_at(160_000, phone(b"sip:a@h")))
    (commit_bindings(mirror.table, AOR, mirror.table.read_with_cas_token(AOR)[1], []), mirror.reconcile_with_database())
    assert stored(context)[0].replication_version <= unix_time_to_record_version(int(time.time()) + 86_400), (
        "at most one day ahead"
    )


def test_set_aside_clears_state_and_opensips_2_schema_is_rejected(mirror):
    (
        put(mirror, phone(b"sip:a@h")),
        mirror.queue_changed_keys([AOR]),
        mirror.start_rescan(),
        mirror.stop_writing_to_database(),
    )
    assert (mirror.is_in_sync, mirror.db_state_by_key, mirror.keys_to_write, mirror.continue_rescan()) == (
        False,
        {},
        {},
        False,
    )
    with pytest.raises(DatabaseUnavailable, match="is a date"):
        mirror.load_rows([{"expires": datetime(2020, 1, 1)}])


def test_default_domain_is_first_listen_address(context):
    listeners = (Endpoint("::1", 5060), Endpoint("127.0.0.1", 5060))
    context.config = with_setting(with_setting(context.config, "node", "domains", ()), "listen", "udp", listeners)
    assert default_sip_domain(context) == b"[::1]"


def test_only_newer_rows_are_loaded_and_rows_go_with_their_binding(mirror, context):
    over, table = changed_at(-9, phone(b"sip:over@h")), mirror.table
    over.expires_at = NOW - 1
    (put(mirror, over, key=b"bob"), commit_bindings(table, b"bob", table.read_with_cas_token(b"bob")[1], []))
    put(mirror, changed_at(0, phone(b"sip:a@h", 1)), changed_at(0, phone(b"sip:b@h")))
    moved = changed_at(1, phone(b"sip:moved@h", 1))  # the same flow
    commit_bindings(table, AOR, table.read_with_cas_token(AOR)[1], [moved, stored(context)[1]])
    assert (mirror.reconcile_with_database(), table.count, len(stored(context))) == (0, 1, 2)
    put(mirror), write(mirror)
    counted = map(mirror.counters.get, (counter_ids.STORAGE_TRANSACTIONS, counter_ids.STORAGE_ROWS_DELETED))
    assert (contacts(mirror), *counted) == ([], 3, 3)


def test_rejected_row_keeps_previous_row_and_each_is_reported(mirror):
    names = [b"sip:%d@h" % number for number in range(3)]
    put(mirror, *(changed_at(-n, phone(name)) for n, name in enumerate(names)))
    (execute(mirror, "UPDATE location SET contact_id = substr(contact, 5, 1)"), mirror.reconcile_with_database())
    trigger = "BEFORE INSERT ON location BEGIN SELECT RAISE(ABORT, 'no'); END"
    execute(mirror, f"CREATE TRIGGER judge {trigger}")
    put(mirror, *(changed_at(n, phone(name)) for n, name in enumerate(names, 1)))
    assert len(contacts(mirror)) == 3
    piece = WriteBatch()
    piece.tombstones = [(AOR, changed_at(n, phone(b"sip:gone@h"))) for n in (4, 5)]
    mirror.on_write_rejected(AOR, piece, SqlStatementRejected("no"))
    assert mirror.hashes_of_rejected_writes == {
        hash_aor_and_version(AOR, unix_time_to_record_version(NOW + n)) for n in range(1, 6)
    }


def test_rows_without_domain_get_default_only_if_use_domain_is_off(make_mirror, context):
    for use_domain, key in ((True, b"bob"), (False, AOR)):
        context.config = with_setting(context.config, "storage", "use_domain", use_domain)
        put(mirror := make_mirror(), changed_at(0, phone(b"sip:a@h")), key=key)
        assert not any(execute(mirror, "SELECT domain FROM location"))
        assert (mirror.reconcile_with_database(), mirror.table.count) == (0, 1)
        put(mirror, key=key)


def test_binding_whose_row_was_deleted_during_downtime_is_removed(mirror, context):
    put(mirror, changed_at(-9, phone(b"sip:a@h")))
    write_shutdown_marker([mirror.database], context.config.node.id, [mirror.table])
    execute(mirror, "DELETE FROM location"), mirror.reconcile_with_database()
    assert (write(mirror), stored(context)) == ([], [])


@pytest.mark.parametrize("change", ["RENAME TO gone", "RENAME COLUMN kv_store TO gone"])
def test_database_with_incompatible_location_table_is_unavailable(mirror, change):
    execute(mirror, f"ALTER TABLE location {change}")
    with pytest.raises(DatabaseUnavailable, match="no such"):
        mirror.reconcile_with_database()
    assert mirror.database.breaker.consecutive_failure_count


def test_row_refreshed_by_peer_survives_local_expiry(mirror):
    put(mirror, changed_at(0, phone(b"sip:a@h")))
    local, remote = (f"{unix_time_to_record_version(NOW + second):016x}" for second in (0, 1))
    execute(mirror, f"UPDATE location SET kv_store = replace(kv_store, '{local}', '{remote}')")
    put(mirror)
    assert contacts(mirror) == ["sip:a@h"]
