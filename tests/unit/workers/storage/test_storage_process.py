"""Tests for the storage process on real SQLite files: when it writes, and to which database."""

from __future__ import annotations

import os
import select
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from copy import copy
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import orjson
import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError

from loadtests.phones.wire import build_register
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.encoding.decoded import decode_dialog_record as decode_call
from proxy.dialog.encoding.layout import FLAG_OPTIONS_PING_CALLER
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.encoding.rows import dialog_record_to_sql_row
from proxy.dialog.states import DialogState
from proxy.dialog.tracker import DialogTracker
from proxy.features.lookups.sql_query import encode_sql_query, encode_sql_write
from proxy.limits import counters as counter_ids
from proxy.limits.bounds import MAX_SQL_RESULT_BYTES, MAX_SQL_ROWS
from proxy.registrar.binding import decode_bindings
from proxy.registrar.edit import LocationEditor
from proxy.registrar.row_differences import compute_contact_ids_for_bindings
from proxy.registrar.rows import LocationRow
from proxy.registrar.tombstones import make_binding_tombstone
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_STORAGE, DIALOGS_TABLE_ID, LOCATION_TABLE_ID
from proxy.shm.table_integrity import read_clean_shutdown_marker
from proxy.sip.address import Address
from proxy.storage import schema
from proxy.storage.queries import (
    FieldValues,
    QueryKind,
    QueryResultPart,
    QueryStatus,
    StorageQuery,
    decode_query_result_chunk,
    encode_storage_query,
)
from proxy.storage.status import persisted_deletions_watermark
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import in_dialog_request, invite, response
from tests.support.servers.process_harness import wait_for
from tests.support.storage.key_value_store import MemoryStore, Server
from tests.support.storage.opensips_dialogs import opensips_row
from tests.support.storage.sqlite_database import lose_connection, phone
from tests.support.workers.changed_settings import with_setting
from workers.runtime import cdr_follower
from workers.runtime.child import ChildProcessContext
from workers.runtime.dialogs import create_dialog_tracker
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.user_cache import get_subscriber_cache
from workers.settings.gateways import GatewaySetSettings
from workers.settings.node import NodeSettings
from workers.settings.phones import RegistrarSettings
from workers.settings.registrar_rules import build_registrar_rules
from workers.settings.sections import Config
from workers.storage import (
    database_set,
    dialog_mirror,
    policy_sql_pool,
    process,
    row_writer,
)
from workers.storage.cdr_tables import CdrTableWriter
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database
from workers.storage.database_set import MAX_CHANGE_QUEUEING_DELAY_S
from workers.storage.location_mirror import LocationSqlMirror
from workers.storage.mirror import unix_time_to_record_version
from workers.storage.policy_sql import PolicySqlSession
from workers.storage.policy_sql_pool import PolicySqlJob
from workers.storage.process import (
    DATABASE_RETRY_INTERVAL_S,
    MAX_IDLE_SLEEP_S,
    QUERY_RESULT_RESEND_INTERVAL_S,
    StorageProcess,
)
from workers.storage.setup import create_tables
from workers.storage.shutdown_marker import consume_shutdown_marker, write_shutdown_marker
from workers.storage.user_scanner import Revocation, UserChanges
from workers.tables.users import DOMAIN_CACHED_TABLE_ID

WRITE_BACK, WRITE_THROUGH = "single-instance-sql-write-back", "single-instance-sql-write-through"


