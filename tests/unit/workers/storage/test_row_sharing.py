"""Tests for replicating provisioned database rows between nodes, and for cache invalidation."""

from __future__ import annotations

import copy
import os
import queue
import sqlite3
import threading
import time
from contextlib import closing
from itertools import chain, pairwise, permutations
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from proxy.features.auth.result_cache import RESULT_FOUND
from proxy.features.auth.user_queries import AliasQuery, AllowedUrisQuery
from proxy.shm.node_health import AWAITS_USERS_KEY, read_health_indicator
from proxy.storage.provisioned import SYNC_BUCKET_COUNT, record_bucket_index, record_id_for_key
from proxy.storage.queries import QueryKind, StorageQuery
from proxy.storage.row_messages import (
    LOCAL_CHANGE_NOTICE,
    DatabaseSyncResponse,
    decode_database_sync_message,
    encode_checksum_announcement,
    encode_database_sync_response,
)
from tests.support.servers.subscribers import add_user
from tests.support.storage.sqlite_database import empty_database
from tests.support.workers.changed_settings import with_setting
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.mailbox import IpcMailbox
from workers.runtime.user_cache import get_subscriber_cache, subscriber_cache_keys
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint
from workers.storage import provisioning, provisioning_state
from workers.storage.change_notices import build_notices
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected
from workers.storage.provisioned_table import ReplicatedSqlTable
from workers.storage.provisioning import (
    BROADCAST_NODE_ID,
    MAX_QUEUED_PEER_MESSAGES,
    ProvisioningReplicator,
    ProvisioningSyncThread,
)
from workers.storage.row_caches import MAX_CHANGED_USERS_BEFORE_SCAN, RowCacheInvalidator
from workers.storage.row_writer import split_into_write_chunks
from workers.storage.setup import upgrade_tables
from workers.storage.table_check import FirstUserWait
from workers.system.clocks import wall_ms
from workers.tables.users import ADDRESS_CACHED_TABLE_ID, DIALPLAN_CACHED_TABLE_ID, DOMAIN_CACHED_TABLE_ID

TABLES = ("subscriber", "domain")


class Side:
    """One node's row replication thread, stepped and connected by the test."""

    def __init__(self, context: ChildProcessContext, directory: Path, number: int, *tables: str) -> None:
        self.number, self.url = number, f"sqlite:///{directory}/{number}.db"
        if not (file := directory / f"{number}.db").exists():
            file.write_bytes(empty_database())
        context = copy.copy(context)
        storage = context.config.storage.model_copy(update={"urls": (self.url, "sqlite://")})
        node = context.config.node.model_copy(update={"id": number})
        context.config = context.config.model_copy(update={"storage": storage, "node": node})
        self.inbox: queue.SimpleQueue[tuple[int, bytes]] = queue.SimpleQueue()
        self.sent: list[Any] = []
        self.changes: list[Any] = []
        self.thread = ProvisioningSyncThread(context, tables or TABLES, self.inbox, self.sent.append)
        self.thread._row_replication_state.load_replication_state(wall_ms())

    def step(self, other: Side) -> None:
        """Process one message (or garbage) and deliver the resulting messages to `other`."""
        if self.inbox.empty():
            self.inbox.put((other.number, b"?"))
        self.thread._run_iteration()
        for datagram in self.sent:
            if isinstance(datagram, dict):
                self.changes.append(datagram)
            else:
                is_root = isinstance(decode_database_sync_message(datagram[1])[2], int)
                assert datagram[0] == (BROADCAST_NODE_ID if is_root else other.number)
                other.inbox.put((self.number, datagram[1]))
        self.sent.clear()


def exchange(one: Side, other: Side) -> None:
    for _ in range(6):
        one.step(other), other.step(one)


def test_rows_written_on_one_node_are_reported_on_both(context, tmp_path, lines):
    one, other = Side(context, tmp_path, 1), Side(context, tmp_path, 2)
    add_user(one.url, "alice", "example.com", "example.com", "secret")
    in_database(one, "INSERT INTO domain (domain) VALUES ('a'), ('b')")
    exchange(one, other)
    for side in (one, other):
        side.changes[0]["domain"].sort()
        assert side.changes == [{"subscriber": [["alice", "example.com"]], "domain": [["a"], ["b"]]}]
    assert (
        Side(context, tmp_path, 1).thread._row_replication_state.record_index.overall_checksum
        == one.thread._row_replication_state.record_index.overall_checksum
    )
    assert any("invalid table replication message node=2" in line for line in lines)
    assert (
        one.thread._row_replication_state.record_index.overall_checksum
        == other.thread._row_replication_state.record_index.overall_checksum
    )
    for event in ("local row changes detected ", "rows received from node node=1 "):
        (line,) = (line for line in lines if event in line)
        assert {"subscriber=1", "domain=2"} <= {*line.split()}
    fewer = Side(context, tmp_path, 1, "domain")
    assert [*fewer.thread._row_replication_state.record_index.record_states_by_table] == ["domain"], (
        "the other tables are no longer replicated"
    )


def test_first_copy_reports_its_progress(context, tmp_path, monkeypatch):
    monkeypatch.setattr(provisioning_state, "SYNC_RESPONSE_TARGET_BYTES", 2_000)
    one, other = Side(context, tmp_path, 1, "domain"), Side(context, tmp_path, 2, "domain")
    in_database(one, "INSERT INTO domain (domain) VALUES " + ", ".join(f"('{n}.example')" for n in range(500)))
    reported = set()
    for _ in range(200):
        one.step(other), other.step(one)
        if other.thread.is_in_first_copy:
            percent = int(other.thread._replication_failure_reason().split("(")[1].removesuffix(" % done)"))
            assert percent == pytest.approx(len(in_database(other, "SELECT id FROM domain")) / 5, abs=15)
            reported.add(percent)
    assert len(reported) > 5
    assert other.thread._replication_failure_reason() == ""


def test_named_write_reaches_the_peer_without_a_scan(context, tmp_path, monkeypatch):
    tables = "subscriber", "dbaliases"
    one, other = Side(context, tmp_path, 1, *tables), Side(context, tmp_path, 2, *tables)
    exchange(one, other)
    states = [side.thread._row_replication_state for side in (one, other)]
    (notice,) = build_notices([("alice", "example.com")])
    for statement in (
        "INSERT INTO subscriber (username, domain) VALUES ('alice', 'example.com')",
        "UPDATE subscriber SET suspended = 1",
        "DELETE FROM subscriber",
    ):
        in_database(one, statement)
        with monkeypatch.context() as patch:
            patch.setattr(ReplicatedSqlTable, "iter_pages", None)
            one.thread._on_message(LOCAL_CHANGE_NOTICE, notice.fields[0])
            other.thread._on_message(1, one.sent.pop()[1])
        assert other.sent.pop() == {"subscriber": [["alice", "example.com"]]}
        assert states[0].record_index.overall_checksum == states[1].record_index.overall_checksum
        assert [state.scan_for_changes(wall_ms()) for state in states] == [{}, {}]


