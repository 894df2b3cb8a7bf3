"""Tests for how the storage process answers subscriber queries, singly and in batches."""

from __future__ import annotations

import itertools
import os
import sqlite3
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import orjson
import pytest
from sqlalchemy.engine import make_url
from sqlalchemy.sql.expression import Executable

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.core.async_operations import TIMED_OUT, AsyncOperation
from proxy.limits.counters import IPC_MESSAGES_LOST_TO_FULL_INBOX
from proxy.shm.table_ids import LOCATION_TABLE_ID
from proxy.storage.queries import (
    FieldValues,
    QueryKind,
    QueryResultPart,
    QueryStatus,
    StorageQuery,
    decode_query_result_chunk,
    decode_storage_query,
    encode_query_result_chunk,
)
from tests.support.calls.world import World
from workers.control.commands import CommandRegistry
from workers.runtime import storage_client
from workers.runtime.child import ChildProcessContext
from workers.runtime.storage_client import (
    LATE_QUERY_RESULT_WAIT_S,
    STORAGE_UNAVAILABLE_RESULT,
    StorageClient,
    StorageResult,
    wait_for_storage_ready,
)
from workers.settings.node import NodeSettings
from workers.settings.sections import Config
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlStatementRejected, UnsupportedCharacters
from workers.storage.query_handlers import StorageQueryHandler, encode_result_messages
from workers.storage.setup import create_tables


@pytest.mark.parametrize(("rows", "more"), [(0, [False]), (200, [False]), (201, [True, False])])
def test_last_part_of_result_is_marked(rows, more):
    assert [
        decode_query_result_chunk(message).has_more
        for message in encode_result_messages(1, QueryStatus.ANSWERED, [[b"x"]] * rows)
    ] == more