class Storage:
    """Storage process with helpers to register phones, set up calls and inspect two databases."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.context, self.now = context, 100.0
        context.eventfds_of_change_readers = [-1] * 8
        self.begin()
        self.editor = LocationEditor(context.tables.location, build_registrar_rules(context), HybridClock())

    def begin(self) -> None:
        self.process = StorageProcess(self.context)

    def end(self) -> None:
        self.process.database_set.close()
        if self.process.virtual_ip_takeover_watcher._address_watcher is not None:
            self.process.virtual_ip_takeover_watcher._address_watcher.close()

    def register(self, user: str) -> None:
        now = int(time.time())
        self.editor.add_binding(f"{user}@example.com".encode(), phone(b"sip:a@h"), now, now * 1_000)

    def advance(self, seconds: float = 0.0) -> None:
        """Advance time and run the process until it is idle."""
        self.now += seconds
        while self.process.tick(self.now):
            pass

    def play(self, seconds: float = 0.0) -> list[set[str]]:
        """Advance time and return the registered usernames in each database."""
        self.advance(seconds)
        return [self.users(database=number) for number in (0, 1)]

    def call(self, number: int = 1) -> DialogTracker:
        """Create an answered call and return its dialog tracker."""
        tracker = create_dialog_tracker(self.context, HybridClock())
        tracker.store.set_time(time.time_ns() // 1_000_000)
        call = tracker.create(invite(number), b"s:1")
        call.on_answer(response(200, number=number), b"s:2", b"192.0.2.2:5060")
        return tracker

    def execute(self, statement: str, *values: object, database: int = 0) -> list[Any]:
        """Run `statement` as another database client and return the rows."""
        url = self.context.config.storage.urls[database]
        with closing(sqlite3.connect(url.removeprefix("sqlite:///"))) as plain, plain:
            return plain.execute(statement, values).fetchall()

    def put(self, row: LocationRow, database: int = 0) -> None:
        """Insert a dialog row as another database client."""
        marks = ", ".join("?" * len(row))
        statement = f"INSERT INTO dialog ({', '.join(row)}) VALUES ({marks})"
        self.execute(statement, *row.values(), database=database)

    def reject_rows(self, text: str, column: str = "username", database: int = 0) -> None:
        """Make a database reject new location rows whose `column` equals `text`."""
        trigger = f"WHEN NEW.{column} = '{text}' BEGIN SELECT RAISE(ABORT, 'no'); END"
        statement = f"CREATE TRIGGER judge_{column} BEFORE INSERT ON location {trigger}"
        self.execute(statement, database=database)

    def fail(self, piece: str, code: int) -> list[str]:
        """Make the first database fail statements containing `piece` with a MySQL error.

        Return the list of matched texts; clearing it ends the failures.
        """

        def fail_matching(_: Any, __: Any, statement: str, *___: Any) -> None:
            if any(each in statement for each in pieces):
                raise DBAPIError("", {}, Exception(code, "words"))

        pieces = [piece]
        event.listen(self.process.database_set.databases[0].engine, "before_cursor_execute", fail_matching)
        return pieces

    def users(self, table: str = "location", column: str = "username", database: int = 0) -> set[Any]:
        """Return the values of a column, or an empty set if the table does not exist."""
        if not self.execute("SELECT 1 FROM sqlite_master WHERE name = ?", table, database=database):
            return set()
        return {row[0] for row in self.execute(f"SELECT {column} FROM {table}", database=database)}

    def query(self, kind: QueryKind, *fields: int | bytes) -> list[FieldValues]:
        """Send a query to the storage process and return the result rows, if any."""
        return [row for part in self.query_parts(kind, *fields) for row in part.rows]

    def query_parts(self, kind: QueryKind, *fields: int | bytes) -> list[QueryResultPart]:
        """Send a query to the storage process and return the result parts with their status."""
        encoded = [field if isinstance(field, bytes) else b"%d" % field for field in fields]
        query = encode_storage_query(StorageQuery(kind, 0, 0, [*encoded]))
        assert self.context.tables.storage_query_inbox.push(0, b"", 0, query)
        self.advance()
        messages = [data for *_, data in self.context.tables.inbox(0).pop_batch(9)]
        return [decode_query_result_chunk(data[1:]) for data in messages if data[0] == InternalMessage.STORAGE_RESULT]

    @property
    def status(self) -> dict[str, Any]:
        page: dict[str, Any] = orjson.loads(self.context.tables.storage_status.read())
        return page


@pytest.fixture
def settings() -> dict[str, Any]:
    return {}


@pytest.fixture(scope="module")
def empty(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    """Return the contents of an SQLite file with empty tables."""
    file = tmp_path_factory.mktemp("empty") / "empty.db"
    create_tables(f"sqlite:///{file}")
    return file.read_bytes()


@pytest.fixture
def config(tmp_path: Path, settings: dict[str, Any], empty: bytes) -> Config:
    node = NodeSettings(id=7, domains=("example.com", "b.example"), runtime_dir=tmp_path)
    urls = [f"sqlite:///{tmp_path}/{name}.db" for name in ("one", "two")]
    for url in urls:
        Path(url.removeprefix("sqlite:///")).write_bytes(empty)
    dialog = {"enabled": True, "capacity": 100, "db_update_period": 30, "profiles": ("caller",)}
    if calls := settings.get("calls"):
        dialog["db_mode"] = calls
    storage = {"urls": urls, "mode": WRITE_THROUGH, **settings}
    storage.pop("calls", None)
    auth = {"enabled": storage.pop("auth", False)}
    registrar = {"match_call_id": storage.pop("match_call_id", False)}
    sections = {"node": node, "storage": storage, "dialog": dialog, "registrar": registrar}
    sections |= {"auth": auth, "location": {"capacity": 1_000}}
    return Config.model_validate(sections)


@pytest.fixture
def storage(context: ChildProcessContext) -> Iterator[Storage]:
    instance = Storage(context)
    yield instance
    instance.end()


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_register_is_confirmed_once_binding_is_written(storage, monkeypatch):
    """The confirmation does not wait for dialogs that are written as well."""
    storage.play()
    storage.register("alice")
    ring, stores, seen = storage.context.tables.change_ring, storage.process.database_set, []

    def record(event: object) -> None:
        seen.append((event, ring.position_processed_by_reader(CHANGE_LOG_READER_ID_FOR_STORAGE) == ring.head_position))

    def flush(table_id: int) -> bool:
        record(table_id)
        return type(stores).flush(stores, table_id)

    monkeypatch.setattr(stores, "flush", flush)
    monkeypatch.setattr(
        storage.process.log_of_writes_rejected_by_db, "publish_rejected_writes", lambda _, at: record(("refused", at))
    )
    assert storage.play() == [{"alice"}, set()]
    assert seen == [(LOCATION_TABLE_ID, False), (("refused", ring.head_position), False), (DIALOGS_TABLE_ID, True)]
    messages = storage.context.tables.inbox(0).pop_batch(9)
    assert messages[-1][-1][0] == InternalMessage.DATABASE_WRITES_COMMITTED


@pytest.fixture
def store(storage: Storage, monkeypatch) -> MemoryStore:
    """Store bindings in a fake key-value store, and dialogs in the second database."""
    context, store = storage.context, MemoryStore(Server())
    kinds = {"redis": lambda *_: store}
    monkeypatch.setattr(database_set, "store_class_for_url", lambda url: kinds.get(url[:5]))
    urls = ("redis://127.0.0.1/0", context.config.storage.urls[1])
    context.config = with_setting(context.config, "storage", "urls", urls)
    storage.end(), storage.begin()
    return store


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_dialogs_beside_key_value_store_are_rescanned_and_marked_on_exit(storage, store):
    tables, stores = storage.context.tables, storage.process.database_set
    storage.register("a"), storage.call(), storage.advance(1)
    storage.call(2), storage.advance(1)
    assert storage.users("dialog", "callid", 1) == {"call-1", "call-2"}
    stores.mirrored_tables[1].database_rescan_iterator = iter([True])
    assert [stores.continue_rescan_of_recovered_databases(), stores.continue_rescan_of_recovered_databases()] == [
        True,
        False,
    ]
    tables.process_table.release_row(3)  # the last worker
    storage.process.shut_down()
    assert [read_clean_shutdown_marker(table)[0] > 0 for table in (tables.location, tables.dialogs)] == [False, True]


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
@pytest.mark.parametrize("has_phones", [True, False])
def test_bindings_and_dialogs_do_not_wait_for_each_others_database(storage, store, has_phones):
    context = storage.context
    store.is_cut = not has_phones
    if has_phones:
        storage.process.database_set.databases[0].breaker.record_failure(time.monotonic() + 1_000)
    storage.register("a"), storage.call(1)
    storage.advance(1)
    assert (
        context.tables.change_ring.position_processed_by_reader(CHANGE_LOG_READER_ID_FOR_STORAGE)
        == context.tables.change_ring.head_position
    ) == has_phones
    assert [*store.server.primary.documents] == [b"a@example.com"] * has_phones
    assert storage.users("dialog", "callid", 1) == (set() if has_phones else {"call-1"})
    assert (storage.users(database=1), storage.process.database_set.has_active_databases) == (set(), False)
    assert storage.status["loaded"], "workers do not wait any longer to start"
    listed = [(database["in_use"], database["pending"]) for database in storage.status["databases"]]
    assert listed == [(has_phones, 0), (not has_phones, 0)]
    storage.put(opensips_row(2, 5060), database=1), storage.query(QueryKind.SYNC_DIALOGS)
    assert context.tables.dialogs.count == 1 + (not has_phones)
    assert (storage.status["away"], len(storage.status["databases"])) == (True, 2)
    assert storage.process.idle_sleep_s == 0.1, "short, so that registrations at other servers are seen quickly"
    assert (context.tables.process_table.counter_total(counter_ids.REDIS_TOTAL_QUERIES) > 0) == has_phones
    storage.process.database_set.databases.clear()
    assert storage.process.database_set.fetch_rows(text("SELECT 1")) == [], "without an SQL database there are no rows"


@pytest.mark.parametrize("settings", [{"mode": WRITE_BACK, "interval_seconds": 4}])
def test_write_back_waits_for_interval_or_flush_command(storage, monkeypatch):
    storage.play()
    storage.register("alice")
    assert storage.play(3.9)[0] == set()
    assert [status["pending"] for status in (storage.status, *storage.status["databases"])] == [1, 1, 0]
    assert not storage.status["databases"][0]["current"]
    assert storage.play(0.2)[0] == {"alice"}
    storage.register("bob")
    assert storage.play(1)[0] == {"alice"}
    flushes = storage.status["flushes"]
    monkeypatch.setattr(process, "MAX_TABLE_CHANGES_PER_TICK", 1)
    storage.register("carol"), storage.register("dave")
    storage.query(QueryKind.FLUSH_PENDING_WRITES)
    assert storage.play()[0] == {"alice", "bob", "carol", "dave"}
    assert storage.status["flushes"] == flushes + 1
    assert not storage.context.tables.inbox(1).pop_batch(9), "no worker waits for it"


@pytest.mark.parametrize(
    ("settings", "second"),
    [({"policy": "failover"}, set()), ({"policy": "parallel"}, {"a"}), ({"policy": "round-robin"}, set())],
)
def test_reconnected_database_receives_missed_writes(storage, settings, second):
    def in_use() -> list[bool]:
        return [database["in_use"] for database in storage.status["databases"]]

    started_at = int(time.time())
    storage.play()
    storage.register("a")
    assert storage.play(1) == [{"a"}, second]
    assert in_use() == [True, bool(second)]
    forgotten_before = persisted_deletions_watermark(storage.context.tables.storage_status.read(), LOCATION_TABLE_ID)
    has_all = forgotten_before >= unix_time_to_record_version(started_at - MAX_CHANGE_QUEUEING_DELAY_S)
    assert has_all == bool(second), "an inactive database may still have the removed rows"
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 0, 0)
    storage.play(1)
    storage.register("b")
    assert storage.play(1) == [{"a"}, {"a", "b"}]
    assert in_use() == [False, True]
    assert [database["allowed"] for database in storage.status["databases"]] == [False, True]
    assert storage.status["policy"] == settings["policy"]
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 1, 1)
    storage.play(1)
    storage.register("c")
    assert storage.play(1) == [{"a", "b", "c"}, {"a", "b", "c"} if second else {"a", "b"}]
    stores, database_list = storage.process.database_set, text("PRAGMA database_list")
    read = {str(stores.fetch_rows(database_list)) for _ in range(4)}
    assert len(read) == (2 if settings["policy"] == "round-robin" else 1)
    written = {str(stores.run_in_transaction(lambda each: each.execute(database_list).all())) for _ in range(4)}
    assert len(written) == 1
    stores.databases[1].breaker.is_enabled = False
    assert {str(stores.fetch_rows(database_list)) for _ in range(2)} == written, "whichever database's turn it is"


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
@pytest.mark.parametrize("is_second_start", [False, True])
def test_rows_lost_during_database_outage_are_rewritten(storage, is_second_start):
    """The database may have been restored from an old backup."""
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 1, 0, 0)
    storage.register("a"), storage.call()
    assert storage.play(1)[0] == {"a"}
    if is_second_start:  # after a clean restart, rows missing at first count as removed
        storage.context.tables.process_table.release_row(3)  # the last worker
        storage.process.shut_down()
        storage.end(), storage.begin()
        storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 1, 0, 0)
        storage.play(1)
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 0, 0)
    storage.play(1)
    storage.execute("DELETE FROM location"), storage.execute("DELETE FROM dialog")
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 1, 1)
    storage.play(1)
    assert storage.play(1)[0] == {"a"}
    assert storage.users("dialog", "callid") == {"call-1"}
    storage.execute("DELETE FROM location")
    storage.end(), storage.begin()  # killed, so there is no shutdown marker
    assert storage.play(1)[0] == {"a"}


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_restored_stale_rows_are_replaced_by_newer_state(storage):
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 1, 0, 0)
    tracker = storage.call()
    storage.register("a"), storage.play(1)
    for table in ("location", "dialog"):
        storage.execute(f"CREATE TABLE old_{table} AS SELECT * FROM {table}")
    (storage.register("a"), tracker.match_dialog(in_dialog_request(b"BYE", 2)).on_bye_response(2, 200), storage.play(1))
    latest = storage.users(column="kv_store")
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 0, 0)
    for table in ("location", "dialog"):
        storage.execute(f"DELETE FROM {table}")
        storage.execute(f"INSERT INTO {table} SELECT * FROM old_{table}")
    assert storage.users(column="kv_store") != latest
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 1, 1)
    storage.play(1), storage.play(1)
    assert (storage.users(column="kv_store"), storage.users("dialog", "callid")) == (latest, set())


def test_up_to_date_database_gets_no_writes_on_return(storage):
    def written() -> int:
        return storage.context.tables.process_table.counter_total(counter_ids.STORAGE_ROWS_WRITTEN)

    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 1, 0, 0)
    storage.register("a"), storage.play(1)
    for allowed in (0, 1):
        storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, allowed, allowed)
        storage.play(1), storage.play(1)
    assert (storage.status["databases"][0]["in_use"], written()) == (True, 1)


@pytest.mark.parametrize("settings", [{"calls": "realtime", "policy": "parallel"}])
def test_database_state_set_by_command_is_applied_and_shown_at_once(storage):
    def statuses(*names: str) -> list[list[Any]]:
        return [[database[name] for database in storage.status["databases"]] for name in names]

    storage.play()
    storage.process.database_set.databases[1].conflict_retry_count = 3
    storage.process.enable_or_disable_database(
        StorageQuery(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 0, [b"0", b"0", b"0"])
    )
    assert statuses("allowed", "in_use", "repeated") == [[False, True], [True, True], [0, 3]]
    storage.advance()
    assert statuses("in_use") == [[False, True]]
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 1, 0, 0)
    storage.register("a"), storage.call(), storage.query(QueryKind.FLUSH_PENDING_WRITES)
    assert statuses("pending", "current") == [[2, 2], [False, False]]
    assert (storage.status["pending"], storage.status["written"]) == (2, False)
    # each database has lost some rows meanwhile
    for number, table in enumerate(("location", "dialog")):
        (
            storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, number, 1, 1),
            storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, number, 0, 0),
        )
        storage.execute(f"DELETE FROM {table}", database=number)
    (
        storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 1, 1),
        storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 1, 1, 1),
    )
    assert (storage.play(1), storage.users("dialog", "callid", 1)) == ([{"a"}, {"a"}], {"call-1"})


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_nothing_stays_pending_for_former_failover_database(storage):
    (
        storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 0, 0),
        storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 1, 1),
    )
    storage.register("a"), storage.call(), storage.advance(1)
    assert (storage.status["pending"], storage.users("dialog", "callid", 1)) == (0, set())


@pytest.mark.parametrize("settings", [{"calls": "realtime"}, {"mode": "sql-only"}])
def test_databases_lost_while_idle_are_shown_as_down(storage, records):
    storage.play()
    for database in storage.process.database_set.databases:
        event.listen(database.engine, "commit", lose_connection)
    for table in storage.process.database_set.mirrored_tables:
        table.start_rescan()
    storage.process.database_set.continue_rescan_of_recovered_databases()
    end_call(records, 1), storage.advance(11), storage.advance(1)
    assert [each["state"] for each in storage.status["databases"]] == ["down", "down"]


def test_start_without_usable_database_reports_not_loaded(storage):
    for url in storage.context.config.storage.urls:
        Path(url.removeprefix("sqlite:///")).write_bytes(b"no database" * 99)
    storage.advance()
    assert (storage.status["loaded"], storage.status["away"]) == (False, True)
    with pytest.raises(DatabaseUnavailable, match="file is not a database"):
        storage.process.database_set.fetch_rows(text("SELECT 1"))


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_change_ring_overrun_triggers_full_comparison(storage, lines):
    storage.register("b"), storage.play()
    storage.register("a"), storage.call()
    storage.editor.remove_aor(b"b@example.com", int(time.time()) * 1_000)
    ring = storage.context.tables.change_ring
    for _ in range(70_000):  # more than the ring holds
        ring.append_change(99, b"x")
    assert (storage.play()[0], storage.users("dialog", "callid")) == ({"a"}, {"call-1"})
    storage.register("c"), storage.advance()
    assert storage.process.database_set.pending_write_count == 0, "no writes are pending for an inactive database"
    storage.play(1)
    assert sum("change ring overrun" in line for line in lines) == 1


ROWS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :most) SELECT zeroblob(:size) FROM n"


@pytest.mark.parametrize(
    ("limit", "size", "seconds", "status"),
    [
        (MAX_SQL_ROWS, 9, 60.0, QueryStatus.ANSWERED),
        (MAX_SQL_ROWS + 1, 9, 60.0, QueryStatus.RESULT_TOO_LARGE),
        # each value has a length prefix
        (4, MAX_SQL_RESULT_BYTES // 4 - 6, 60.0, QueryStatus.RESULT_TOO_LARGE),
        (1, MAX_SQL_RESULT_BYTES - len("zeroblob(?)") - 2 * 4, 60.0, QueryStatus.ANSWERED),
        (1 << 40, 0, 0.05, QueryStatus.TIMED_OUT),
    ],
)
def test_policy_query_result_is_limited(storage, limit, size, seconds, status):
    urls, queries = storage.context.config.storage.urls, storage.process.policy_sql_pool
    statement = ROWS if size else ROWS.replace("zeroblob(:size)", "count(*)")
    values = {"most": limit, **({"size": size} if size else {})}
    job = PolicySqlJob(StorageQuery(QueryKind.POLICY_SQL_QUERY, 0, 0, []), statement, values, 0.0)
    readers = [PolicySqlSession(url, storage.context.log, is_read_only=True) for url in urls]
    assert queries.run_queries(readers, [job], seconds)[0][0] == status
    for reader in readers:
        reader.database.close()


def test_expired_policy_change_is_not_executed(storage, query):
    storage.play()
    storage.register("a"), storage.play(1)
    change = encode_sql_write("DELETE FROM location", {}, 1e-6)
    storage.process.policy_sql_pool.submit(StorageQuery(QueryKind.POLICY_SQL_WRITE, 1, 16, change))
    assert query(QueryKind.POLICY_SQL_QUERY, encode_sql_query("SELECT 1", {}, 3.0)).query_id == 17
    assert len(storage.process.policy_sql_pool.threads) == 1
    assert storage.play()[0] == {"a"}


def test_query_thread_connects_with_database_password(storage, monkeypatch):
    queries, passwords = storage.process.policy_sql_pool, []

    def no_job(databases: list[tuple[Database, Database]]) -> PolicySqlJob:
        passwords.extend(each.url.password for each, _ in databases)
        raise SystemExit

    queries.databases = [Database("mysql+mysqldb://us:secret@127.0.0.1/x", storage.context.log)]
    monkeypatch.setattr(queries, "wait_for_next_batch", no_job)
    with pytest.raises(SystemExit):
        queries.run_thread()
    assert passwords == ["secret", "secret"]


def test_queued_query_expires_with_policy_timeout(storage, monkeypatch):
    monkeypatch.setattr(policy_sql_pool, "MAX_QUERY_THREADS", 0)
    started_at = time.monotonic()
    storage.query(QueryKind.POLICY_SQL_QUERY, *encode_sql_query("SELECT 1", {}, 3.0))
    assert (
        started_at + 3
        <= storage.process.policy_sql_pool.batch_queue.get()[0].monotonic_deadline_s
        <= time.monotonic() + 3
    )


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
@pytest.mark.parametrize("is_second_start", [False, True])
def test_recreated_dialog_table_is_refilled(storage, monkeypatch, lines, is_second_start):
    monkeypatch.setattr(dialog_mirror, "BAD_SCHEMA_RETRY_DELAY_S", 0.0)
    storage.play()
    storage.call(1), storage.play(1)
    storage.execute("DROP TABLE dialog")
    storage.call(2)
    for user in "ab":
        storage.register(user)
        assert user in storage.play(1)[0]
    storage.query(QueryKind.FLUSH_PENDING_WRITES)
    assert not storage.status["written"]
    assert sum("dialogs not written" in line for line in lines) == 1
    if is_second_start:  # the restarted process must not treat the calls as ended
        storage.context.tables.process_table.release_row(3)  # the last worker
        storage.process.shut_down(), storage.end(), storage.begin(), storage.play()
        assert sum("dialogs not written" in line for line in lines) == 2
    create_tables(storage.context.config.storage.urls[0])
    storage.play(1), storage.play(1)
    assert storage.users("dialog", "callid") == {"call-1", "call-2"}


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_unusable_dialog_table_is_skipped_until_restore_command(storage, monkeypatch):
    monkeypatch.setattr(dialog_mirror, "BAD_SCHEMA_RETRY_DELAY_S", inf)
    storage.execute("ALTER TABLE dialog RENAME TO gone")
    storage.call(), storage.play(1)
    storage.execute("ALTER TABLE gone RENAME TO dialog")
    for kind, calls in ((QueryKind.FLUSH_PENDING_WRITES, set()), (QueryKind.RESTORE_DIALOGS, {"call-1"})):
        storage.play(1), storage.query(kind)
        assert (storage.users("dialog", "callid"), storage.status["written"]) == (calls, bool(calls))


@pytest.mark.parametrize("settings", [{"calls": "realtime", "auth": True}])
def test_process_does_not_sleep_while_work_remains(storage, monkeypatch):
    """The work is changes, row rescans and queries."""
    context, names = storage.context, "abcde"
    for module, name, value in (
        (process, "MAX_TABLE_CHANGES_PER_TICK", 2),
        (process, "MAX_QUERIES_PER_TICK", 4),
    ):
        monkeypatch.setattr(module, name, value)
    monkeypatch.setattr("workers.storage.mirror.ROWS_PER_RESCAN_STEP", 1)
    storage.play()
    for name in names:
        storage.register(name)
        storage.execute("INSERT INTO subscriber (username, domain) VALUES (?, 'example.com')", name)
    assert storage.play()[0] == {*names}
    storage.execute("DELETE FROM location WHERE username = 'e'")
    phones = storage.process.database_set.mirrored_tables[0]
    phones.start_rescan(), storage.advance()
    assert not phones.continue_rescan()
    assert storage.play()[0] == {*names}
    user_cache = get_subscriber_cache(context, context.tables.access_control_tables)
    context.tables.storage_query_inbox.push(0, b"", 0, b"no query")
    for number, name in enumerate(user.encode() for user in names):
        query = StorageQuery(QueryKind.SUBSCRIBER, 0, number, [name, b"example.com"])
        context.tables.storage_query_inbox.push(0, b"", 0, encode_storage_query(query))
    storage.advance()
    messages = [data for *_, data in context.tables.inbox(0).pop_batch(99) if data[0] == InternalMessage.STORAGE_RESULT]
    assert [decode_query_result_chunk(data[1:]).rows[0][0].decode() for data in messages] == [*names]
    assert (
        context.tables.process_table.counter_total(counter_ids.QUERIES_TO_STORAGE_PROCESS),
        user_cache.table.count,
    ) == (6, 0)


def test_result_rejected_by_full_inbox_is_sent_in_next_iteration(storage):
    storage.process.query_handler.result_sender.pending_messages.append(
        (inf, 0, InternalMessage.STORAGE_RESULT, b"late")
    )
    storage.advance()
    assert storage.context.tables.inbox(0).pop_batch(9)[0][-1][1:] == b"late"


def test_thread_wakes_loop_to_retry_a_result_that_did_not_fit_into_the_inbox(storage):
    storage.context.eventfds_of_change_readers[CHANGE_LOG_READER_ID_FOR_STORAGE] = eventfd = os.eventfd(0)
    storage.end(), storage.begin()
    assert storage.process.provisioning_replicator._wake_fd == eventfd
    inbox = storage.context.tables.inbox(0)
    for size in (60_000, 1_000, 1):
        while inbox.push(0, b"", 0, bytes(size)):
            pass
    select_one = encode_sql_query("SELECT 1 AS one", {}, 3.0)
    select_one[0] = b"600000"  # milliseconds
    storage.process.policy_sql_pool.submit(StorageQuery(QueryKind.POLICY_SQL_QUERY, 0, 0, select_one))
    assert os.eventfd_read(eventfd) == 1
    inbox.clear()
    assert storage.query(QueryKind.FLUSH_PENDING_WRITES) == [[b"one"], [b"1"]]
    os.close(eventfd)


@pytest.mark.parametrize(("settings", "runs"), [({"mode": "single-instance-sql-write-back"}, 2), ({}, 3)])
def test_policy_sql_alone_does_not_run_background_tasks_each_time(storage, monkeypatch, runs):
    monkeypatch.setattr(policy_sql_pool, "MAX_QUERY_THREADS", 0)
    times = []
    monkeypatch.setattr(storage.process, "_run_background_tasks", times.append)
    select_one = StorageQuery(QueryKind.POLICY_SQL_QUERY, 0, 0, encode_sql_query("SELECT 1", {}, 3.0))
    for share in (0, 0.5, 1.6):
        storage.context.tables.storage_query_inbox.push(0, b"", 0, encode_storage_query(select_one))
        storage.process.tick(storage.now + 1 + share * process.MIN_BACKGROUND_TASK_INTERVAL_S)
    assert len(times) == runs
    storage.process.tick(times[-1])  # woken for another reason
    assert len(times) == runs + 1


def test_row_replication_messages_pass_to_and_from_clusterer(storage):
    received, messages = [], []
    thread = SimpleNamespace(receive=lambda *arguments: received.append(arguments))
    storage.process.provisioning_replicator._thread_by_prefix[b""] = thread
    storage.process.dispatch_queries(
        [encode_storage_query(StorageQuery(QueryKind.PROVISIONING_SYNC_FROM_PEER, 0, 2, [b"theirs"]))]
    )
    del storage.process.provisioning_replicator._thread_by_prefix[b""]
    assert received == [(2, b"theirs")]
    storage.context.clusterer_mailbox = SimpleNamespace(put=lambda data: messages.append(data) or True)
    storage.process.provisioning_replicator._thread_output_queue.put((2, b"rows"))
    storage.advance()
    assert messages == [bytes([InternalMessage.PROVISIONED_ROWS]) + b"\2\0rows"]


def test_more_rows_than_one_statement_takes_are_written_and_refreshed(storage):
    names = {f"u{number}" for number in range(row_writer.WRITE_CHUNK_ROWS + 1)}
    storage.play()
    for _ in range(2):
        for name in names:
            storage.register(name)
        assert storage.play()[0] == names
    assert storage.process.database_set.mirrored_tables[0].full_row_writes_end_at == 0, "no other writer was detected"


def test_storage_statistics_are_counted(storage):
    def counted() -> dict[str, int]:
        read = storage.context.tables.process_table.counter_total
        totals = ((name, read(column)) for name, column in counter_ids.SHM_COLUMN_BY_COUNTER_NAME.items())
        return {name[8:]: n for name, n in totals if name.startswith("storage:") and n}

    storage.play()
    assert counted() == {"comparisons": 1}
    storage.register("a"), storage.register("b"), storage.register("d"), storage.register("e")
    storage.query(QueryKind.FLUSH_PENDING_WRITES)
    for aor in (b"a@example.com", b"d@example.com"):
        storage.editor.remove_aor(aor, int(time.time()) * 1_000)
    storage.play()
    storage.register("b"), storage.register("e"), storage.play()  # refreshes
    written = {"comparisons": 1, "questions": 1, "rows_written": 6, "rows_deleted": 2}
    assert counted() == written | {"transactions": 3}
    storage.reject_rows("c")
    storage.register("c")
    storage.play()
    assert counted() == written | {"transactions": 3, "failures": 2, "rows_refused": 1}


@pytest.mark.parametrize(("settings", "domains"), [({}, {"example.com"}), ({"use_domain": False}, {None})])
def test_restarted_process_loads_bindings_from_database(storage, monkeypatch, lines, domains):
    monkeypatch.setattr(LocationSqlMirror, "rows_per_page", 1)
    storage.play()
    storage.register("a"), storage.register("b"), storage.play()
    assert storage.users(column="domain") == domains
    table = storage.context.tables.location
    for key in (b"a@example.com", b"b@example.com"):
        table.commit(key, table.read_with_cas_token(key)[1], None, 0, 0)
    storage.context.tables.storage_status.write(b"")
    storage.end(), storage.begin()
    assert not storage.status["loaded"]
    assert storage.play()[0] == {"a", "b"}
    assert storage.status["loaded"]
    assert table.count == 2
    loaded = f"rows loaded table=location database={storage.context.config.storage.urls[0]} records=2"
    assert sum(loaded in line for line in lines) == 1
    storage.end(), storage.begin()
    assert storage.status["loaded"], "workers do not wait for a third database"


@pytest.mark.parametrize("settings", [{"use_domain": False, "policy": "parallel"}])
def test_rows_omit_new_default_domain_after_reload(storage):
    context, now, results = storage.context, int(time.time()), []
    for aor in (b"a@example.com", b"b@b.example"):
        storage.editor.add_binding(aor, phone(b"sip:a@h"), now, now * 1_000)
    for domains in (("example.com", "b.example"), ("b.example", "example.com")):
        context.config = with_setting(context.config, "node", "domains", domains)
        context.reload_prepare_callback(context)()
        storage.play(1)
        names = "username || '@' || ifnull(domain, '')"
        results.append(storage.users(column=names))
        assert storage.users(column=names, database=1) == results[-1]
    assert results == [{"a@", "b@b.example"}, {"a@example.com", "b@"}]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [({"calls": "realtime"}, [2, 2, 2]), ({"calls": "delayed"}, [0, 2, 2]), ({"calls": "shutdown"}, [0, 0, 0])],
)
def test_dialogs_are_written_according_to_db_mode_and_at_shutdown(storage, expected):
    storage.play()
    tracker, rows = [storage.call(number) for number in (1, 2)][1], []
    for seconds in (20, 11, 1e6):
        storage.play(seconds)
        rows.append(len(storage.users("dialog", "callid")))
    assert rows == expected
    assert tracker.match_dialog(in_dialog_request(b"BYE", 2, number=2)).on_bye_response(2, 200)
    storage.context.tables.process_table.release_row(3)  # the last worker
    storage.process.shut_down()
    assert storage.users("dialog", "callid") == {"call-1"}


@pytest.fixture
def query(storage: Storage, monkeypatch) -> Callable[[QueryKind, FieldValues], QueryResultPart]:
    """Return a function that runs a query on a single thread and returns its result part."""
    monkeypatch.setattr(policy_sql_pool, "MAX_QUERY_THREADS", 1)
    inbox = storage.context.tables.inbox(1)

    def ask(kind: QueryKind, fields: FieldValues) -> QueryResultPart:
        if kind != QueryKind.SUBSCRIBER:
            # timeout in milliseconds: longer than a policy may set, and than the query takes
            fields[0] = b"600000"
        storage.process.dispatch_queries([encode_storage_query(StorageQuery(kind, 1, 17, fields))])
        parts: list[bytes] = []
        while not any(data[0] == InternalMessage.STORAGE_RESULT for data in parts):
            time.sleep(0.001)
            parts += [data for *_, data in inbox.pop_batch(99)]
        storage.advance()
        (part,) = (decode_query_result_chunk(data[1:]) for data in parts if data[0] == InternalMessage.STORAGE_RESULT)
        return part

    return ask


def test_policy_reads_its_changes_and_queries_cannot_write(storage, query, monkeypatch):
    limits = []
    monkeypatch.setattr(Database, "set_query_limits", lambda _, __, *arguments: limits.append(arguments))
    storage.execute("CREATE TABLE t (a, b, c, d)")
    values = {"a": "Zoë", "b": 7, "c": 0.5, "d": None}
    change = encode_sql_write("INSERT INTO t VALUES (:a, :b, :c, :d)", values, 1.0)
    assert query(QueryKind.POLICY_SQL_WRITE, change) == QueryResultPart(
        17, QueryStatus.ANSWERED, False, [[b"count"], [b"1"]]
    )
    disguised_write = encode_sql_query("WITH x AS (SELECT 1) DELETE FROM t RETURNING a", {}, 1.0)
    assert query(QueryKind.POLICY_SQL_QUERY, disguised_write) == QueryResultPart(17, QueryStatus.FAILED, False, [])
    read = query(QueryKind.POLICY_SQL_QUERY, encode_sql_query("SELECT * FROM t WHERE b = :b", {"b": 7}, 1.0))
    assert read.rows == [[b"a", b"b", b"c", b"d"], ["Zoë".encode(), b"7", b"0.5", None]]
    assert [rows for _, rows in limits] == [1, MAX_SQL_ROWS + 1, MAX_SQL_ROWS + 1], (
        "one extra row is fetched to detect an oversized result"
    )
    assert all(60 < seconds <= 600 for seconds, _ in limits), "the timeout is the query's remaining time"


@pytest.mark.parametrize("settings", [{"mode": "single-instance-no-db", "auth": True}])
def test_first_query_after_database_recovery_succeeds(storage, query, monkeypatch):
    """The query may come hours later, and a call depends on it."""
    monkeypatch.setattr("workers.storage.circuit_breaker.INITIAL_BACKOFF_S", 0.0)
    monkeypatch.setattr(process, "DATABASE_RETRY_INTERVAL_S", 0.01)
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 1, 0, 0)
    file, outage = Path(storage.process.database_set.databases[0].url.database), []
    went_away = Database.on_failure
    monkeypatch.setattr(Database, "on_failure", lambda *at: outage.append(at[0]) or went_away(*at))

    def statuses() -> set[int]:
        return {
            query(QueryKind.POLICY_SQL_QUERY, encode_sql_query("SELECT 1", {}, 1.0)).status,
            query(QueryKind.POLICY_SQL_WRITE, encode_sql_write("DELETE FROM location", {}, 1.0)).status,
            query(QueryKind.SUBSCRIBER, [b"alice", b"example.com"]).status,
        }

    storage.process.database_set.databases[0].close()  # SQLite would go on using the renamed file
    path = file.rename(file.with_suffix(".kept"))
    file.mkdir()
    assert statuses() == {QueryStatus.UNAVAILABLE}
    file.rmdir(), path.rename(file)
    wait_for(lambda: storage.advance(1) or all(each._has_probe_succeeded for each in outage))
    assert statuses() == {QueryStatus.ANSWERED}


@pytest.mark.parametrize("settings", [{"mode": "sql-only"}])
def test_same_username_in_different_domains_is_kept_apart(storage):
    source = Address.parse(b"127.0.0.1", 5070).sockaddr
    users = [("alice", "example.com"), ("alice", "b.example"), ("a" * 65, "b.example")]
    for port, (user, domain) in enumerate(users, 5071):
        request = build_register(user, port, domain=domain)
        ((status, *_),) = storage.query(QueryKind.REGISTER, request, source, b"127.0.0.1:5060")
        assert status == b"200"
    for port, (user, domain) in enumerate(users, 5071):
        (record,), *other_domains = storage.query(QueryKind.LOOK_UP_BINDINGS, f"{user}@{domain}".encode())
        assert len(other_domains) == (user == "alice")
        assert [binding.contact for binding in decode_bindings(record)] == [f"sip:{user}@127.0.0.1:{port}".encode()]
    by_opensips = "kv_store = NULL, attr = 'x' WHERE domain = 'example.com'"
    storage.execute(f"UPDATE location SET {by_opensips}")
    (record,), _ = storage.query(QueryKind.LOOK_UP_BINDINGS, b"alice@example.com")
    (remote,) = decode_bindings(record)
    assert remote.replication_version == unix_time_to_record_version(remote.modified_at) > 0, (
        "the version follows last_modified, so that the newer contact is called"
    )
    again = build_register("alice", 5071, 2, domain="example.com")
    storage.query(QueryKind.REGISTER, again, source, b"127.0.0.1:5060")
    assert storage.users(column="attr") == {"x", None}, "OpenSIPS' attr column is preserved"
    for nobody in (b"bob@example.com", b"\xff@example.com"):
        assert storage.query_parts(QueryKind.LOOK_UP_BINDINGS, nobody) == [
            QueryResultPart(0, QueryStatus.ANSWERED, False, [])
        ]
    assert storage.users(column="socket") == {"udp:127.0.0.1:5060"}
    assert storage.process.sql_only_registrar.location_table_for_current_aor.count == 0, (
        "otherwise the private table would fill up"
    )
    stale = build_register("alice", 5071, 1, domain="example.com")
    ((status, reason, _),) = storage.query(QueryKind.REGISTER, stale, source, b"127.0.0.1:5060")
    assert (status != b"200", reason != b"OK") == (True, True), "its CSeq is out of order"
    assert storage.query_parts(QueryKind.REGISTER, b"no SIP", source, b"")[0].status == QueryStatus.FAILED


@pytest.mark.parametrize("settings", [{"mode": "sql-only", "auth": True}])
def test_sql_only_deletes_the_contacts_of_a_revoked_password(storage):
    source = Address.parse(b"127.0.0.1", 5070).sockaddr
    for user in ("alice", "bob"):
        storage.query(QueryKind.REGISTER, build_register(user, 5071, domain="example.com"), source, b"127.0.0.1:5060")
    assert storage.users() == {"alice", "bob"}
    changes = UserChanges({}, [Revocation(("alice", "example.com"), [], None)])
    assert all(storage.process.user_watch.apply(changes))
    assert storage.users() == {"bob"}


@pytest.mark.parametrize("settings", [{"mode": "sql-only", "use_domain": False, "auth": True}])
def test_sql_only_omits_default_domain_and_learns_new_domains(tokyo, storage):
    context, source = storage.context, Address.parse(b"127.0.0.1", 5070).sockaddr
    started_at = time.strftime("%F %T")
    request = build_register("first", 5071, domain="example.com")
    storage.query(QueryKind.REGISTER, request, source, b"127.0.0.1:5060")
    for user, domain in (("a", "example.com"), ("b", "new.example"), ("c", "next.example")):
        context.tables.access_control_tables.domain_and_address_rows.publish_rows(
            DOMAIN_CACHED_TABLE_ID, [[domain.encode(), None, b"0"]]
        )
        for cseq in (1, 2):
            request = build_register(user, 5071, cseq, domain=domain)
            assert storage.query(QueryKind.REGISTER, request, source, b"127.0.0.1:5060")[0][0] == b"200"
            context.reload_prepare_callback(context)()
        assert storage.query(QueryKind.LOOK_UP_BINDINGS, f"{user}@{domain}".encode())
    assert storage.users(column="domain") == {None, "new.example", "next.example"}
    assert min(storage.users(column="last_modified")) >= started_at, "in the database's time zone"


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
@pytest.mark.parametrize("is_another", [False, True])
def test_rows_deleted_by_others_during_downtime_count_as_ended(storage, is_another):
    """A different database, such as an old backup, lacks the shutdown marker and is refilled."""
    tables = storage.context.tables
    storage.play()
    storage.call(), storage.register("alice")
    assert storage.play(1)[0] == {"alice"}
    tables.process_table.release_row(3)  # the last worker
    storage.process.shut_down(), storage.end()
    # OpenSIPS computes contact IDs differently
    storage.execute("UPDATE location SET contact_id = 99")
    storage.begin(), storage.play()
    assert (tables.location.count, tables.dialogs.count) == (1, 1), "their rows still exist"
    storage.process.shut_down()  # each shutdown marker is valid for one start
    for table in ("dialog", "location", *(["sipherd_removed"] if is_another else [])):
        assert len(storage.execute(f"DELETE FROM {table} RETURNING 1")) == 1
    storage.end(), storage.begin()
    now = int(time.time())  # the next phone registers before the database has been read
    storage.editor.add_binding(b"bob@example.com", phone(b"sip:b@h"), now, (now + 2) * 1_000)
    left = {"alice"} if is_another else set()
    assert storage.play()[0] == {*left, "bob"}
    assert len(storage.users("dialog", "callid")) == len(left)
    assert (tables.location.count, tables.dialogs.count) == (len(left) + 1, len(left))


def test_shutdown_marker_is_per_node_single_use_and_in_all_databases(storage):
    table, (one, two) = storage.context.tables.location, storage.process.database_set.databases
    storage.execute("DROP TABLE sipherd_removed")  # it is created if missing
    write_shutdown_marker([one], 9, [])
    now = int(time.time())
    write_shutdown_marker([one], 7, [table])
    assert storage.users("sipherd_removed", "id || ' ' || (noted_at > 4e9)") == {"7 1", "9 1"}
    assert (
        unix_time_to_record_version(now)
        < consume_shutdown_marker(one, 7, table)
        <= unix_time_to_record_version(int(time.time()) + 1)
    )
    assert consume_shutdown_marker(one, 7, table) == 0
    write_shutdown_marker([two], 7, [table])
    assert consume_shutdown_marker(one, 7, table) == 0, "an older marker is ignored"
    write_shutdown_marker([one], 7, [table])
    storage.execute("ALTER TABLE sipherd_removed RENAME record TO other")
    assert consume_shutdown_marker(one, 7, table) == 0
    write_shutdown_marker([two, one], 7, [table])
    assert read_clean_shutdown_marker(table) == (0, 0)


def test_reload_that_adds_gateway_table_commits_once_table_is_read(storage):
    context, reloaded = storage.context, copy(storage.context)
    added = {"routes": GatewaySetSettings(table="dispatcher")}
    reloaded.config = context.config.model_copy(update={"gateways": added})
    assert context.reload_prepare_callback(reloaded) is None
    storage.advance(), storage.process.gateway_loader._thread.join()
    commit, context.config = context.reload_prepare_callback(reloaded), reloaded.config
    commit(), storage.advance(), storage.process.gateway_loader._thread.join()
    assert context.tables.gateways.db_gateway_list_version == 1, "loaded only once"
    storage.query(QueryKind.RELOAD_GATEWAYS), storage.process.gateway_loader._thread.join()
    assert context.tables.gateways.db_gateway_list_version == 2


@pytest.mark.parametrize("settings", [{"mode": "sql-only"}])
def test_reload_applies_to_registrar_in_sql_only_mode(storage):
    context, source, granted = storage.context, Address.parse(b"127.0.0.1", 5070).sockaddr, []
    for user, longest in (("alice", 7_200), ("bob", 90)):
        settings = {"min_expires": 60, "default_expires": 90, "max_expires": longest}
        registrar = RegistrarSettings.model_validate(settings)
        context.config = context.config.model_copy(update={"registrar": registrar})
        context.reload_prepare_callback(context)()
        request = build_register(user, 5071, domain="example.com")
        ((_, _, headers),) = storage.query(QueryKind.REGISTER, request, source, b"127.0.0.1:5060")
        granted.append(int(headers.partition(b"expires=")[2].split()[0]))
    assert granted[0] > 90 >= granted[1]


@pytest.mark.parametrize("settings", [{"mode": "sql-only", "use_domain": False}])
def test_opensips_columns_are_deleted_with_their_row(storage):
    source = Address.parse(b"127.0.0.1", 5070).sockaddr

    def ask(*arguments: int) -> None:
        request = build_register("alice", 5071, *arguments, domain="example.com")
        assert storage.query(QueryKind.REGISTER, request, source, b"127.0.0.1:5060")[0][0] == b"200"

    ask(1), storage.execute("UPDATE location SET kv_store = NULL, attr = 'x'")
    ask(2, 0), ask(3)
    assert storage.users(column="attr") == {None}


@pytest.mark.parametrize(
    ("settings", "rows"), [({"mode": "sql-only"}, 1), ({"mode": "sql-only", "match_call_id": True}, 2)]
)
def test_expired_rows_are_deleted_in_sql_only_mode(storage, rows):
    source = Address.parse(b"127.0.0.1", 5070).sockaddr
    request = build_register("alice", 5071, domain="example.com")
    for call_id in (b"call-alice", b"another"):
        register = request.replace(b"call-alice", call_id)
        ((status, *_),) = storage.query(QueryKind.REGISTER, register, source, b"127.0.0.1:5060")
        assert status == b"200"
    ((record,),) = storage.query(QueryKind.LOOK_UP_BINDINGS, b"alice@example.com")
    as_in_other_modes = {*compute_contact_ids_for_bindings(b"alice@example.com", decode_bindings(record), rows == 2)}
    assert (storage.users(column="contact_id"), len(as_in_other_modes)) == (as_in_other_modes, rows)
    storage.play(11)
    assert storage.users() == {"alice"}
    storage.execute("UPDATE location SET expires = 1")
    spare = "CREATE TRIGGER late BEFORE DELETE ON location BEGIN SELECT RAISE(IGNORE); END"
    storage.execute(spare)  # as if it had been refreshed since it was found
    storage.play(11)
    storage.execute("DROP TRIGGER late")
    assert storage.play(9)[0] == {"alice"}, "expired rows are looked for every ten seconds"
    storage.play(11)
    assert storage.users() == set()
    events = storage.context.tables.history_event_inbox
    kinds = []
    while body := events.peek():
        kinds.append(HistoryEvent.decode(body).kind)
        events.remove_peeked_message()
    assert kinds.count(EventKind.EXPIRED) == rows, "one event per row"
    assert kinds[0] == EventKind.REGISTERED


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_dialog_created_by_opensips_is_adopted(storage):
    context, now = storage.context, int(time.time())
    storage.put(opensips_row(1, 5060))
    storage.play()
    ((key, payload),) = context.tables.dialogs.scan(0, 9)[0]
    call = decode_call(key, payload)
    assert (call.call_id, call.node, call.owner_node) == (b"theirs-1", 7, 7)
    assert unix_time_to_record_version(now - 60) < call.version <= unix_time_to_record_version(int(time.time()) + 1)
    assert context.tables.dialog_profiles.dialog_counts_by_key_prefix(b"", now) == [(b"caller\0alice", 1, 0)]


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_opensips_changes_to_local_dialog_are_merged(storage, lines):
    """OpenSIPS sometimes empties `vars`."""
    storage.call(), storage.play(1)
    table = storage.context.tables.dialogs
    (before,) = (decode_call(*row) for row in table.scan(0, 99)[0])
    storage.execute("UPDATE dialog SET vars = NULL, timeout = timeout + 7")
    storage.put(opensips_row(2, 5060, to_tag=""))
    storage.context.tables.process_table.claim_row(0, os.getpid(), "supervisor", int(time.time()) + 5)
    storage.end(), storage.begin(), storage.play(1)
    (after,) = (decode_call(*row) for row in table.scan(0, 99)[0])
    assert (after.timeout_at - 7, after.created_ms) == (before.timeout_at, before.created_ms)
    assert (after.dialog_id_serial_number, after.version > before.version) == (before.dialog_id_serial_number, True)
    assert sum("row not loaded table=dialog key=theirs-2" in line for line in lines) == 1


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_dialog_that_ends_while_row_is_loaded_stays_ended(storage, monkeypatch):
    tracker, table, encode = (storage.call(), storage.context.tables.dialogs, dialog_mirror.encode_dialog_record)
    storage.play(1)
    (call,) = (decode_call(*row) for row in table.scan(0, 99)[0])
    call.version += 1  # by another node
    storage.execute("DELETE FROM dialog"), storage.put(dialog_record_to_sql_row(call))

    def come_between(record: DialogRecord) -> bytes:
        monkeypatch.setattr(dialog_mirror, "encode_dialog_record", encode)
        tracker.store.set_time(time.time_ns() // 1_000_000 + 1_000)
        assert tracker.match_dialog(in_dialog_request(b"BYE", 2)).on_bye_response(2, 200)
        return encode(record)

    monkeypatch.setattr(dialog_mirror, "encode_dialog_record", come_between)
    storage.query(QueryKind.SYNC_DIALOGS)
    assert (dialog_mirror.encode_dialog_record, storage.users("dialog", "callid")) == (encode, set())


CALLS = [  # name, owning node, start time, time at which the row was written
    ("ours", 7, -60, -50),
    ("ended", 7, 60, 60),
    ("theirs", 9, 60, 60),
    ("by a wrong clock", 7, -60, 100_000),
]


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
@pytest.mark.parametrize("is_shared", [False, True])
def test_which_dialogs_are_restored_from_rows(storage, monkeypatch, is_shared):
    """Only dialogs that the local table cannot know to have ended are restored."""
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda *_: is_shared)
    storage.end(), storage.begin()
    context, now, up = storage.context, int(time.time()), DialogState.CONFIRMED_NA
    for number, (name, node, started_at, written) in enumerate(CALLS):
        record = DialogRecord(dialog_key(name.encode(), b"a"), node, 1, number, state=up)
        record.owner_node, record.version = node, unix_time_to_record_version(now + written)
        record.created_ms = record.answered_ms = (now + started_at) * 1_000
        record.timeout_at, record.profiles = now + 600, [(b"caller", b"alice")]
        record.flags = FLAG_OPTIONS_PING_CALLER
        record.callees = [LegRecord(b"b", b"sip:b@192.0.2.2", state=up, answered_at_ms=1)]
        storage.put(dialog_record_to_sql_row(record) | ({"dlg_id": 99} if name == "ours" else {}))  # by 0.1.0
    context.config = with_setting(context.config, "dialog", "options_ping_interval", 41)  # by a reload
    storage.play()
    calls = [decode_call(*row) for row in context.tables.dialogs.scan(0, 9)[0]]
    owners = {b"ours": 7, b"theirs": 9} if is_shared else {b"ours": 7}
    assert {each.call_id: each.owner_node for each in calls} == owners
    (call,) = (each for each in calls if each.call_id == b"ours")
    assert (call.timeout_at, call.next_check_at) == (now + 600, now - 60 + 2 * 41)
    assert call.state == call.callees[0].state == DialogState.CONFIRMED, (
        "restored as confirmed, because the row may predate the ACK"
    )
    assert context.tables.dialog_profiles.dialog_counts_by_key_prefix(b"", now) == [
        (b"caller\0alice", 1 + is_shared, 0)
    ]
    assert storage.users("dialog", "callid") == {"ours", "theirs", "by a wrong clock"}
    assert 99 not in storage.users("dialog", "dlg_id")


def test_each_node_writes_its_cdrs_to_database_once(context, log, lines, tmp_path, tokyo):
    """The nodes share the tables, use local time, and may be restarted any number of times."""
    seconds = {"first": 60.001, "second": 60.0, "third": 60.999, "fourth": 0.0}
    url = f"sqlite:///{tmp_path}/records.db"
    create_tables(url)
    database = Database(url, log)
    # as if another version had run `sipherd db create`
    database.run_in_transaction(schema.cdr_export_progress_table.drop)
    detail = {"start": 99.9, "answer": 100.6, "end": 160.601, "code": 200, "phrase": "Done"}
    detail |= {"phrase": "Done", "caller_tag": "a" * 65, "callee_tag": "b", "variables": {"id": "no row's number"}}

    def follow(node: int, *calls: str) -> None:
        file, node_child = tmp_path / f"{node}.jsonl", copy(context)
        with file.open("ab") as opened:
            for call in calls:
                own = {"did": call, "call_id": call, "duration": seconds.get(call, 0.0)}
                opened.write(orjson.dumps(detail | own) + b"\n")
        dialog = {"enabled": True, "cdr_file": str(file), "cdr_tables": True}
        node_child.config = Config.model_validate({"node": {"id": node}, "dialog": dialog})
        records = CdrTableWriter(node_child, [database])
        assert [records.tick(now) for now in (1.0, 1.0, 30.9)][1:] == [False, False]

    follow(7, "first", "second"), follow(9, "third"), follow(7, "fourth"), follow(9)
    columns = "callid, duration, ms_duration, setuptime, time, sip_reason, length(from_tag)"
    rows = database.fetch_rows(text(f"SELECT {columns} FROM acc"))
    assert [tuple(row) for row in rows] == [
        (call, billed, round(seconds[call] * 1_000), 1, "1970-01-01 09:01:40", "Done", 64)
        for call, billed in zip(seconds, (61, 60, 61, 0), strict=True)
    ]
    database.run_in_transaction(lambda connection: connection.execute(text("DROP TABLE acc")))
    follow(9, "fifth")  # retried half a minute later
    assert sum(f"cannot write CDRs, will retry database={url} reason=" in line for line in lines) == 1
    database.close()


@pytest.fixture
def records(storage: Storage, tmp_path: Path) -> Path:
    """Return the CDR file whose lines are copied into the databases."""
    file = tmp_path / "calls.jsonl"
    for setting in (("cdr_file", file), ("cdr_tables", True)):
        storage.context.config = with_setting(storage.context.config, "dialog", *setting)
    storage.end(), storage.begin()
    return file


def end_call(file: Path, number: int, **more: object) -> None:
    """Append the CDR of an answered call; a higher `number` means a later end."""
    detail = {"did": str(number), "call_id": str(number), "caller_tag": "a", "callee_tag": "b"}
    detail |= {"start": 1, "answer": 2, "end": 3 + number / 8, "duration": 1, "code": 200}
    with file.open("ab") as opened:
        opened.write(orjson.dumps(detail | {"variables": {}} | more) + b"\n")


def test_cdr_column_keeps_default_when_call_lacks_variable(storage, records):
    calls = [{}, {"account": "17"}, {"rate": "2"}, {}, {"account": "18", "rate": "3"}]
    for number, variables in enumerate(calls):
        end_call(records, number, variables=variables)
    for column in calls[-1]:
        storage.execute(f"ALTER TABLE acc ADD COLUMN {column} TEXT NOT NULL DEFAULT 'none'")
    storage.advance()
    results = storage.execute("SELECT account, rate FROM acc ORDER BY id")
    assert results == [(call.get("account", "none"), call.get("rate", "none")) for call in calls]


def test_complete_cdrs_are_written_in_batches_and_idle_costs_no_query(storage, records, monkeypatch, lines):
    monkeypatch.setattr(cdr_follower, "CDRS_PER_BATCH", 2)
    for number in range(4):
        end_call(records, number)
    whole = records.read_bytes()
    records.write_bytes(whole[:-9])  # the last line is still being written
    assert storage.process.cdr_writer.tick(storage.now)
    assert storage.users("acc", "callid") == {*"01"}
    storage.advance(), records.write_bytes(whole), storage.advance(1)
    assert storage.users("acc", "callid") == {*"0123"}
    storage.fail("sipherd_accounted", 1064), storage.advance(1)
    assert not any("cannot write CDRs" in line for line in lines)


def test_cdr_file_is_polled_once_a_second_and_only_if_enabled(storage, records):
    def written() -> list[set[str]]:
        return [storage.users("acc", "callid", number) for number in (0, 1)]

    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 0, 0)
    end_call(records, 1), storage.advance(1), end_call(records, 2), storage.advance(0.5)
    assert written() == [set(), {"1"}]
    storage.advance(0.5)
    records.rename(records.with_suffix(".old"))
    end_call(records, 3), end_call(records, 6), storage.advance(1)  # another file of the same size
    assert written() == [set(), {*"1236"}]
    storage.context.config = with_setting(storage.context.config, "dialog", "cdr_tables", False)
    storage.end(), storage.begin(), storage.advance(1)
    assert written()[0] == set()


def test_cdrs_are_not_delayed_by_foreign_lines_or_failing_database(storage, records, monkeypatch):
    monkeypatch.setattr(cdr_follower, "CDRS_PER_BATCH", 2)
    end_call(records, 1), storage.advance()
    with records.open("a") as opened:
        opened.write('no JSON\n5\n["did"]\n{"event": "rotated"}\n')
    event.listen(storage.process.database_set.databases[0].engine, "commit", lose_connection)
    end_call(records, 2)
    assert storage.process.cdr_writer.tick(storage.now + 1), "the second write has started"
    storage.advance(1)
    assert storage.users("acc", "callid", 1) == {"1", "2"}


def test_added_cdr_columns_get_fields_despite_same_named_variables(storage, records):
    for column in ("hung_up", "code"):
        storage.execute(f"ALTER TABLE acc ADD COLUMN {column} CHAR(4)")
    end_call(records, 1, hung_up="caller", start=1.9, duration=1.001, variables={"code": "x"})
    storage.advance()
    started_at = time.strftime("%F %T", time.localtime(1))
    results = storage.execute("SELECT hung_up, code, ms_duration, created FROM acc")
    assert results == [("call", "200", 1_001, started_at)]


def test_structured_cdr_field_is_stored_as_json(storage, records):
    for column in ("profiles", "media"):
        storage.execute(f"ALTER TABLE acc ADD COLUMN {column} TEXT")
    end_call(records, 1, profiles=[["caller", "alice"]], media={"lost": 2}), storage.advance()
    results = storage.execute("SELECT profiles, media FROM acc")
    assert results == [('[["caller","alice"]]', '{"lost":2}')]


def test_characters_rejected_by_acc_table_do_not_block_cdrs(storage, records):
    """The callee chooses the reason phrase, and OpenSIPS tables are often in latin1."""
    trigger = "WHEN instr(CAST(NEW.sip_reason AS BLOB), x'00') OR NEW.sip_reason GLOB '*[^ -~]*'"
    trigger += " BEGIN SELECT RAISE(ABORT, 'no'); END"
    storage.execute(f"CREATE TRIGGER judge BEFORE INSERT ON acc {trigger}")
    phrases = ["\N{MUSHROOM}" * 9, "a\0b\0", "OK"]
    for number, phrase in enumerate(phrases):
        end_call(records, number, phrase=phrase), storage.advance(1)
    sql = "SELECT sip_reason FROM acc ORDER BY id"
    results = [[row[0] for row in storage.execute(sql, database=n)] for n in (0, 1)]
    assert results == [[(r"\U0001f344" * 9)[:32], r"a\x00b\x00", "OK"], phrases]


def test_old_cdr_file_is_never_read_twice(storage, records):
    old, current, missed = (records.with_suffix(f".jsonl.{n}") for n in (3, 2, 1))
    end_call(old, 1), end_call(records, 2), storage.advance(1)
    records.rename(current).write_bytes(b"\x1f\x8b")  # compressed
    end_call(missed, 3), end_call(records, 4)
    storage.end(), storage.begin(), storage.advance(1)
    records.rename(current)
    os.utime(old, (time.time() + 9, time.time() + 9))  # as in a fresh copy
    end_call(records, 0), storage.advance(1)  # the clock was set back
    storage.execute("DELETE FROM sipherd_accounted WHERE id != 7")  # as left by earlier versions
    end_call(records, 5), storage.advance(1)
    assert storage.execute("SELECT callid FROM acc ORDER BY id") == [(digit,) for digit in "123405"]


def test_each_database_tracks_its_own_cdr_position(storage, records, monkeypatch):
    monkeypatch.setattr(cdr_follower, "CDRS_PER_BATCH", 2)
    detail = {"start": 86_400, "answer": None, "end": 86_407, "duration": 0, "code": 486}
    detail |= {"caller_tag": "a", "callee_tag": "b", "variables": {"duration": "no call's"}}

    def after(seconds: float, calls: str = "") -> list[str]:
        with records.open("ab") as opened:
            opened.writelines(orjson.dumps(detail | {"did": n, "call_id": n}) + b"\n" for n in calls)
        storage.advance(seconds)
        sql = "SELECT callid FROM missed_calls ORDER BY id"
        return ["".join(row[0] for row in storage.execute(sql, database=n)) for n in (0, 1)]

    storage.advance()  # there is no file yet
    assert after(1, "12345") == ["12345", "12345"]
    assert after(1, "6") == after(1) == ["123456", "123456"]
    storage.execute("ALTER TABLE acc RENAME TO gone", database=1)
    assert after(1, "7") == ["1234567", "123456"]
    storage.execute("ALTER TABLE gone RENAME TO acc", database=1)
    assert [after(29, "8"), after(1)] == [["12345678", "123456"], ["12345678", "12345678"]]
    columns = "DISTINCT method, from_tag, to_tag, sip_code, sip_reason, setuptime, created, time"
    started_at, ended = (time.strftime("%F %T", time.localtime(detail[at])) for at in ("start", "end"))
    assert storage.execute(f"SELECT {columns} FROM missed_calls") == [
        ("INVITE", "a", "b", "486", "Busy Here", 7, started_at, ended)
    ]
    assert storage.users("acc", "id") == set()


@pytest.mark.parametrize(("settings", "refused"), [({"policy": "failover"}, [1, 0]), ({"policy": "parallel"}, [0, 0])])
def test_binding_rejected_by_all_databases_is_reported_once(storage, refused):
    storage.play()
    storage.reject_rows("alice"), storage.reject_rows("bob", database=1)
    storage.register("alice"), storage.register("bob")
    stores = storage.process.database_set
    storage.process.queue_table_changes_for_db(storage.now)
    assert stores.flush(LOCATION_TABLE_ID)
    assert [len(stores.pop_rejected_writes()) for _ in range(2)] == refused
    assert storage.users() == {"bob"}
    assert not any(mirrored_table.hashes_of_rejected_writes for mirrored_table in stores.mirrored_tables), (
        "otherwise they would accumulate"
    )


def test_process_polls_even_without_wakeups(storage):
    """Neither a recovered database nor a result waiting for inbox space causes a wakeup."""
    process = storage.process
    storage.play()
    idle_s = process.poll_timeout_s()
    for number in (0, 1):
        storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, number, 0, 0)
    storage.play(1)
    away_s = process.poll_timeout_s()
    process.query_handler.result_sender.pending_messages.append((0.0, 0, 0, b""))
    assert (idle_s, away_s, process.poll_timeout_s()) == (
        process.idle_sleep_s,
        DATABASE_RETRY_INTERVAL_S,
        QUERY_RESULT_RESEND_INTERVAL_S,
    )


@pytest.mark.parametrize("settings", [{"mode": "sql-only", "auth": True}])
def test_register_response_reflects_database_result(storage, lines):
    source = Address.parse(b"127.0.0.1", 5070).sockaddr

    def register_result(user: str, *arguments: int, agent: str = "x") -> tuple[int, list[bytes | None]]:
        request = build_register(user, 5071, *arguments, agent=agent, domain="new.example")
        (part,) = storage.query_parts(QueryKind.REGISTER, request, source, b"127.0.0.1:5060")
        return part.status, [row[0] for row in part.rows]

    storage.context.tables.access_control_tables.domain_and_address_rows.publish_rows(
        DOMAIN_CACHED_TABLE_ID, [[b"new.example", None, b"0"]]
    )
    assert register_result("alice") == register_result("bob", agent="Café") == (QueryStatus.ANSWERED, [b"200"])
    assert storage.users(column="domain || user_agent") == {"new.examplex", "new.exampleCafé"}
    assert register_result("alice", 2, 0) == (QueryStatus.ANSWERED, [b"200"])
    assert storage.users() == {"bob"}
    storage.reject_rows("carol")
    assert register_result("carol") == (QueryStatus.ANSWERED, [b"500"])
    storage.reject_rows("Büro", "user_agent")  # as if the database supported only ASCII
    assert register_result("dave", agent="Büro") == (QueryStatus.ANSWERED, [b"200"])
    assert storage.context.tables.process_table.counter_total(counter_ids.ROWS_REJECTED_BY_DATABASE) == 1
    storage.execute("ALTER TABLE location RENAME TO gone")
    storage.play(11)  # expired rows cannot be deleted either
    assert register_result("bob", 2) == (QueryStatus.FAILED, [])
    assert storage.query_parts(QueryKind.LOOK_UP_BINDINGS, b"bob@new.example")[0].status == QueryStatus.FAILED
    for number in (0, 1):
        storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, number, 0, 0)
    assert register_result("bob", 3) == (QueryStatus.UNAVAILABLE, [])
    assert storage.query_parts(QueryKind.LOOK_UP_BINDINGS, b"bob@new.example")[0].status == QueryStatus.UNAVAILABLE
    assert storage.query_parts(QueryKind.DOMAINS)[0].status == QueryStatus.UNAVAILABLE
    for event_ in ("register failed", "lookup failed", "expired rows not deleted"):
        assert any(f'{event_} error="no such table: location"' in line for line in lines)
    assert any("row refused table=location key=carol@new.example error=no" in line for line in lines)


def test_sync_command_compares_all_bindings(storage):
    storage.play()
    storage.register("a"), storage.register("b"), storage.play(1)
    table = storage.context.tables.location
    table.commit(b"a@example.com", table.read_with_cas_token(b"a@example.com")[1], None, 0, 0)
    storage.execute("DELETE FROM location WHERE username = 'b'")
    flushes = storage.status["flushes"]
    storage.query(QueryKind.COMPARE_TABLE_WITH_DATABASE)
    assert (table.count, storage.users()) == (2, {"a", "b"})
    assert (storage.status["flushes"], storage.status["written"]) == (flushes + 1, True)


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_commands_load_dialogs_or_replace_all_rows(storage):
    context = storage.context
    storage.play()
    storage.put(opensips_row(1, 5060))
    storage.play(1)
    assert context.tables.dialogs.count == 0, "not loaded without a command"
    storage.query(QueryKind.SYNC_DIALOGS)
    assert context.tables.dialogs.count == 1
    storage.put(opensips_row(2, 5060, state=99))
    storage.query(QueryKind.SYNC_DIALOGS)
    assert storage.users("dialog", "callid") == {"theirs-1", "theirs-2"}
    storage.execute("UPDATE dialog SET caller_sock = 'wrong'")
    flushes = storage.status["flushes"]
    storage.query(QueryKind.RESTORE_DIALOGS)
    assert storage.users("dialog", "callid || caller_sock") == {"theirs-1udp:127.0.0.1:5060"}
    assert (flushes, storage.status["flushes"]) == (2, 3)


@pytest.mark.parametrize("settings", [{"calls": "delayed"}])
def test_ended_dialog_is_not_reloaded_from_its_stale_row(storage):
    storage.put(opensips_row(1, 5060)), storage.play()
    table = storage.context.tables.dialogs
    ((key, _),) = table.scan(0, 9)[0]
    assert table.commit(key, table.read_with_cas_token(key)[1], None, 0, 0)
    storage.query(QueryKind.SYNC_DIALOGS)
    assert (table.count, storage.users("dialog", "callid")) == (0, set())


def assert_invalid_and_excess_queries_fail(storage, monkeypatch) -> None:
    assert storage.query_parts(QueryKind.POLICY_SQL_QUERY, b"no query")[0].status == QueryStatus.FAILED
    assert storage.query_parts(QueryKind.SUBSCRIBER, b"half a query")[0].status == QueryStatus.FAILED
    assert storage.query_parts(QueryKind.LOOK_UP_BINDINGS, b"for another mode") == []
    monkeypatch.setattr(policy_sql_pool, "MAX_QUEUED_QUERIES", 0)
    (part,) = storage.query_parts(QueryKind.POLICY_SQL_QUERY, *encode_sql_query("SELECT 1", {}, 3.0))
    assert (part.status, storage.process.policy_sql_pool.threads) == (QueryStatus.TOO_MANY_QUERIES, [])


def test_policy_change_goes_to_first_usable_database(storage, monkeypatch, lines):
    storage.play()
    storage.register("a"), storage.register("b"), storage.play(1)
    urls, queries = storage.context.config.storage.urls, storage.process.policy_sql_pool
    writers = [PolicySqlSession(url, storage.context.log, is_read_only=False) for url in urls]

    def change(statement: str, seconds: float = 60.0) -> tuple[int, list[FieldValues]]:
        job = PolicySqlJob(StorageQuery(QueryKind.POLICY_SQL_WRITE, 0, 0, []), statement, {}, 0.0)
        return queries.run_write(writers, job, seconds)

    slow = f"DELETE FROM location WHERE username IN ({ROWS.replace('zeroblob(:size)', 'count(*)')})"
    assert change(slow.replace(":most", str(1 << 40)), 0.05) == (QueryStatus.TIMED_OUT, [])
    assert change("DELETE FROM nowhere") == (QueryStatus.FAILED, [])
    writers[0].database.run_in_transaction(lambda each: each.exec_driver_sql("PRAGMA query_only = 1"))
    assert change("DELETE FROM location") == (QueryStatus.FAILED, []), "no failover, because the policy may be at fault"
    writers[0].database.close()
    assert change("CREATE TABLE t (a)") == (QueryStatus.ANSWERED, [[b"count"], [b"0"]])
    assert change("DELETE FROM location") == (QueryStatus.ANSWERED, [[b"count"], [b"2"]])
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 0, 0)  # the other database now receives all bindings
    assert change("DELETE FROM location WHERE username = 'a'")[1] == [[b"count"], [b"1"]]
    readers = [PolicySqlSession(url, storage.context.log, is_read_only=True) for url in urls]
    job = PolicySqlJob(StorageQuery(QueryKind.POLICY_SQL_QUERY, 0, 0, []), "SELECT username FROM location", {}, 0.0)
    assert queries.run_queries(readers, [job], 60.0)[0][1][1:] == [[b"b"]]
    queries.databases[0].breaker.is_enabled = True
    readers[0].database.breaker.record_failure(inf)
    assert queries.run_queries(readers, [job], 60.0)[0][1][1:] == [[b"b"]], "the first is down"
    invalid = job._replace(statement="SELECT x")
    assert queries.run_queries(readers, [invalid], 60.0)[0] == (QueryStatus.FAILED, [])
    unknown = job._replace(statement="SELECT :name", parameters={"name": "\ud800"})
    assert queries.run_queries(readers, [unknown], 60.0)[0] == (QueryStatus.ANSWERED, []), (
        "no row can match an unencodable string"
    )
    assert sum('query refused kind=policy error="no such' in line for line in lines) == 2
    event.listen(writers[0].database.engine, "commit", lose_connection, once=True)
    assert change("DELETE FROM location") == (QueryStatus.UNAVAILABLE, [])
    assert storage.users(database=1) == {"b"}, "no failover: the first may have committed it"
    writers[0].database.breaker.retry_at = inf
    assert change("UPDATE location SET cseq = 9")[1] == [[b"count"], [b"1"]], "now it fails over"
    queries.databases[0].breaker.is_enabled = False
    storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, 1, 0, 0)
    assert change("DELETE FROM location") == (QueryStatus.UNAVAILABLE, [])
    with pytest.raises(DatabaseUnavailable):
        storage.process.database_set.fetch_rows(text("SELECT 1"))
    assert_invalid_and_excess_queries_fail(storage, monkeypatch)
    for each in (*writers, *readers):
        each.database.close()


def test_stripe_notification_covers_current_and_deleted_records(storage):
    storage.play()
    storage.register("a"), storage.play(1)
    table, ring = storage.context.tables.location, storage.context.tables.change_ring
    names = (f"b{number}" for number in range(10_000))
    first = next(n for n in names if not table.hash_key(f"{n}@example.com".encode()) & table.lock_stripe_mask)
    storage.register(first)
    table.commit(b"a@example.com", table.read_with_cas_token(b"a@example.com")[1], None, 0, 0)
    storage.process.table_change_reader.skip_to_ring_head()  # the per-key notifications are lost
    for stripe in range(table.lock_stripe_mask + 1):
        ring.mark_lock_stripe_dirty(LOCATION_TABLE_ID, stripe)
    assert storage.play(1)[0] == {first}


@pytest.mark.parametrize(("settings", "has_all"), [({"policy": "parallel"}, True), ({"policy": "failover"}, False)])
def test_write_to_one_database_does_not_wait_for_failed_one(storage, has_all):
    """The failed database gets the missed writes when it returns."""
    storage.play()
    storage.execute("ALTER TABLE location RENAME TO gone", database=has_all)
    storage.register("a")
    stores = storage.process.database_set
    storage.process.queue_table_changes_for_db(storage.now)
    assert stores.flush(LOCATION_TABLE_ID) == has_all
    assert storage.users() == ({"a"} if has_all else set())
    assert [stores.mirrored_databases.index(active_database) for active_database in stores.active_databases] == [0]


@pytest.mark.parametrize("settings", [{"policy": "parallel", "calls": "realtime"}])
@pytest.mark.parametrize("table", [LOCATION_TABLE_ID, DIALOGS_TABLE_ID])
def test_flush_fails_when_all_databases_fail(storage, table):
    storage.play()
    stores = storage.process.database_set
    for database in stores.databases:
        event.listen(database.engine, "commit", lose_connection)
    storage.register("a"), storage.call(), storage.process.queue_table_changes_for_db(storage.now)
    assert not stores.flush(table)


@pytest.mark.parametrize("settings", [{"calls": "realtime"}])
def test_tombstones_stay_until_all_databases_have_them_or_expiry(storage, monkeypatch):
    """For dialogs, one database is enough."""
    storage.play()
    stores, now, results = storage.process.database_set, int(time.time()), []
    longest = storage.context.config.max_registration_seconds
    for number, store in enumerate(stores.mirrored_databases):
        for mirror in store.mirrors:
            mirror.last_fully_written_at = now - 500 * number
    for later in (0, longest):
        settled_at = stores.tombstone_purge_cutoff_by_table(now + later)
        results.append([settled_at[str(table)] for table in (LOCATION_TABLE_ID, DIALOGS_TABLE_ID)])
    cutoff = unix_time_to_record_version(now - MAX_CHANGE_QUEUEING_DELAY_S)
    monkeypatch.setattr(process, "MAX_TABLE_CHANGES_PER_TICK", 1)
    storage.register("a"), storage.register("b")
    stores.changes_queued_until_unix_time = 0
    read = [
        (storage.process.queue_table_changes_for_db(storage.now), stores.changes_queued_until_unix_time > 0)
        for _ in range(3)
    ]
    assert read == [(1, False), (1, False), (0, True)], "not reported as complete while changes remain"
    assert results == [
        [unix_time_to_record_version(now - 500 - MAX_CHANGE_QUEUEING_DELAY_S), cutoff],
        [unix_time_to_record_version(now), cutoff],
    ]
    longest = storage.context.config.dialog.default_timeout
    assert stores.tombstone_purge_cutoff_by_table(now + longest)[str(DIALOGS_TABLE_ID)] == unix_time_to_record_version(
        now
    )


def test_status_shows_state_of_each_database(storage):
    storage.play()
    urls = storage.context.config.storage.urls
    storage.execute("ALTER TABLE location RENAME TO gone")
    storage.register("a"), storage.play(1)
    assert storage.play(1) == [set(), {"a"}]
    well = {"repeated": 0, "pending": 0, "allowed": True, "error": ""}
    assert storage.status["databases"] == [
        {**well, "url": urls[0], "state": "down", "in_use": False, "current": False}
        | {"error": "no such table: location"},
        {**well, "url": urls[1], "state": "up", "in_use": True, "current": True},
    ]
    field_names = ("mode", "policy", "loaded", "away", "tables", "pending", "written", "lists")
    listed = [storage.status[name] for name in field_names]
    assert listed == [WRITE_THROUGH, "failover", True, False, [LOCATION_TABLE_ID], 0, True, True]
    breaker, results = storage.process.database_set.mirrored_databases[0].database.breaker, []
    breaker.retry_at = inf
    for again in (b"0", b"1"):
        query = StorageQuery(QueryKind.ENABLE_OR_DISABLE_DATABASE, 0, 0, [b"0", b"1", again])
        storage.process.enable_or_disable_database(query)
        results.append(breaker.retry_at)
    assert results == [inf, 0.0], "retried at once only on request"
    breaker.record_success(), storage.process.publish_status()
    assert storage.status["databases"][0]["state"] == "up"


@pytest.mark.parametrize(("settings", "delay"), [({}, 0), ({"policy": "parallel"}, 1)])
def test_removal_by_another_node_is_applied_within_a_second(storage, delay):
    storage.play()
    storage.register("a"), storage.play(1)
    mirror, now = storage.process.database_set.mirrored_tables[delay], int(time.time())
    tombstone = make_binding_tombstone(phone(b"sip:a@h"), now, 8)
    tombstone.replication_version = unix_time_to_record_version(now + 2)
    removals = [(b"a@example.com", tombstone)]
    mirror.database.run_in_transaction(lambda connection: mirror.tombstone_table.write(connection, removals))
    assert storage.play(0.5)[0] == storage.play(0.1)[0] == {"a"}
    storage.play(0.5)
    assert storage.play(0.1)[0] == set()


@pytest.mark.parametrize(
    ("settings", "end", "leaves", "marked_nodes"),
    [
        ({"policy": "failover"}, "stop_fd", True, [{7}, set()]),
        ({"policy": "parallel", "mode": WRITE_BACK}, "supervisor_liveness_fd", True, [{7}, {7}]),
        ({"policy": "parallel"}, "stop_fd", False, [set(), set()]),
    ],
)
def test_shutdown_waits_for_workers_and_writes_shutdown_marker(storage, monkeypatch, end, leaves, marked_nodes):
    """The marker means that rows missing later were removed; it is omitted if a worker remains."""
    context, watched, slept = storage.context, [], []
    context.stop_fd, context.supervisor_liveness_fd = range(90, 92)

    def sleep(milliseconds: float) -> list[tuple[int, int]]:
        slept.append((milliseconds, context.tables.change_ring.is_reader_sleeping(CHANGE_LOG_READER_ID_FOR_STORAGE)))
        assert {context.stop_fd, context.supervisor_liveness_fd, storage.process.wake_fd} == {*watched}
        return [(getattr(context, end), select.POLLIN)] if milliseconds else []

    def last_step(*_: object) -> None:  # last action of the worker being waited for
        storage.register("a")
        if leaves:
            context.tables.process_table.release_row(3)

    storage.register("before")
    # so that work remains after one batch
    monkeypatch.setattr(process, "MAX_TABLE_CHANGES_PER_TICK", 1)
    monkeypatch.setattr(process, "SHUTDOWN_GRACE_S", 60.0 if leaves else 0.05)
    monkeypatch.setattr(select, "select", last_step)
    poll = SimpleNamespace(register=lambda fd, _: watched.append(fd), poll=sleep)
    monkeypatch.setattr(select, "poll", lambda: poll)
    assert storage.process.serve() == 0
    assert slept == [(0, False), (1_000 * MAX_IDLE_SLEEP_S, context.config.storage.mode == WRITE_THROUGH)]
    phones = {"before", "a"}
    second = phones if context.config.storage.policy == "parallel" else set()
    assert [storage.users(database=number) for number in (0, 1)] == [phones, second]
    assert [storage.users("sipherd_removed", "id", database=number) for number in (0, 1)] == marked_nodes
    assert (read_clean_shutdown_marker(context.tables.location)[0] > 0) == leaves


def test_each_wakeup_sends_heartbeat_and_wakes_readers(storage, monkeypatch):
    context, done, tables = storage.context, [], storage.context.tables
    storage.play()
    eventfd = storage.process.wake_fd = os.eventfd(1, os.EFD_NONBLOCK)
    events = iter(([(eventfd, select.POLLIN)], [(context.stop_fd, select.POLLIN)]))

    def sleep(_: float) -> list[tuple[int, int]]:
        done.append("sleep")
        return next(events)

    monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: done.append("beat"))
    monkeypatch.setattr(select, "poll", lambda: SimpleNamespace(register=lambda *_: None, poll=sleep))
    context.waker_for_table_change_readers = SimpleNamespace(wake_readers=lambda: done.append("wake"))
    tables.process_table.release_row(3)  # the last worker
    assert storage.process.serve() == 0
    assert done == ["beat", *2 * ("beat", "wake", "sleep"), "beat"]
    assert not tables.change_ring.is_reader_sleeping(CHANGE_LOG_READER_ID_FOR_STORAGE)
    # the eventfd must be drained, or the process would never sleep again
    with pytest.raises(BlockingIOError):
        os.eventfd_read(eventfd)
    os.close(eventfd)


@pytest.mark.parametrize(
    ("settings", "is_woken"),
    [({}, True), ({"mode": WRITE_BACK}, False), ({"mode": WRITE_BACK, "calls": "realtime"}, True)],
)
def test_changes_wake_process_only_in_write_through_modes(storage, is_woken):
    storage.play()
    assert storage.process._arm_wakeups_before_sleep()
    assert storage.context.tables.change_ring.is_reader_sleeping(CHANGE_LOG_READER_ID_FOR_STORAGE) == is_woken
    storage.register("a")
    assert storage.process._arm_wakeups_before_sleep() != is_woken
    storage.context.tables.storage_query_inbox.push(0, b"", 0, b"no query")
    assert not storage.process._arm_wakeups_before_sleep()
    storage.play()


@pytest.mark.parametrize(
    ("settings", "changed"),
    [
        ({"mode": "single-instance-no-db", "calls": "realtime"}, ("storage", "mode", WRITE_THROUGH)),
        ({}, ("dialog", "db_mode", "realtime")),
    ],
)
def test_newly_stored_table_is_not_treated_as_deleted(storage, changed):
    """The database held everything that it was configured to hold."""
    context = storage.context
    storage.play()
    storage.register("a"), storage.call(1), storage.play(1)
    context.tables.process_table.release_row(3)  # the last worker
    storage.process.shut_down(), storage.end()
    context.config = with_setting(context.config, *changed)
    storage.begin()
    assert storage.play(1)[0] == {"a"}
    assert storage.users("dialog", "callid") == {"call-1"}


@pytest.mark.parametrize("settings", [{"policy": "parallel"}])
def test_acquiring_virtual_ip_reloads_rows(storage, monkeypatch, lines):
    """The previous holder of the address has written rows. Cluster peers replicate them instead."""
    storage.play()
    context, arrivals, results = storage.context, storage.process.virtual_ip_takeover_watcher, []
    phone = "VALUES (?, 'example.com', 'sip:a@b', ?, '2026-01-01 00:00:00')"
    insert = f"INSERT INTO location (username, domain, contact, expires, last_modified) {phone}"
    listen = Config.model_validate({"listen": {"udp": ["127.0.0.1:5060", "127.0.0.2:5060"]}}).listen
    context.config = context.config.model_copy(update={"listen": listen})
    for number, absent_ip in enumerate(("", "127.0.0.2", "", "")):
        storage.execute(insert, f"u{number}", int(time.time()) + 600, database=number % 2)
        arrivals._address_watcher.table.has_address = lambda address, absent_ip=absent_ip: str(address) != absent_ip
        storage.play(1)
        results.append(context.tables.location.count)
    assert results == [0, 0, 3, 3]
    assert sum("virtual IP acquired address=127.0.0.2" in line for line in lines) == 1
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda *_: True)
    assert process.VirtualIpTakeoverWatcher(context, storage.process.database_set)._address_watcher is None


@pytest.mark.parametrize("settings", [{"policy": "parallel"}])
def test_unwritten_changes_are_logged_at_shutdown(storage, lines, monkeypatch):
    storage.play()
    for number in (0, 1):
        storage.query(QueryKind.ENABLE_OR_DISABLE_DATABASE, number, 0, 0)
    storage.context.tables.process_table.release_row(3)  # the last worker
    storage.process.shut_down()  # with nothing to be written
    storage.register("a"), storage.register("b"), storage.register("c")
    monkeypatch.setattr(process, "MAX_TABLE_CHANGES_PER_TICK", 1)
    storage.context.tables.storage_query_inbox.push(0, b"", 0, b"a last query")
    storage.process.shut_down()
    (logged,) = (line for line in lines if "changes not written" in line)
    assert ("records=3" in logged, storage.context.tables.storage_query_inbox.is_empty) == (True, True)
    assert not [*storage.context.config.node.runtime_dir.glob("*.db-wal")], "the database files are closed"


def test_heartbeat_is_sent_between_slow_statements(storage, monkeypatch):
    signs = []
    monkeypatch.setattr(ChildProcessContext, "heartbeat_without_reload", lambda _: signs.append(1))
    storage.end(), storage.begin(), signs.clear()
    storage.process.database_set.fetch_rows(text("SELECT 1"))
    assert signs


@pytest.mark.parametrize("settings", [{"mode": "sql-only", "use_domain": False, "auth": True}])
def test_expiry_event_has_domain_of_its_user(storage):
    source, events = (Address.parse(b"127.0.0.1", 5070).sockaddr, storage.context.tables.history_event_inbox)
    for port, domain in enumerate(("example.com", "b.example"), 5071):
        storage.query(QueryKind.REGISTER, build_register("alice", port, domain=domain), source, b"127.0.0.1:5060")
    storage.execute("UPDATE location SET expires = 1"), events.pop_batch(9), storage.advance(11)
    users = {HistoryEvent.decode(data).user for *_, data in events.pop_batch(9)}
    assert users == {b"alice@example.com", b"alice@b.example"}


@pytest.mark.parametrize("settings", [{"mode": "sql-only"}])
def test_lookup_with_unsupported_characters_finds_nothing(storage, lines):
    """Any caller can dial such characters, and OpenSIPS tables are often in latin1."""
    storage.fail("location.username =", 1267)
    results = storage.query_parts(QueryKind.LOOK_UP_BINDINGS, "\N{MUSHROOM}@example.com".encode())
    assert results == [QueryResultPart(0, QueryStatus.ANSWERED, False, [])]
    assert not any("lookup failed" in line for line in lines)


@pytest.mark.parametrize("settings", [{"mode": "sql-only"}])
def test_time_zone_is_queried_again_after_connection_loss(tokyo, storage):
    source, started_at = Address.parse(b"127.0.0.1", 5070).sockaddr, time.strftime("%F %T")
    storage.process.database_set.databases[1].breaker.is_enabled = False
    failing = storage.fail("localtime", 2006)
    storage.advance(), failing.clear()
    storage.process.database_set.databases[0].on_success()
    storage.query(QueryKind.REGISTER, build_register("a", 5071, domain="example.com"), source, b"127.0.0.1:5060")
    assert min(storage.users(column="last_modified")) >= started_at


@pytest.mark.parametrize("settings", [{"mode": "sql-only"}])
def test_only_register_locks_rows_and_wildcard_removes_all(storage):
    source, locks = Address.parse(b"127.0.0.1", 5070).sockaddr, []

    def record_lock(_: Any, statement: Any, *__: Any) -> None:
        if statement.is_select:
            locks.append("FOR UPDATE" in str(statement))  # the clause is not sent to SQLite

    storage.advance()
    event.listen(storage.process.database_set.databases[0].engine, "before_execute", record_lock)
    requests = [build_register("a", 5070 + n, n, 600 * (n < 3), domain="example.com") for n in (1, 2, 3)]
    for request, rows in zip(requests, (1, 2, 0), strict=True):
        wildcard = request.replace(b"<sip:a@127.0.0.1:5073>", b"*")
        storage.query(QueryKind.REGISTER, wildcard, source, b"127.0.0.1:5060")
        assert len(storage.users(column="contact")) == rows
    storage.query(QueryKind.LOOK_UP_BINDINGS, b"a@example.com")
    assert locks == [True, True, True, False]


def test_change_reader_is_given_time_in_milliseconds(storage):
    times = []
    storage.process.table_change_reader = SimpleNamespace(
        read_next_changes=lambda _, at: times.append(at) or [], has_missed_changes=0
    )
    assert (storage.process.queue_table_changes_for_db(1.5), times) == (0, [1_500])