def test_node_announces_checksum_right_after_applying_rows(context, tmp_path, monkeypatch):
    monkeypatch.setattr(provisioning, "time", SimpleNamespace(monotonic=lambda: 100.0))
    one, other = Side(context, tmp_path, 1), Side(context, tmp_path, 2)
    add_user(one.url, "alice", "example.com", "example.com", "secret")
    reported, put = [], one.inbox.put
    one.inbox = SimpleNamespace(empty=one.inbox.empty, put=lambda m: (reported.append(m[1]), put(m)))
    exchange(one, other)
    assert (
        encode_checksum_announcement(
            one.thread._table_names_hash, one.thread._row_replication_state.record_index.overall_checksum
        )
        in reported
    )


def test_removal_reaches_node_that_was_offline_for_weeks(context, tmp_path):
    one, other = Side(context, tmp_path, 1), Side(context, tmp_path, 2)
    add_user(one.url, "alice", "example.com", "example.com", "secret")
    exchange(one, other)
    with closing(sqlite3.connect(tmp_path / "1.db")) as database, database:
        database.execute("DELETE FROM subscriber")
    one = Side(context, tmp_path, 1)
    exchange(one, other)
    assert not in_database(other, "SELECT * FROM subscriber")
    results = []
    for days in (0, 80, 100):
        one.thread._row_replication_state.load_replication_state(wall_ms() + days * 86_400_000)
        with closing(sqlite3.connect(tmp_path / "1.db")) as database:
            removed = "SELECT COUNT(*) FROM sipherd_provisioned WHERE told = 0"
            results += database.execute(removed).fetchone()
    assert results == [1, 1, 1]


def test_peer_with_other_tables_is_logged_once_and_ignored_until_equal(context, tmp_path, lines):
    one, mismatched = Side(context, tmp_path, 1), Side(context, tmp_path, 2, "subscriber")
    add_user(mismatched.url, "alice", "example.com", "example.com", "secret")
    exchange(one, mismatched)
    mismatched.thread._next_data_hash_broadcast_at = 0.0
    exchange(one, mismatched)
    assert one.changes == []
    assert sum("node replicates different tables" in line for line in lines) == 2, "each node logs it once"
    same = Side(context, tmp_path, 2)
    exchange(one, same)
    assert one.changes == [{"subscriber": [["alice", "example.com"]]}]
    exchange(one, Side(context, tmp_path, 2, "subscriber"))
    assert sum("node replicates different tables node=2" in line for line in lines) == 2


def test_timing_of_checksum_announcements_and_requests(context, tmp_path, monkeypatch):
    side, clock = Side(context, tmp_path, 1), SimpleNamespace()
    monkeypatch.setattr(provisioning, "time", clock)
    mark = side.thread._table_names_hash
    same, other, third = (
        encode_checksum_announcement(mark, n)
        for n in (side.thread._row_replication_state.record_index.overall_checksum, 5, 6)
    )
    part, last = (
        encode_database_sync_response(mark, DatabaseSyncResponse({}, [], next_bucket)) for next_bucket in (77, 0)
    )
    for second, received, announces, requests in (
        (100.0, same, True, []),
        (101.9, other, False, [0]),
        (102.0, other, True, []),  # the response may be in flight
        (104.8, other, True, []),
        (105.0, other, False, [0]),  # the response was lost
        (105.0, part, False, [77]),
        (105.0, other, False, []),
        (108.0, other, True, [77]),  # the rest was lost
        (108.0, part, False, []),  # a repeated response
        (108.0, last, False, []),
        (167.0, other, True, []),  # the peer had nothing new
        (168.0, other, False, [0]),
        (168.0, last, False, []),
        (168.0, third, False, [0]),  # but its checksum has changed
    ):
        clock.monotonic = lambda second=second: second
        side.inbox.put((2, received)), side.thread._run_iteration()
        reported = [(node, decode_database_sync_message(message)[2]) for node, message in side.sent]
        assert [content[0] for node, content in reported if node == 2] == requests, second
        assert len(reported) - len(requests) == announces, second
        for message in (other, last, third, last):  # each peer has its own state
            side.thread._on_message(3, message)
        side.sent.clear()
    # tables are scanned once a second
    for second, content in ((168.5, 0), (169.0, 2), (169.5, 0), (170.0, 2)):
        in_database(side, f"INSERT INTO domain (domain) VALUES ('{second}')")
        clock.monotonic = lambda second=second: second
        side.inbox.put((2, b"?")), side.thread._run_iteration()
        assert len(side.sent) == content
        side.sent.clear()


def test_thread_sleeps_until_due_and_longer_after_slow_scan(context, tmp_path, monkeypatch):
    thread, clock, waits = Side(context, tmp_path, 1).thread, [100.0], []
    monkeypatch.setattr(provisioning, "time", SimpleNamespace(monotonic=lambda: clock[-1]))

    def wait(timeout: float) -> tuple[int, bytes]:
        waits.append(timeout), clock.append(clock[-1] + min(timeout, 3))
        return 2, b"?"

    thread._peer_message_queue, durations = SimpleNamespace(get=wait), iter((0.0, 2.0, 0.0))
    thread._row_replication_state.scan_for_changes = lambda _: clock.append(clock[-1] + next(durations))
    for _ in range(6):
        thread._run_iteration()
    thread._pause(5.0)
    assert waits == [1, 0, 2, 2, 2, 1, 5, 2]


def test_thread_survives_database_errors(context, tmp_path, lines):
    thread, done = Side(context, tmp_path, 1).thread, []
    errors = iter((DatabaseUnavailable(), None, SqlStatementRejected("no"), KeyError(7), SystemExit()))

    def step(name: str) -> None:
        done.append(name)
        if error := next(errors):
            raise error

    thread._row_replication_state.load_replication_state, thread._run_iteration = (
        lambda _: step("load"),
        lambda: step("turn"),
    )
    thread._pause = done.append
    with pytest.raises(SystemExit):
        thread.run()
    assert done == ["load", 5.0, "load", "turn", 60.0, "turn", 5.0, "turn"]
    assert "table replication failed reason=no" in lines[-2]
    assert "table replication failed reason=KeyError(7)" in lines[-1]