class OneDatabase:
    """Stand-in for a node's set of databases that counts the queries."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self.query_count = 0
        self.bad = ""
        self.error: type[Exception] = SqlStatementRejected

    def _count_query(self, statement: Executable, values: dict[str, Any]) -> None:
        self.query_count += 1
        if self.bad and self.bad in f"{values} {statement.compile().params.values()}":
            raise self.error("no")

    def fetch_rows(self, statement: Executable, **values: Any) -> Sequence[Any]:
        self._count_query(statement, values)
        return self.database.fetch_rows(statement, **values)

    def fetch_driver_rows(self, statement: Any, **values: Any) -> Sequence[Any]:
        self._count_query(statement, values)
        return self.database.fetch_driver_rows(statement, **values)


class RecordingHandler(StorageQueryHandler):
    """Query handler that records results by query number instead of sending them."""

    results: dict[int, tuple[int, list[FieldValues]]]

    def send_result(self, query: StorageQuery, status: int, rows: list[FieldValues]) -> None:
        assert query.query_id not in self.results, "a query got two results"
        self.results[query.query_id] = status, rows


@pytest.fixture
def handler(context: ChildProcessContext, tmp_path: Path) -> RecordingHandler:
    file = tmp_path / "users.db"
    create_tables(f"sqlite:///{file}")
    with closing(sqlite3.connect(file)) as database, database:
        database.executemany(
            "INSERT INTO subscriber (username, domain, ha1) VALUES (?, ?, ?)",
            [(f"u{n}", "example.com", f"hash {n}") for n in range(9)] + [("u1", "example.net", "another")],
        )
    recording = RecordingHandler(context, OneDatabase(Database(make_url(f"sqlite:///{file}"), context.log)))  # type: ignore[arg-type]
    recording.results = {}
    return recording


def subscriber_queries(*users: tuple[bytes, bytes | None]) -> list[StorageQuery]:
    return [
        StorageQuery(QueryKind.SUBSCRIBER, 0, number, [user, domain]) for number, (user, domain) in enumerate(users)
    ]


def hashes(handler: RecordingHandler, number: int) -> list[bytes | None]:
    status, rows = handler.results[number]
    assert status == QueryStatus.ANSWERED
    return sorted((row[3] for row in rows), key=str)


def test_missing_table_is_logged_once(handler, lines):
    with handler.database_set.database.engine.begin() as connection:
        for table in ("address", "subscriber", "dialplan"):
            connection.exec_driver_sql(f"DROP TABLE {table}")
    for number in range(6):
        kind = (QueryKind.READ_ADDRESS_TABLE, QueryKind.READ_STORED_HA1_ALGORITHMS, QueryKind.DIALPLAN)[number % 3]
        handler.handle_query(StorageQuery(kind, 0, number, []))
    answered = [QueryStatus.FAILED, QueryStatus.ANSWERED, QueryStatus.ANSWERED]
    assert [handler.results[number][0] for number in range(6)] == 2 * answered
    (logged,) = [line for line in lines if "query refused" in line]
    assert "kind=ADDRESSES" in logged
    handler.database_set.bad = "[]"  # a table that exists but cannot be read
    handler.handle_query(StorageQuery(QueryKind.DIALPLAN, 0, 9, []))
    assert handler.results[9][0] == QueryStatus.FAILED
    for number, bad in enumerate(("alice", "", "alice"), 10):
        handler.database_set.bad = bad
        handler.handle_query(StorageQuery(QueryKind.READ_URI_TABLE, 0, number, [b"alice", None]))
    assert sum("kind=URIS error=no" in line for line in lines) == 2, (
        "logged again, because a query succeeded in between"
    )
    handler.handle_query(StorageQuery(QueryKind.READ_ADDRESS_TABLE, 0, 20, []))
    handler.database_set.bad = "[]"
    handler.handle_query(StorageQuery(QueryKind.READ_ADDRESS_TABLE, 0, 21, []))
    assert sum("kind=ADDRESSES" in line for line in lines) == 2, "logged again for a different error"


@pytest.mark.parametrize("domain", [b"example_com", b"exam%", b"e/xample.com", b"example.co", b"", b"\xff"])
def test_domain_is_matched_exactly_without_wildcards(handler, domain):
    handler.handle_subscriber_batch(subscriber_queries((b"u1", domain), (b"u2", domain), (b"u3", b"EXAMPLE.com")))
    handler.handle_query(StorageQuery(QueryKind.SUBSCRIBER, 0, 3, [b"u1", domain]))
    assert [hashes(handler, number) for number in range(4)] == [[], [], [b"hash 3"], []]


ROWS = {
    "uri": {"username": "alice", "domain": "a.example", "uri_user": "sales"},
    "dbaliases": {"alias_username": "s", "alias_domain": "b", "username": "alice", "domain": "a"},
    "domain": {"domain": "a.example", "attrs": "x=1", "accept_subdomain": 1},
    "address": {"grp": 4, "ip": "192.0.2.9", "mask": 24, "port": 5060, "proto": "udp"}
    | {"pattern": "sip:*", "context_info": "trunk"},
    "dialplan": {"dpid": 3, "pr": 2, "match_op": 1, "match_exp": "^0", "match_flags": 1}
    | {"subst_exp": "^0(.*)", "repl_exp": "\\1", "timerec": "t", "disabled": 0, "attrs": "out"},
    "clusterer": {"id": 5, "cluster_id": 1, "node_id": 2, "url": "bin:192.0.2.1", "state": 1}
    | {"no_ping_retries": 3, "priority": 50, "sip_addr": "sip", "flags": "s", "description": "d"},
}


@pytest.mark.parametrize(
    ("kind", "table", "query_fields", "left_out"),
    [
        (QueryKind.READ_URI_TABLE, "uri", [[b"alice", b"A.example"], [b"alice", None]], {"domain"}),
        (QueryKind.ALIASES, "dbaliases", [[], [b"s", b"b"], [b"s", None]], set()),
        (QueryKind.DOMAINS, "domain", [[]], set()),
        (QueryKind.READ_ADDRESS_TABLE, "address", [[]], set()),
        (QueryKind.DIALPLAN, "dialplan", [[]], set()),
        (QueryKind.READ_CLUSTER_NODES, "clusterer", [[]], set()),
    ],
)
def test_row_fields_are_returned_in_column_order(handler, kind, table, query_fields, left_out):
    row = ROWS[table]
    with handler.database_set.database.engine.begin() as connection:
        marks = ", ".join("?" * len(row))
        statement = f"INSERT INTO {table} ({', '.join(row)}) VALUES ({marks})"
        connection.exec_driver_sql(statement, (*row.values(),))
    expected = [str(value).encode() for name, value in row.items() if name not in left_out]
    nobody = [[b"bob", b"a.example"], [b"alice", b"other.example"]] if query_fields[0] else []
    for number, fields in enumerate(query_fields + nobody):
        handler.handle_query(StorageQuery(kind, 0, number, fields))
        rows = [expected] if fields in query_fields else []
        assert handler.results[number] == (QueryStatus.ANSWERED, rows)
    handler.handle_query(StorageQuery(kind, 0, 99, [b"alice"]))
    assert handler.results[99][0] == QueryStatus.FAILED, "the query lacks a field"
    handler.handle_query(StorageQuery(kind, 0, 100, []))
    assert (handler.results[100][0] == QueryStatus.ANSWERED) == ([] in query_fields)


def test_dialplan_rules_are_returned_in_insertion_order(handler):
    with handler.database_set.database.engine.begin() as connection:
        columns = "dpid, pr, match_op, match_exp"
        connection.exec_driver_sql(f"INSERT INTO dialplan ({columns}) VALUES (2,2,0,''), (1,1,0,'')")
    handler.handle_query(StorageQuery(QueryKind.DIALPLAN, 0, 0, []))
    assert [row[0] for row in handler.results[0][1]] == [b"2", b"1"]


def test_sha_digest_is_offered_only_if_some_user_has_such_a_hash(handler):
    for number, column in enumerate(("password", "ha1_sha256", "ha1_sha512t256")):
        with handler.database_set.database.engine.begin() as connection:
            connection.exec_driver_sql(f"UPDATE subscriber SET {column} = 'x' WHERE username = 'u3'")
        handler.handle_query(StorageQuery(QueryKind.READ_STORED_HA1_ALGORITHMS, 0, number, []))
    flags = [handler.results[number][1][0] for number in range(3)]
    assert flags == [[b"False", b"False"], [b"True", b"False"], [b"True", b"True"]]


def test_one_query_for_each_domain(handler):
    domain, other_domain = b"example.com", b"example.net"
    users = (b"u1", b"u2", b"u1", b"u9", b"u2", b"u1", b"u3")
    domains = (domain, domain, other_domain, domain, domain, None, None)
    handler.handle_subscriber_batch(subscriber_queries(*zip(users, domains, strict=True)))
    assert hashes(handler, 0) == [b"hash 1"]
    assert hashes(handler, 1) == hashes(handler, 4) == [b"hash 2"]
    assert hashes(handler, 2) == [b"another"]
    assert hashes(handler, 3) == []
    assert hashes(handler, 5) == [b"another", b"hash 1"]
    assert hashes(handler, 6) == [b"hash 3"]
    assert handler.database_set.query_count == 3  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (SqlStatementRejected, QueryStatus.FAILED),
        (UnsupportedCharacters, QueryStatus.ANSWERED),  # no row can contain such characters
        (DatabaseUnavailable, QueryStatus.UNAVAILABLE),
    ],
)
def test_bad_username_in_batch_affects_only_that_user(handler, error, status):
    handler.database_set.bad, handler.database_set.error = "mushroom", error
    handler.handle_subscriber_batch(subscriber_queries((b"u3", b"example.com"), (b"mushroom", b"example.com")))
    assert hashes(handler, 0) == [b"hash 3"]
    assert handler.results[1] == (status, [])


# -- The worker's storage client, including a full query queue ------------------------------------


@pytest.fixture
def config(tmp_path: Path) -> Config:
    node = NodeSettings(domains=("example.com",), runtime_dir=tmp_path)
    storage = {"urls": [f"sqlite:///{tmp_path}/x.db"], "wait_seconds": 1.0}
    return Config.model_validate({"node": node, "storage": storage})


def status_page(states: str, *tables: int, loaded: bool = False) -> bytes:
    databases = [{"state": state} for state in states.split()]
    return orjson.dumps({"databases": databases, "tables": tables, "loaded": loaded})


@pytest.mark.parametrize(
    ("text", "waits"),
    [
        (b"", True),
        (status_page("down up"), True),
        (status_page("up", LOCATION_TABLE_ID), False),
        (status_page("up", loaded=True), False),
        (status_page("down"), False),
    ],
)
def test_worker_waits_until_storage_can_answer_queries(context, text, waits, monkeypatch):
    context.stop_fd, context.supervisor_liveness_fd = os.eventfd(0), os.eventfd(0)
    if text:
        context.tables.storage_status.write(text)
    clock = itertools.count()  # one second passes with each reading
    monkeypatch.setattr("workers.runtime.storage_client.time", SimpleNamespace(monotonic=clock.__next__))
    wait_for_storage_ready(context, 3)
    assert (next(clock) > 3) == waits
    if text:  # a worker that has bindings can serve while the rows are loaded
        contact = {"contact": "sip:a@192.0.2.7", "expires": 60}
        CommandRegistry(context).call("ul_add", {"table_name": "location", "aor": "alice", **contact})
        started_at = time.monotonic()
        wait_for_storage_ready(context, 5.0)
        assert time.monotonic() - started_at < 5
    context.tables.storage_status.write(b"")
    for fd in (context.stop_fd, context.supervisor_liveness_fd):
        os.eventfd_write(fd, 1)
        wait_for_storage_ready(context, 3_600.0)
        os.eventfd_read(fd)
    os.close(context.stop_fd)
    os.close(context.supervisor_liveness_fd)


def test_replacement_worker_does_not_wait_for_storage(context):
    context.predecessor_last_heartbeat_at = 7.0
    started_at = time.monotonic()
    wait_for_storage_ready(context)
    assert time.monotonic() - started_at < 5


def fill(ring):
    for size in (1_000, 1):
        while ring.push(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, bytes(size)):
            pass


@pytest.fixture
def world(context: ChildProcessContext, tmp_path: Path) -> Iterator[World]:
    """Yield a worker that can wake the storage process."""
    (tmp_path / "world").mkdir()
    context.eventfds_of_change_readers = [os.eventfd(0, os.EFD_NONBLOCK)]
    yield World(tmp_path / "world")
    os.close(context.eventfds_of_change_readers[0])


def test_query_that_never_fits_into_the_queue_is_counted_as_lost(context, world):
    fill(context.tables.storage_query_inbox)
    StorageClient(context, world.worker).query(QueryKind.DOMAINS, [], AsyncOperation(), 0.5)
    world.wait(1)
    assert context.tables.process_table.counter_total(IPC_MESSAGES_LOST_TO_FULL_INBOX) == 1


def test_query_is_retried_when_queue_is_full(context, world):
    ring = context.tables.storage_query_inbox
    fill(ring)
    context.index = 3
    client = StorageClient(context, world.worker)
    first, second = AsyncOperation(), AsyncOperation()
    client.query(QueryKind.DOMAINS, [], first)
    world.wait(0.5)
    assert not first.is_done
    ring.pop_batch(100_000)
    world.wait(0.2)
    (storage_query,) = [decode_storage_query(data) for *_, data in ring.pop_batch(10)]
    assert (storage_query.kind, storage_query.sender_worker, storage_query.query_id) == (QueryKind.DOMAINS, 3, 1)
    client.on_result_part(b"\1")
    assert not first.is_done, "a malformed result is ignored"
    client.on_result_part(encode_query_result_chunk(QueryResultPart(1, QueryStatus.FAILED, False, [])))
    assert first.result == StorageResult(QueryStatus.FAILED, [])
    fill(ring)
    client.query(QueryKind.DOMAINS, [], second)
    world.wait(1.2)
    assert second.result is TIMED_OUT
    ring.pop_batch(100_000)
    world.wait(1)
    assert ring.is_empty, "a query that has timed out is not retried"


class RecordingPending(AsyncOperation):
    """`AsyncOperation` that records every result it is finished with."""

    def __init__(self) -> None:
        super().__init__()
        self.results: list[object] = []

    def finish(self, result: object) -> None:
        self.results.append(result)
        super().finish(result)


def test_late_result_is_delivered_but_query_eventually_discarded(context, world, monkeypatch):
    client = StorageClient(context, world.worker)
    late, never = RecordingPending(), RecordingPending()
    for pending in (late, never):
        client.query(QueryKind.SUBSCRIBER, [b"alice", b"example.com"], pending)
    world.wait(1.2)
    assert late.results == never.results == [TIMED_OUT]
    client.on_result_part(encode_query_result_chunk(QueryResultPart(1, QueryStatus.ANSWERED, False, [[b"row"]])))
    assert late.results == [TIMED_OUT, StorageResult(QueryStatus.ANSWERED, [[b"row"]])]
    assert list(client.in_flight_queries) == [2]
    world.wait(LATE_QUERY_RESULT_WAIT_S)
    client.query(QueryKind.SUBSCRIBER, [b"bob", b"example.com"], AsyncOperation())
    world.wait(1.2)
    monkeypatch.setattr(storage_client, "MAX_IN_FLIGHT_QUERIES", 1)
    client.query(QueryKind.SUBSCRIBER, [b"bob", b"example.com"], AsyncOperation())
    assert list(client.in_flight_queries) == [3, 4], "the next query evicts the oldest"
    client.query(QueryKind.SUBSCRIBER, [b"bob", b"example.com"], AsyncOperation())
    assert list(client.in_flight_queries) == [4, 5]
    while world.worker.pending_policy_operations.try_add_with_timeout(AsyncOperation(), 60.0, world.worker.now):
        refused = AsyncOperation()
    client.query(QueryKind.SUBSCRIBER, [b"bob", b"example.com"], refused)
    assert (refused.result, list(client.in_flight_queries)) == (TIMED_OUT, [4, 5])


def test_query_with_longer_timeout_is_answered_later(context, world):
    """This also holds when the query numbers wrap around."""
    client = StorageClient(context, world.worker, first=0xFFFF_FFFE)
    patient, normal = RecordingPending(), RecordingPending()
    client.query(QueryKind.SUBSCRIBER, [b"alice", b"example.com"], patient, 2 * LATE_QUERY_RESULT_WAIT_S)
    client.query(QueryKind.SUBSCRIBER, [b"alice", b"example.com"], normal)
    assert list(client.in_flight_queries) == [0xFFFF_FFFF, 0]
    world.wait(LATE_QUERY_RESULT_WAIT_S + 1)
    client.query(QueryKind.SUBSCRIBER, [b"bob", b"example.com"], AsyncOperation())
    assert (patient.results, normal.results) == ([], [TIMED_OUT])
    client.on_result_part(
        encode_query_result_chunk(QueryResultPart(0xFFFF_FFFF, QueryStatus.ANSWERED, True, [[b"row"]]))
    )
    assert patient.results == [], "more result parts follow"
    client.on_result_part(
        encode_query_result_chunk(QueryResultPart(0xFFFF_FFFF, QueryStatus.ANSWERED, False, [[b"last"]]))
    )
    assert patient.results == [StorageResult(QueryStatus.ANSWERED, [[b"row"], [b"last"]])]


def test_no_wait_when_no_database_is_configured(context, world):
    context.config, pending = Config(), AsyncOperation()
    context.stop_fd = context.supervisor_liveness_fd = context.wakeup_fd
    wait_for_storage_ready(context, 3_600.0)
    StorageClient(context, world.worker).query(QueryKind.DOMAINS, [], pending)
    assert pending.result == STORAGE_UNAVAILABLE_RESULT


def test_result_for_crashed_worker_is_ignored_by_replacement(context, world):
    before = StorageClient(context, world.worker, 4_711 << 16)
    before.query(QueryKind.SUBSCRIBER, [b"alice", b"example.com"], AsyncOperation())
    successor, pending = StorageClient(context, world.worker, 4_712 << 16), AsyncOperation()
    successor.query(QueryKind.SUBSCRIBER, [b"bob", b"example.com"], pending)
    for number, row in ((before.last_query_id, b"alice"), (successor.last_query_id, b"bob")):
        successor.on_result_part(
            encode_query_result_chunk(QueryResultPart(number, QueryStatus.ANSWERED, False, [[row]]))
        )
    assert pending.result.rows == [[b"bob"]]