def test_messages_pass_between_thread_and_process(context, monkeypatch):
    monkeypatch.setattr(ProvisioningSyncThread, "run", lambda self: None)
    cluster = context.config.cluster.model_copy(update={"provisioned": TABLES, "bind": Endpoint("127.0.0.1", 5555)})
    context.config = context.config.model_copy(update={"cluster": cluster})
    changes, context.clusterer_mailbox, eventfd = ([], IpcMailbox.open(4_096), os.eventfd(0, os.EFD_NONBLOCK))
    between = ProvisioningReplicator(context, SimpleNamespace(on_rows_changed=changes.append), eventfd)
    for _ in range(MAX_QUEUED_PEER_MESSAGES + 1):
        between.on_peer_message(StorageQuery(QueryKind.PROVISIONING_SYNC_FROM_PEER, 0, 258, [b"heard"]))
    main, tenants, _ = between._sync_threads
    assert (main._peer_message_queue.qsize(), main._peer_message_queue.get()) == (
        MAX_QUEUED_PEER_MESSAGES,
        (258, b"heard"),
    )
    main._post_to_main_loop({"domain": [["a"]]}), tenants._post_to_main_loop((258, b"said"))
    between.process_sync_thread_output()
    assert (changes, os.eventfd_read(eventfd)) == ([{"domain": [["a"]]}], 2)
    assert context.clusterer_mailbox.pop_messages(9) == [bytes((InternalMessage.PROVISIONED_ROWS, 2, 1, 5)) + b"said"]
    os.close(eventfd)


def test_cluster_node_starts_row_replication_thread(context, monkeypatch):
    seen: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def work(self):
        seen.put(
            ([*self._row_replication_state.record_index.record_states_by_table], threading.current_thread().daemon)
        )

    monkeypatch.setattr(ProvisioningSyncThread, "run", work)
    changed = {"provisioned": TABLES, "bind": Endpoint("127.0.0.1", 5555)}
    cluster = context.config.cluster.model_copy(update=changed)
    context.config = context.config.model_copy(update={"cluster": cluster})
    before = {*threading.enumerate()}
    ProvisioningReplicator(context, None, -1)
    for thread in {*threading.enumerate()} - before:
        thread.join()
    assert seen.get_nowait() == ([*TABLES], True)


def in_database(side: Side, statement: str) -> list[tuple[Any, ...]]:
    with closing(sqlite3.connect(side.url.removeprefix("sqlite:///"))) as database, database:
        return database.execute(statement).fetchall()


def test_changed_row_is_updated_in_place_on_peer(context, tmp_path):
    one, other = Side(context, tmp_path, 1), Side(context, tmp_path, 2)
    in_database(other, "INSERT INTO domain (id, domain) VALUES (7, 'a.example')")
    exchange(one, other)
    for side, attrs, now in ((one, "x=1", 9), (other, "x=2", 1)):
        in_database(side, f"UPDATE domain SET attrs = '{attrs}'")
        side.thread._row_replication_state.scan_for_changes(now)  # the later change wins despite a slow clock
        side.thread._next_data_hash_broadcast_at = 0.0
        exchange(one, other)
        for each, number in ((one, 1), (other, 7)):
            rows = in_database(each, "SELECT id, domain, attrs FROM domain")
            assert rows == [(number, "a.example", attrs)]


def test_unshareable_rows_do_not_block_others(context, tmp_path, lines):
    """The cases are a keyless or missing table, a rejected row and an oversized row."""
    one, other = (Side(context, tmp_path, number, "keyless", "domain") for number in (1, 2))
    trigger = "WHEN NEW.domain LIKE 'bad%' BEGIN SELECT RAISE(ABORT, 'no'); END"
    in_database(other, f"CREATE TRIGGER judge BEFORE INSERT ON domain {trigger}")
    in_database(one, "CREATE TABLE keyless (name TEXT)")
    in_database(other, "CREATE TABLE keyless (name TEXT PRIMARY KEY)")
    in_database(other, "INSERT INTO keyless VALUES ('nowhere else')")
    rows = "('a.example', ''), ('bad', ''), ('long', printf('%.*c', 131072, 'x')), ('bad too', '')"
    rows += ", ('z.example', ''), ('long too', printf('%.*c', 131072, 'x'))"
    in_database(one, f"INSERT INTO domain (domain, attrs) VALUES {rows}")
    exchange(one, other)
    other.thread._sync_backoff_by_peer.clear()  # as if a minute had passed
    one.thread._next_data_hash_broadcast_at = 0.0
    exchange(one, other)
    results = in_database(other, "SELECT domain FROM domain ORDER BY domain")
    assert results == [("a.example",), ("z.example",)]
    reported = [line.partition(": row not replicated table=")[2][:7] for line in lines]
    assert sorted(filter(None, reported)) == ["domain "] * 4 + ["keyless"]
    assert sum("too large to replicate" in line for line in lines) == 2
    (applied,) = (change["domain"] for change in other.changes if "domain" in change)
    assert sorted(applied) == [["a.example"], ["z.example"]]
    in_database(one, "DELETE FROM domain WHERE domain IN ('bad', 'a.example')"), scan(one)
    assert pull(one, other) == {"domain": [["a.example"]]}, "only one of the two deletions is replicated"
    in_database(one, "DROP TABLE domain"), scan(one)
    assert one.thread._row_replication_state.build_sync_response(0, [0] * SYNC_BUCKET_COUNT).records == []


def test_a_table_of_several_pages_is_read_to_its_end(context, tmp_path, monkeypatch):
    for name in ("provisioning_state.ROWS_PER_PAGE", "provisioned_table.ROWS_PER_PAGE"):
        monkeypatch.setattr(f"workers.storage.{name}", 4)
    monkeypatch.setattr(
        provisioning_state,
        "split_into_write_chunks",
        lambda arguments, limit=50: split_into_write_chunks(arguments, limit),
    )
    # so that several responses are needed
    monkeypatch.setattr(provisioning_state, "SYNC_RESPONSE_TARGET_BYTES", 4_000)
    one, other = Side(context, tmp_path, 1, "domain"), Side(context, tmp_path, 2, "domain")
    numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 81)"
    in_database(one, f"INSERT INTO domain (domain) {numbers} SELECT i || '.example' FROM n")
    exchange(one, other)
    assert in_database(other, "SELECT COUNT(*) FROM domain") == [(81,)]
    for side in (one, other):
        assert sum(len(change["domain"]) for change in side.changes) == 81
        started = Side(context, tmp_path, side.number, "domain")
        assert (
            started.thread._row_replication_state.record_index.record_states_by_table
            == side.thread._row_replication_state.record_index.record_states_by_table
        )
    in_database(one, "DELETE FROM domain WHERE id IN (9, 80)")
    assert scan(one) == {"domain": [["80.example"], ["9.example"]]}
    # as if each bucket had more records than are read at once
    monkeypatch.setattr(provisioning_state, "SYNC_BUCKET_COUNT", 1)
    monkeypatch.setattr(provisioning_state, "RECORDS_PER_QUERY", 2)
    assert len(pull(one, other)["domain"]) == 2


@pytest.fixture
def config(config: Config) -> Config:
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    storage = {"urls": ("sqlite:///unused.db",)}
    gateways = {"carriers": {"table": "dispatcher"}, "trunks": {"table": "dr_gateways"}}
    more = {"storage": storage, "auth": {"enabled": True}, "gateways": gateways}
    return Config.model_validate({**sections, **more})


def test_changed_rows_trigger_reload_in_their_readers(context):
    reloads: list[Any] = []
    readers = RowCacheInvalidator(
        context,
        SimpleNamespace(on_reload_requested=reloads.append),
        Mock(),
    )  # type: ignore[arg-type]
    context.tables.worker_by_call_id_shard.distribute_shards([1])
    readers.on_rows_changed({"domain": [["new.example"]], "address": [["1"]], "rtpengine": [["1"]]})
    readers.on_rows_changed({"dialplan": [["1"]]})
    messages = [data for *_, data in context.tables.inbox(1).pop_batch(9)]
    lists = (DOMAIN_CACHED_TABLE_ID, ADDRESS_CACHED_TABLE_ID, DIALPLAN_CACHED_TABLE_ID)
    assert sorted(messages) == [bytes((InternalMessage.RELOAD_CACHED_TABLE, number)) for number in lists]
    assert not reloads
    context.config = with_setting(context.config, "media", "table", "rtpengine")
    for table in ("dispatcher", "dr_rules", "dr_carriers", "rtpengine"):
        readers.on_rows_changed({"own": [["1"]], table: [["1"]]})
        assert reloads.pop().kind == QueryKind.RELOAD_GATEWAYS
    readers._process_context = SimpleNamespace(
        config=context.config, tables=SimpleNamespace(access_control_tables=None)
    )
    readers.on_rows_changed({"subscriber": [["alice", "a"]]})  # on a node without authentication


@pytest.mark.parametrize(
    ("more", "is_kept"),
    [
        ({"uri": [["carol", "example.com", "c"]] * (MAX_CHANGED_USERS_BEFORE_SCAN - 2)}, True),
        ({"uri": [["carol", "example.com", "c"]] * (MAX_CHANGED_USERS_BEFORE_SCAN - 1)}, True),
        ({"subscriber": [["7"]]}, False),  # a table with other unique columns, or none
        ({"dbaliases": [["7"]]}, False),
    ],
)
def test_changed_subscriber_row_invalidates_cache(context, more, is_kept):
    now = int(time.time())
    user_cache = get_subscriber_cache(context, context.tables.access_control_tables)
    keys = [subscriber_cache_keys(context.config, user, "example.com")[0] for user in ("alice", "bob")]
    for key in keys:
        user_cache.store_result(key, RESULT_FOUND, b"", now)
    changes = {"subscriber": [["dave", "example.com"], ["alice", "example.com"]]} | more
    readers = RowCacheInvalidator(
        context,
        SimpleNamespace(on_reload_requested=lambda _: None),
        Mock(),
    )  # type: ignore[arg-type]
    readers.on_rows_changed(changes | {"dispatcher": [["1"]]})
    assert [user_cache.is_fresh(user_cache.get_result(key), now) for key in keys] == [False, is_kept]


@pytest.mark.parametrize(("table", "kind"), [("dbaliases", AliasQuery), ("uri", AllowedUrisQuery)])
def test_changed_alias_or_uri_row_invalidates_cache(context, table, kind):
    now, user_cache = (int(time.time()), get_subscriber_cache(context, context.tables.access_control_tables))
    keys = [kind(user, b"example.com").cache_key for user in (b"Alice", b"bob")]
    for key in keys:
        user_cache.store_result(key, RESULT_FOUND, b"", now)
    rest = ["Example.com", *(["sales"] if table == "uri" else [])]
    changes = {table: [["carol", *rest], ["Alice", *rest]]}
    RowCacheInvalidator(context, None, Mock()).on_rows_changed(changes)  # type: ignore[arg-type]
    assert [user_cache.is_fresh(user_cache.get_result(key), now) for key in keys] == [False, True]


@pytest.mark.parametrize(
    ("steps", "waits"),
    [  # each step: time in seconds, row count, row content, number of changes reported
        ([(1, 49, 0, 21), (2, 49, 1, 49), (3, 25, 1, 24), (4, 20, 2, 25)], 0),
        ([(1, 1, 0, 0), (2, 1, 1, 1), (60, 1, 1, 0), (61, 1, 1, 69), (62, 1, 1, 0)], 1),
        ([(1, 30, 0, 0), (61, 30, 0, 40), (62, 0, 0, 0), (121, 0, 0, 0), (122, 0, 0, 30)], 2),
        ([(1, 0, 0, 0), (60, 70, 0, 0), (61, 0, 0, 0), (120, 0, 0, 0), (121, 0, 0, 70)], 2),
    ],
)
def test_mass_deletion_is_replicated_only_after_a_delay(context, tmp_path, lines, steps, waits):
    """Tables are often emptied and refilled, and peers must not lose their users meanwhile."""
    side, now, before = Side(context, tmp_path, 1, "domain"), wall_ms(), None
    for second, count, content, reported in [(0, 70, 0, 70), *steps]:
        if (count, content) != before:
            in_database(side, "DELETE FROM domain")
            if rows := ", ".join(f"({n}, 'd{n}', '{content}')" for n in range(count)):
                in_database(side, f"INSERT INTO domain (id, domain, attrs) VALUES {rows}")
        before = count, content
        assert (
            len(side.thread._row_replication_state.scan_for_changes(now + second * 1_000).get("domain", ())) == reported
        ), second
    assert sum("many rows are gone table=domain rows=" in line for line in lines) == waits
    assert not any("rows=0" in line for line in lines)


def raise_unavailable(*_: object) -> None:
    raise DatabaseUnavailable


def pull(one: Side, other: Side) -> dict[str, Any]:
    """Pull once from `one` into `other` without scanning; return the keys changed on `other`."""
    rows = other.thread._row_replication_state
    changes = rows.apply_sync_response(
        one.thread._row_replication_state.build_sync_response(0, rows.record_index.bucket_checksums)
    )
    return {table: sorted(keys) for table, keys in changes.items()}


def scan(side: Side, now_ms: int = 0) -> dict[str, Any]:
    changes = side.thread._row_replication_state.scan_for_changes(now_ms or wall_ms())
    return {table: sorted(keys) for table, keys in changes.items()}


@pytest.fixture
def by_checksums(monkeypatch: pytest.MonkeyPatch) -> None:
    """Detect changes by content, so an undone write leaves no trace, as in PostgreSQL and MySQL."""

    def traces(connection: Any, tables: list[str]) -> Any:
        return [connection.exec_driver_sql(f"SELECT * FROM {name}").all() for name in tables]

    monkeypatch.setattr(provisioning_state, "read_change_token", traces)


@pytest.mark.usefixtures("by_checksums")
def test_immediate_undo_of_replicated_change_is_replicated_back(context, tmp_path):
    one, other = (Side(context, tmp_path, number) for number in (1, 2))
    first = "INSERT INTO domain (id, domain, attrs) VALUES (1, 'a', 'old')"
    in_database(one, first), scan(one), scan(other), pull(one, other), scan(other)
    for change, undoing, keys in (
        ("UPDATE domain SET attrs = 'new'", "UPDATE domain SET attrs = 'old'", "a"),
        ("INSERT INTO domain (domain) VALUES ('b'), ('c')", "DELETE FROM domain WHERE id > 1", "bc"),
        ("DELETE FROM domain", first, "a"),
    ):
        assert scan(other) == scan(one) == {}
        in_database(one, change), scan(one), pull(one, other), in_database(other, undoing)
        assert scan(other) == pull(other, one) == {"domain": [[key] for key in keys]}
        assert in_database(one, "SELECT domain, attrs FROM domain") == [("a", "old")]


@pytest.mark.usefixtures("by_checksums")
def test_write_during_scan_and_later_undo_are_both_detected(context, tmp_path, monkeypatch):
    side, traces = (Side(context, tmp_path, 1, "domain"), provisioning_state.read_change_token)

    def come_between(*arguments: Any) -> Any:
        monkeypatch.setattr(provisioning_state, "read_change_token", traces)
        results = traces(*arguments)
        in_database(side, "INSERT INTO domain (domain) VALUES ('a')")
        return results

    monkeypatch.setattr(provisioning_state, "read_change_token", come_between)
    assert scan(side) == {"domain": [["a"]]}
    in_database(side, "DELETE FROM domain")
    assert scan(side) == {"domain": [["a"]]}


@pytest.mark.parametrize(("records", "letters"), [(100, 0), (20, 300)])
def test_each_response_fits_message_size_limit(context, tmp_path, monkeypatch, records, letters):
    """The cases are many removals, which have no rows, and a few long rows."""
    monkeypatch.setattr(provisioning_state, "SYNC_RESPONSE_TARGET_BYTES", 2_000)
    side, keys = Side(context, tmp_path, 1, "domain"), [[f"{n}.example"] for n in range(records)]
    rows = side.thread._row_replication_state
    if letters:
        values = ", ".join(f"('{name}', '{'ü' * letters}')" for (name,) in keys)
        in_database(side, f"INSERT INTO domain (domain, attrs) VALUES {values}")
    scan(side)
    if not letters:
        rows._record_local_changes("domain", [(key, record_id_for_key("domain", key), 0) for key in keys], wall_ms())
    full = {record_bucket_index(number) for number in rows.record_index.record_states_by_table["domain"]}
    peer_checksums = [int(bucket in full) for bucket in range(SYNC_BUCKET_COUNT)]
    responses = [rows.build_sync_response(0, peer_checksums)]
    while responses[-1].next_bucket_index:
        responses.append(rows.build_sync_response(responses[-1].next_bucket_index, peer_checksums))
    assert max(len(encode_database_sync_response(0, response)) for response in responses) < 3_000
    assert sorted(record.key for response in responses for record in response.records) == sorted(keys)


def test_responses_cover_all_tables_bucket_by_bucket(context, tmp_path, monkeypatch):
    """An oversized record does not hide the others in its bucket."""
    monkeypatch.setattr(provisioning_state, "SYNC_RESPONSE_TARGET_BYTES", 1)
    side = Side(context, tmp_path, 1)
    names = sorted(map(str, range(200)), key=lambda name: record_id_for_key("domain", [name]))
    long, short = next(
        pair
        for pair in pairwise(names)
        if len({record_bucket_index(record_id_for_key("domain", [name])) for name in pair}) == 1
    )
    rows = f"('{long}', printf('%.*c', 131072, 'x')), ('{short}', '')"
    rows += f", ('{names[0]}', ''), ('{names[-1]}', '')"
    in_database(side, f"INSERT INTO domain (domain, attrs) VALUES {rows}")
    add_user(side.url, "alice", "example.com", "example.com", "secret"), scan(side)
    responses = [side.thread._row_replication_state.build_sync_response(0, [0] * SYNC_BUCKET_COUNT)]
    while responses[-1].next_bucket_index:
        responses.append(
            side.thread._row_replication_state.build_sync_response(
                responses[-1].next_bucket_index, [0] * SYNC_BUCKET_COUNT
            )
        )
    reported = [record.key[0] for response in responses for record in response.records]
    assert sorted(reported) == sorted((short, names[0], names[-1], "alice"))


def test_change_between_numbers_with_equal_python_hash_is_detected(context, tmp_path):
    side = Side(context, tmp_path, 1, "dr_rules")
    in_database(side, "INSERT INTO dr_rules (groupid, prefix, priority) VALUES ('0', '49', -1)")
    scan(side), in_database(side, "UPDATE dr_rules SET priority = -2")
    assert scan(side) == {"dr_rules": [["49", "0"]]}


def test_rows_that_share_a_key_can_be_added_changed_and_removed(context, tmp_path):
    one, other = (Side(context, tmp_path, number, "dr_rules") for number in (1, 2))
    new = "INSERT INTO dr_rules (ruleid, groupid, prefix, priority)"
    query = "SELECT groupid, priority, gwlist FROM dr_rules ORDER BY 1, 2"
    scan(other)
    for statement in (
        f"{new} VALUES (1, '0', '49', 1), (2, '1', '49', 1)",
        f"{new} SELECT ruleid + 5000, groupid, prefix, 2 FROM dr_rules",  # in another page
        f"{new} SELECT ruleid + 9000, groupid, prefix, 3 FROM dr_rules",
        "UPDATE dr_rules SET gwlist = 'a' WHERE priority = 1",
        "DELETE FROM dr_rules WHERE priority > 1",
    ):
        in_database(one, statement)
        assert scan(one) == {"dr_rules": [["49", "0"], ["49", "1"]]}
        pull(one, other)
        assert (in_database(other, query), scan(other)) == (in_database(one, query), {})


@pytest.mark.parametrize(
    ("keys", "second"),
    [
        ("PRIMARY KEY (name)", ["b"]),
        ("PRIMARY KEY (site, name)", ["7", "b"]),
        ("PRIMARY KEY (name), UNIQUE (binding_URI), UNIQUE (name, site)", ["sip:b"]),
    ],
)
def test_custom_table_rows_are_identified_by_its_keys(context, tmp_path, monkeypatch, keys, second):
    """PostgreSQL lowercases column names."""
    monkeypatch.setattr("workers.storage.provisioned_table.ROWS_PER_PAGE", 2)
    one, other = (Side(context, tmp_path, number, "own") for number in (1, 2))
    name = "name TEXT DEFAULT (hex(randomblob(9)))"
    ddl = f"CREATE TABLE own (site INTEGER, {name}, binding_URI TEXT, note TEXT, {keys})"
    in_database(one, ddl), in_database(other, ddl.lower()), scan(other)
    rows = ", ".join(f"(7, '{letter}', 'sip:{letter}', CAST(x'fc' AS TEXT))" for letter in "cba")
    in_database(one, f"INSERT INTO own VALUES {rows}"), scan(one), pull(one, other)
    in_database(one, "UPDATE own SET note = 'new' WHERE name = 'b'")
    assert scan(one) == pull(one, other) == {"own": [second]}
    results = in_database(other, "SELECT binding_URI, note FROM own ORDER BY 1")
    assert results == [("sip:a", "\ufffd"), ("sip:b", "new"), ("sip:c", "\ufffd")]


def test_table_is_logged_each_time_it_becomes_unshareable(context, tmp_path, lines):
    side, reported = Side(context, tmp_path, 1, "dr_groups"), []
    key, both = "id INTEGER PRIMARY KEY", "username, domain"
    for columns in (both, both, f"{key}, {both}", f"{key}, username", f"{key}, {both}", ""):
        in_database(side, "DROP TABLE dr_groups")
        if columns:
            in_database(side, f"CREATE TABLE dr_groups ({columns})")
        (scan(side), reported.append(sum("row not replicated table=dr_groups" in line for line in lines)))
    assert reported == [1, 1, 1, 2, 2, 3]


def test_delete_update_and_insert_apply_together_without_version_table(context, tmp_path):
    one, other = (Side(context, tmp_path, number, "domain") for number in (1, 2))
    (
        in_database(other, "DROP TABLE sipherd_provisioned"),
        other.thread._row_replication_state.load_replication_state(0),
        scan(other),
    )
    for rows in ("('a', 1), ('b', 1)", "('b', 2), ('c', 2)"):
        in_database(one, "DELETE FROM domain")
        in_database(one, f"INSERT INTO domain (domain, attrs) VALUES {rows}")
        scan(one), pull(one, other)
    results = in_database(other, "SELECT domain, attrs FROM domain ORDER BY 1")
    assert results == [("b", "2"), ("c", "2")]


def test_conflicting_rows_converge_on_one_winner(context, tmp_path):
    sides = [Side(context, tmp_path, number, "domain") for number in (1, 2)]
    in_database(sides[0], "ALTER TABLE domain ADD COLUMN more DEFAULT 'here alone'")

    def write(side: Side, text: str) -> None:
        in_database(side, f"REPLACE INTO domain (domain, attrs) VALUES ('a', '{text}')")

    def agreed(now_ms: int) -> str:
        for side in sides:
            scan(side, now_ms)
        pull(*sides), pull(*sides[::-1])
        assert [scan(side) for side in sides] == [{}, {}]
        assert len({side.thread._row_replication_state.record_index.overall_checksum for side in sides}) == 1
        one, other = (in_database(side, "SELECT attrs FROM domain") for side in sides)
        assert one == other
        return one[0][0] if one else ""

    write(sides[0], "one"), write(sides[1], "two")
    assert agreed(1_000) == "one", "initially, the node with the lowest ID wins"
    third = Side(context, tmp_path, 3, "domain")
    assert (scan(third), pull(sides[1], third)) == ({}, {"domain": [["a"]]})
    assert (
        third.thread._row_replication_state.record_index.overall_checksum
        == sides[0].thread._row_replication_state.record_index.overall_checksum
    )
    write(sides[1], "while it was stopped")
    sides[1] = Side(context, tmp_path, 2, "domain")
    assert agreed(2_000) == "while it was stopped"
    write(sides[0], "one"), write(sides[1], "two")
    assert agreed(3_000) in ("one", "two"), "either of two simultaneous writes may win"
    write(sides[0], "later")
    assert agreed(4_000) == "later"
    write(sides[0], "still later")
    assert agreed(5_000) == "still later"
    in_database(sides[1], "DELETE FROM domain")
    sides[1] = Side(context, tmp_path, 2, "domain")
    assert agreed(6_000) == ""


def test_unscanned_local_change_is_neither_sent_nor_overwritten(context, tmp_path):
    one, other = (Side(context, tmp_path, number, "domain") for number in (1, 2))
    in_database(one, "INSERT INTO domain (domain) VALUES ('a'), ('b')"), scan(one), scan(other)
    in_database(one, "UPDATE domain SET attrs = 'unseen' WHERE domain = 'a'")
    in_database(other, "INSERT INTO domain (domain, attrs) VALUES ('b', 'unseen')")
    assert pull(one, other) == {}
    assert in_database(other, "SELECT domain, attrs FROM domain") == [("b", "unseen")]


def test_tables_are_scanned_only_when_they_may_have_changed(context, tmp_path, monkeypatch):
    side = Side(context, tmp_path, 1, "domain")
    rows = side.thread._row_replication_state
    for name in "ab":  # a new connection restarts the change counter
        (rows.read_only_database.drop_connection(), scan(side), rows.read_only_database.drop_connection())
        in_database(side, f"INSERT INTO domain (domain) VALUES ('{name}')")
        with monkeypatch.context() as patched, pytest.raises(DatabaseUnavailable):
            (patched.setattr(rows.writable_database, "run_in_transaction", raise_unavailable), scan(side))
        assert scan(side) == {"domain": [[name]]}
    with monkeypatch.context() as patched:
        patched.setattr(ReplicatedSqlTable, "_checksum_row_range", raise_unavailable)
        assert scan(side) == {}, "unchanged pages are not checksummed"
        patched.setattr(ReplicatedSqlTable, "scan_for_changed_records", raise_unavailable)
        assert scan(side) == {}, "no scan without a write"


def test_undo_after_half_finished_scan_is_detected(context, tmp_path, monkeypatch):
    side = Side(context, tmp_path, 1, "domain")
    rows = side.thread._row_replication_state
    in_database(side, "INSERT INTO domain (domain, attrs) VALUES ('a', 'old')"), scan(side)
    root = rows.record_index.overall_checksum
    in_database(side, "UPDATE domain SET attrs = 'new'")
    with monkeypatch.context() as patched:
        patched.setattr(
            provisioning_state,
            "split_into_write_chunks",
            lambda arguments: chain([arguments], map(raise_unavailable, [0])),
        )
        with pytest.raises(DatabaseUnavailable):
            scan(side)
    in_database(side, "UPDATE domain SET attrs = 'old'"), scan(side)
    assert rows.record_index.overall_checksum == root


def test_restored_database_recovers_lost_changes_from_peers(context, tmp_path):
    one, other = (Side(context, tmp_path, number, "domain") for number in (1, 2))
    in_database(one, "INSERT INTO domain (domain) VALUES ('changed'), ('removed')")
    scan(one), scan(other), pull(one, other), in_database(one, f"VACUUM INTO '{tmp_path}/copy'")
    in_database(one, "INSERT INTO domain (domain) VALUES ('added')")
    in_database(one, "UPDATE domain SET attrs = 'new'")
    in_database(one, "DELETE FROM domain WHERE domain = 'removed'"), scan(one), pull(one, other)
    copied, restored = (sqlite3.connect(tmp_path / name) for name in ("copy", "1.db"))
    copied.backup(restored), copied.close(), restored.close()
    assert scan(one) == {"domain": [[], ["changed"], ["removed"]]}, "the key of one row is lost"
    assert (pull(one, other), len(pull(other, one)["domain"])) == ({}, 3)
    query = "SELECT domain, attrs FROM domain ORDER BY 1"
    assert (scan(one), in_database(one, query)) == ({}, [("added", "new"), ("changed", "new")])


def test_changes_are_reported_despite_outage_halfway(context, tmp_path, monkeypatch):
    one, other = (Side(context, tmp_path, number) for number in (1, 2))
    add_user(one.url, "alice", "example.com", "example.com", "secret"), scan(other)
    in_database(one, "INSERT INTO domain (domain) VALUES ('a')")
    for side, step in ((one, lambda: scan(one)), (other, lambda: pull(one, other))):
        writing = side.thread._row_replication_state.writable_database

        def once(work: Any, writing: Any = writing) -> Any:
            writing.run_in_transaction = raise_unavailable
            return type(writing).run_in_transaction(writing, work)

        writing.run_in_transaction = once
        with pytest.raises(DatabaseUnavailable):
            step()
        del writing.run_in_transaction
        assert step() == {"subscriber": [["alice", "example.com"]], "domain": [["a"]]}


def test_bulk_copy_sends_only_new_rows_and_misses_no_later_change(context, tmp_path):
    one, other = Side(context, tmp_path, 1), Side(context, tmp_path, 2)

    def write(side: Side, names: range, ha1: str) -> None:
        with closing(sqlite3.connect(tmp_path / f"{side.number}.db")) as database, database:
            statement = "REPLACE INTO subscriber (username, domain, ha1) VALUES (?, 'a', ?)"
            database.executemany(statement, [(name, ha1) for name in names])
        side.thread._next_table_scan_at = 0.0

    def copied() -> set[int]:
        return {int(key[0]) for changes in other.changes for key in changes["subscriber"]}

    for side in (one, other):
        write(side, range(1_000), "old")
    exchange(one, other)
    other.changes.clear()
    write(one, range(1_000, 2_000), "x" * 1_000)
    exchange(one, other)
    checksums = other.thread._row_replication_state.record_index.bucket_checksums
    assert (
        min(int(item.key[0]) for item in one.thread._row_replication_state.build_sync_response(0, checksums).records)
        >= 1_000
    )
    write(one, range(20), "new password")
    write(one, range(2_000, 2_100), "late")
    exchange(one, other)
    assert set(range(20)) < copied()
    assert len(copied()) < 1_000
    for _ in range(6):
        exchange(one, other)
    assert copied() == {*range(20), *range(1_000, 2_100)}


def test_new_node_awaits_users_and_holds_routes_back_until_its_copy_ends(context, tmp_path, monkeypatch):
    monkeypatch.setattr(provisioning_state, "SYNC_RESPONSE_TARGET_BYTES", 2_000)
    one, other = (Side(context, tmp_path, number, "subscriber", "dr_rules") for number in (1, 2))
    with closing(sqlite3.connect(tmp_path / "1.db")) as database, database:
        database.executemany("INSERT INTO subscriber (username, domain) VALUES (?, 'a')", zip(range(100)))
        database.executemany("INSERT INTO dr_rules (groupid, prefix) VALUES ('0', ?)", zip(range(400)))
    wait = FirstUserWait(context, other.thread._row_replication_state.read_only_database)
    deadlines = []
    while not other.thread.has_caught_up_with_peer:
        wait.update(False, other.thread.is_in_first_copy)
        assert read_health_indicator(context.tables.periodic_task_runs, AWAITS_USERS_KEY)
        deadlines.append(other.thread.copies_routes_until)
        one.step(other), other.step(one)
    assert len({*deadlines}) > 5, "each batch of routes extends the wait"
    assert not other.thread.copies_routes_until
    wait.update(True, other.thread.is_in_first_copy)
    assert not read_health_indicator(context.tables.periodic_task_runs, AWAITS_USERS_KEY)


def test_node_with_users_and_no_peer_yet_does_not_await_users(context, tmp_path):
    one = Side(context, tmp_path, 1)
    add_user(one.url, "alice", "example.com", "example.com", "secret")
    FirstUserWait(context, one.thread._row_replication_state.read_only_database).update(
        False, one.thread.is_in_first_copy
    )
    assert not read_health_indicator(context.tables.periodic_task_runs, AWAITS_USERS_KEY)


def test_dial_plan_in_an_explicit_list_keeps_the_key_of_older_versions(context, tmp_path):
    one, other = (Side(context, tmp_path, number, "subscriber", "dialplan") for number in (1, 2))
    in_database(one, "INSERT INTO dialplan (id, dpid, match_op, match_exp) VALUES (5, 1, 1, '^0')")
    exchange(one, other)
    assert other.changes == [{"dialplan": [["5"]]}]


def test_settings_that_a_table_could_not_store_are_fetched_again_after_its_upgrade(context, tmp_path):
    one, other = Side(context, tmp_path, 1), Side(context, tmp_path, 2)
    in_database(other, "ALTER TABLE subscriber DROP COLUMN settings")
    in_database(one, "INSERT INTO subscriber (username, suspended, settings) VALUES ('alice', 1, '{\"a\":1}')")
    exchange(one, other)
    assert in_database(other, "SELECT suspended FROM subscriber") == [(1,)]
    in_database(other, "ALTER TABLE subscriber ADD settings TEXT")
    for side in (one, other):
        side.thread._next_table_scan_at = side.thread._next_data_hash_broadcast_at = 0.0
        side.thread._sync_backoff_by_peer.clear()
    exchange(one, other)
    assert [in_database(side, "SELECT settings FROM subscriber") for side in (one, other)] == [[('{"a":1}',)]] * 2


@pytest.mark.parametrize("is_edited_there", [False, True])
@pytest.mark.parametrize("is_release_1_4", [False, True])
def test_display_name_reaches_a_node_whose_table_is_upgraded_later(
    context, tmp_path, monkeypatch, is_release_1_4, is_edited_there
):
    def synchronize():
        for side in (one, other):
            side.thread._next_table_scan_at = side.thread._next_data_hash_broadcast_at = 0.0
            side.thread._sync_backoff_by_peer.clear()
        exchange(one, other)

    one, other = Side(context, tmp_path, 1), Side(context, tmp_path, 2)
    in_database(other, "ALTER TABLE subscriber DROP COLUMN display_name")
    with monkeypatch.context() as patch:
        if is_release_1_4:
            patch.setattr("workers.storage.provisioning_state._loses_user_columns", lambda *_: False)
        for statement in (
            "INSERT INTO subscriber (username, display_name) VALUES ('a', 'Ann')",
            "UPDATE subscriber SET pbx = 1",
        ):
            in_database(one, statement)
            synchronize()
        if is_edited_there:
            in_database(other, "UPDATE subscriber SET suspended = 1")
            synchronize()
    upgrade_tables(other.url)
    other = Side(context, tmp_path, 2)
    synchronize()
    rows = [in_database(side, "SELECT display_name, pbx, suspended FROM subscriber") for side in (one, other)]
    assert rows == [[("Ann", 1, is_edited_there or None)]] * 2


@pytest.mark.parametrize("is_announced", [False, True])
def test_added_tables_are_waited_for_only_if_a_peer_replicates_them(context, monkeypatch, is_announced):
    monkeypatch.setattr(ProvisioningSyncThread, "run", lambda self: None)
    cluster = context.config.cluster.model_copy(update={"provisioned": ("+t",), "bind": Endpoint("127.0.0.1", 5555)})
    context.config = context.config.model_copy(update={"cluster": cluster})
    replicator = ProvisioningReplicator(context, None, -1)
    replicator._sync_threads[0].has_caught_up_with_peer = True
    if is_announced:
        replicator.on_peer_message(StorageQuery(QueryKind.PROVISIONING_SYNC_FROM_PEER, 0, 2, [b"\x04hash"]))
        main, added, tenants, _ = (each._peer_message_queue for each in replicator._sync_threads)
        assert (main.empty(), added.get(), tenants.empty()) == (True, (2, b"hash"), True)
    assert not replicator.has_compared_rows
    replicator._main_compared_at -= 5
    assert replicator.has_compared_rows != is_announced


SPLIT_CHANGES = {  # what one node does, and the condition that shows it
    "suspension": ("suspended = 1", "suspended = 1"),
    "password": ("ha1 = 'new', ha1_sha256 = ''", "ha1 = 'new' AND ha1_sha256 = ''"),
    "star code": ("settings = json_set(settings, '$.forward', '7')", "settings ->> 'forward' = '7'"),
    "barring": ("settings = json_set(settings, '$.barred', 'all')", "settings ->> 'barred' = 'all'"),
    "default": ("settings = json_remove(settings, '$.cap')", "settings ->> 'cap' IS NULL"),
}


def fetch(target: Side, source: Side, is_release_1_4: bool = False) -> None:
    checksums = target.thread._row_replication_state.record_index.bucket_checksums
    response = source.thread._row_replication_state.build_sync_response(0, checksums)
    message = encode_database_sync_response(0, response._replace(field_versions={}) if is_release_1_4 else response)
    target.thread._row_replication_state.apply_sync_response(decode_database_sync_message(message)[2])


def change_at(side: Side, seconds: int, statement: str) -> None:
    in_database(side, statement)
    side.thread._row_replication_state.scan_for_changes(1_800_000_000_000 + 1_000 * seconds)


def start_with_alice(context: ChildProcessContext, directory: Path, count: int = 2) -> list[Side]:
    sides = [Side(context, directory, number, "subscriber") for number in range(1, count + 1)]
    for side in sides:
        change_at(side, 0, "SELECT 1")
    add_user(sides[0].url, "alice", "example.com", "example.com", "secret")
    change_at(sides[0], 1, "UPDATE subscriber SET settings = json_object('cap', 5)")
    converge(sides)
    return sides


def converge(sides: list[Side]) -> list[tuple[Any, ...]]:
    """Let the nodes exchange their rows, and return those on which they agree."""
    for target, source in [*permutations(sides, 2)] * 3:
        fetch(target, source)
    rows = [in_database(side, "SELECT ha1, ha1_sha256, suspended, settings FROM subscriber") for side in sides]
    assert rows == [rows[0]] * len(sides)
    assert len({side.thread._row_replication_state.record_index.overall_checksum for side in sides}) == 1
    return rows[0]


@pytest.mark.parametrize("names", [*permutations(SPLIT_CHANGES, 2), ("barring", "suspension", "star code")], ids=str)
def test_changes_of_one_user_during_a_split_are_all_kept(context, tmp_path, names):
    sides = start_with_alice(context, tmp_path, len(names))
    for seconds, (side, name) in enumerate(zip(sides, names, strict=True), 2):
        change_at(side, seconds, f"UPDATE subscriber SET {SPLIT_CHANGES[name][0]}")
    converge(sides)
    conditions = " AND ".join(SPLIT_CHANGES[name][1] for name in names)
    assert in_database(sides[0], f"SELECT username FROM subscriber WHERE {conditions}") == [("alice",)]


def test_later_change_of_a_field_wins_although_the_other_node_has_the_later_record(context, tmp_path):
    one, other = start_with_alice(context, tmp_path)
    change_at(one, 2, "UPDATE subscriber SET ha1 = 'first', ha1_sha256 = 'first'")
    change_at(other, 3, "UPDATE subscriber SET ha1 = 'second'")
    change_at(one, 4, "UPDATE subscriber SET suspended = 1")
    ((ha1, sha256, is_suspended, _),) = converge([one, other])
    assert (ha1, sha256 == "first", is_suspended) == ("second", False, 1), "the credentials are one field"
    change_at(other, 5, "UPDATE subscriber SET suspended = NULL")
    assert converge([one, other])[0][2] is None


def test_edit_does_not_bring_back_a_deleted_user_but_adding_does(context, tmp_path):
    one, other = start_with_alice(context, tmp_path)
    change_at(one, 2, "DELETE FROM subscriber")
    change_at(other, 3, f"UPDATE subscriber SET {SPLIT_CHANGES['star code'][0]}")
    assert converge([one, other]) == []
    add_user(other.url, "alice", "example.com", "example.com", "secret")
    change_at(other, 4, "SELECT 1")
    assert len(converge([one, other])) == 1


def test_users_of_release_1_4_are_merged_after_the_upgrade(context, tmp_path):
    for side in start_with_alice(context, tmp_path):
        in_database(side, "DROP TABLE sipherd_provisioned_fields")
    one, other = sides = [Side(context, tmp_path, number, "subscriber") for number in (1, 2)]
    for side in sides:
        change_at(side, 2, "SELECT 1")
    change_at(one, 3, "UPDATE subscriber SET suspended = 1")
    change_at(other, 4, "UPDATE subscriber SET ha1 = 'new'")
    assert converge(sides)[0][::2] == ("new", 1)


def test_later_record_of_a_peer_with_release_1_4_wins_whole(context, tmp_path):
    one, other = start_with_alice(context, tmp_path)
    change_at(one, 2, "UPDATE subscriber SET suspended = 1")
    change_at(other, 3, "UPDATE subscriber SET ha1 = 'new'")
    fetch(one, other, is_release_1_4=True)
    assert converge([one, other])[0][::2] == ("new", None)
