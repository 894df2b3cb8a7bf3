"""Tests for database connections: outages, retries, timeouts and read-only databases."""

from __future__ import annotations

import socket
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing, nullcontext
from math import inf
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from sqlalchemy import event, text
from sqlalchemy.engine import make_url
from sqlalchemy.exc import DBAPIError

from proxy.limits.counters import SQL_SLOW_QUERIES, SQL_TOTAL_QUERIES
from proxy.limits.measures import SHM_COLUMNS_FOR_ALL_METRICS
from proxy.shm.process_table import ProcessTable
from tests.support.servers.process_harness import wait_for
from tests.support.storage.sqlite_database import (
    CONNECTION_LOST,
    DEADLOCK,
    QUERY_INTERRUPTED,
    READ_ONLY_TRANSACTION,
    lose_connection,
)
from workers.storage import database as database_module
from workers.storage.circuit_breaker import CircuitBreaker, DatabaseUnavailable
from workers.storage.database import (
    Database,
    SqlStatementRejected,
    StatementTimeout,
    UnsupportedCharacters,
    install_statement_counters,
    make_engine,
)
from workers.storage.postgresql import ConnectionWithReadTimeout


class RecordingLog:
    """Fake log that records event names."""

    def __init__(self) -> None:
        self.events: list[str] = []

    def error(self, event: str, **_: Any) -> None:
        self.events.append(event)

    notice = debug = error


def test_reconnect_uses_jittered_exponential_backoff():
    draws = iter((0.0, 1.0))
    one, other = CircuitBreaker(lambda: next(draws)), CircuitBreaker(lambda: next(draws))
    for database in (one, other):
        database.record_failure(100.0)
    assert (one.retry_at, other.retry_at) == (100.125, 100.25)
    patient = CircuitBreaker(lambda: 1.0)
    waited = []
    for at in (*range(100, 107), 166, 167):  # a minute without failures separates the last ones
        patient.record_failure(at)
        waited.append(patient.retry_at - at)
    assert waited == [0.25, 0.5, 1.0, 2.0, 4.0, 5.0, 5.0, 0.25, 0.5]
    for _ in range(1_100):  # an outage of two hours
        patient.record_failure(200)
    assert patient.retry_at == 205


def test_database_is_probed_every_second_in_a_long_outage(monkeypatch, log):
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    database = Database("sqlite://", log)
    monkeypatch.setattr(database, "probe", lambda: "refused")
    for _ in range(20):
        database._run_probe()
    assert 100.5 <= database.breaker.retry_at <= 101


def test_outage_is_logged_with_reason_and_gets_random_delay(monkeypatch, log, lines):
    monkeypatch.setattr("random.random", lambda: 0.5)
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    database = Database("sqlite://", log)
    database.mark_unusable("full")
    assert "database is down database=sqlite:// error=full" in lines[0]
    assert database.breaker.retry_at == 100.1875


def test_recovered_database_is_usable_at_once_unless_disabled():
    breaker = CircuitBreaker(lambda: 1.0)
    breaker.record_failure(100.0)
    assert [breaker.allows_attempt(at) for at in (100.2, 100.3)] == [False, True]
    breaker.record_success()
    assert breaker.allows_attempt(100.2)
    breaker.is_enabled = False
    assert not breaker.allows_attempt(200.0)


def test_read_only_database_is_not_back_after_successful_read(tmp_path):
    file = tmp_path / "a.db"
    with closing(sqlite3.connect(file)) as plain, plain:
        plain.execute("PRAGMA journal_mode = WAL")
        plain.execute("CREATE TABLE location (username TEXT)")
    log = RecordingLog()
    database = Database(f"sqlite:///file:{file}?mode=ro&uri=true", log)  # type: ignore[arg-type]

    def do(statement: str) -> Callable[..., Any]:
        return lambda connection: connection.execute(text(statement))

    for _ in range(3):
        wait_for(database.is_available)
        assert database.fetch_rows(text("SELECT * FROM location")) == []
        with pytest.raises(DatabaseUnavailable, match="readonly"):
            database.run_in_transaction(do("INSERT INTO location VALUES ('alice')"))
        database.breaker.reset_backoff()
    assert log.events == ["database is down"]
    database.on_success()
    assert log.events == ["database is down"]
    database.on_success(is_write=True)
    assert log.events == ["database is down", "database is up again"]
    database.close()


def test_failed_probe_backs_off_and_records_error(tmp_path):
    log = RecordingLog()
    database = Database(f"sqlite:///{tmp_path}/later/a.db", log)  # type: ignore[arg-type]
    for failures in (1, 2):
        database.mark_unusable("first")
        database.breaker.reset_backoff()
        assert (database.last_error, database.is_available()) == ("first", False)
        wait_for(lambda: database._has_probe_succeeded is None)
        assert (database.breaker.consecutive_failure_count, database.last_error) == (
            2 * failures,
            "unable to open database file",
        )
    (tmp_path / "later").mkdir()
    database.breaker.retry_at = inf
    assert (database.is_available(), database._has_probe_succeeded) == (False, None), "no probe during the backoff"
    database.breaker.reset_backoff()
    wait_for(database.is_available)
    for statement in ("CREATE TABLE a (b)", "DELETE FROM a"):
        assert log.events == ["database is down"], "not logged as up until a write has succeeded"
        database.run_in_transaction(lambda each, statement=statement: each.execute(text(statement)))
    assert log.events == ["database is down", "database is up again"]
    database.close()


def test_each_outage_is_logged_and_ends_when_failed_operation_works():
    log = RecordingLog()
    database = Database("sqlite://", log)  # type: ignore[arg-type]

    def back_after(*outages: tuple[str, ...]) -> list[bool]:
        """Lose the connection after each group of statements; return what each probe shows."""
        for statements in outages:
            database.breaker.record_success()
            with pytest.raises(DatabaseUnavailable, match="words"):
                database.run_in_transaction(
                    lambda each, some=statements: lose_connection([*map(each.exec_driver_sql, some)])
                )
        database.breaker.record_success()
        database.fetch_rows(text("SELECT 1"))
        return [event == "database is up again" for event in log.events]

    changing = ("CREATE TABLE a (b)", "DELETE FROM a", "SELECT 1")
    assert back_after(changing, ()) == [False]
    database.on_success(is_write=True)
    assert back_after(()) == [False, True, False, True]
    database.close()


def test_one_probe_thread_at_a_time_and_new_one_after_each_failure():
    database, probes = Database("sqlite://", RecordingLog()), SimpleQueue[str]()  # type: ignore[arg-type]
    database.probe = probes.get  # type: ignore[method-assign]
    for _ in range(2):
        database.mark_unusable("gone"), database.breaker.reset_backoff()
        before = set(threading.enumerate())
        assert [database.is_available(), database.is_available()] == [False, False]
        (thread,) = set(threading.enumerate()) - before
        probes.put(""), thread.join()
        assert database.is_available()
    database.breaker.is_enabled = False
    assert not database.is_available()
    database.breaker.is_enabled = True
    database.on_success(), database.breaker.record_failure(inf)
    assert not database.is_available()


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("mysql://us:secret@127.0.0.1/x", "mysql://us:***@127.0.0.1/x"),
        ("mysql://us@127.0.0.1/x?passwd=secret&port=7", "mysql://us@127.0.0.1/x?port=7"),
        ("postgresql+psycopg://h/x?password=a&sslpassword=b", "postgresql+psycopg://h/x"),
    ],
)
def test_database_name_hides_password(url, name):
    assert Database(url, RecordingLog()).name == name  # type: ignore[arg-type]


@pytest.mark.parametrize("reading", [False, True])
def test_invalid_utf_8_is_readable_and_slow_query_is_not_retried(reading):
    database = Database("sqlite://", RecordingLog(), reading)  # type: ignore[arg-type]
    assert database.fetch_rows(text("SELECT CAST(x'5a6feb' AS TEXT)")) == [("Zo\ufffd",)]
    assert database.fetch_rows(text("PRAGMA busy_timeout")) == [(1_000,)]

    def interrupt(*_: Any) -> None:
        raise DBAPIError("", {}, Exception(QUERY_INTERRUPTED, "words"))

    event.listen(database.engine, "commit", interrupt, once=True)
    with pytest.raises(StatementTimeout, match="words"):
        database.fetch_rows(text("SELECT 1"))
    database.close()


def test_each_statement_sends_heartbeat():
    signs = []
    database = Database("sqlite://", RecordingLog(), heartbeat=lambda: signs.append(1))  # type: ignore[arg-type]
    database.fetch_rows(text("SELECT 1"))
    assert len(signs) == 4, "connecting, BEGIN and COMMIT can be slow too"
    database.close()


def test_slow_and_failing_statements_are_counted(monkeypatch):
    counters = ProcessTable.create(None, 1, SHM_COLUMNS_FOR_ALL_METRICS).counters(0)
    database = Database("sqlite://", RecordingLog())  # type: ignore[arg-type]
    database.run_in_transaction(lambda each: each.execution_options(skip_user_error_events=True))
    install_statement_counters(counters, database.engine)
    statements = ("SELECT 1", "SELECT 1 FROM nowhere")
    for timeout_s in (60.0, -1.0):
        monkeypatch.setattr(database_module, "SLOW_QUERY_S", timeout_s)
        assert database.fetch_rows(text(statements[0])) == [(1,)]
        with pytest.raises(SqlStatementRejected):
            database.fetch_rows(text(statements[1]))
    assert counters.get(SQL_TOTAL_QUERIES) == 8, "each statement follows a BEGIN"
    assert counters.get(SQL_SLOW_QUERIES) == 4
    unreachable = Database("sqlite:////nowhere/a.db", RecordingLog())  # type: ignore[arg-type]
    install_statement_counters(counters, unreachable.engine)
    assert unreachable.probe() == "unable to open database file"
    database.close()


@pytest.mark.parametrize(
    ("errors", "is_query", "tries", "repeated", "outcome"),
    [
        ([DEADLOCK], False, 2, 1, None),
        ([DEADLOCK] * 9, False, 5, 4, DatabaseUnavailable),
        ([CONNECTION_LOST], False, 2, 0, None),  # the connection was closed while idle
        ([CONNECTION_LOST] * 2, False, 2, 0, DatabaseUnavailable),
        ([QUERY_INTERRUPTED], False, 2, 1, None),
        ([QUERY_INTERRUPTED], True, 1, 0, StatementTimeout),
    ],
)
def test_transient_errors_are_retried(errors, is_query, tries, repeated, outcome):
    database, done = Database("sqlite://", RecordingLog()), []  # type: ignore[arg-type]
    assert database.fetch_rows(text("SELECT 1")) == [(1,)]

    def work(_: Any) -> int:
        done.append(1)
        if len(done) <= len(errors):
            raise DBAPIError("", {}, Exception(errors[len(done) - 1], "words"))
        return 7

    if outcome is None:
        assert database.run_in_transaction(work, is_query) == 7
    else:
        with pytest.raises(outcome):
            database.run_in_transaction(work, is_query)
    assert (len(done), database.conflict_retry_count) == (tries, repeated)
    assert bool(database.breaker.consecutive_failure_count) == (outcome is DatabaseUnavailable)
    database.close()


def test_no_retry_after_two_seconds(monkeypatch):
    monkeypatch.setattr(database_module, "MAX_TRANSACTION_RETRY_TIME_S", -1.0)
    test_transient_errors_are_retried([DEADLOCK], False, 1, 0, DatabaseUnavailable)


def test_commit_with_unknown_outcome_is_not_retried():
    """A policy may be debiting an account."""
    database, done = Database("sqlite://", RecordingLog()), []  # type: ignore[arg-type]
    assert database.fetch_rows(text("SELECT 1")) == [(1,)]
    event.listen(database.engine, "commit", lose_connection)
    with pytest.raises(DatabaseUnavailable):
        database.run_in_transaction(lambda _: done.append(1))
    assert done == [1]
    database.close()


@pytest.mark.parametrize("reading", [False, True])
def test_query_deadline_does_not_carry_over_to_next_query(monkeypatch, reading):
    """SQLite occasionally checks the deadline during a BEGIN as well."""
    monkeypatch.setattr(database_module, "SQLITE_VM_STEPS_PER_TIMEOUT_CHECK", 1)
    database = Database("sqlite://", RecordingLog(), reading)  # type: ignore[arg-type]
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)

    def ask(connection: Any, at: float) -> Any:
        database.set_query_limits(connection, 2.0, 1)
        monkeypatch.setattr(time, "monotonic", lambda: at)
        return connection.exec_driver_sql("SELECT 1").all()

    assert database.run_in_transaction(lambda each: ask(each, 101.9), read_only=True) == [(1,)]
    monkeypatch.setattr(time, "monotonic", lambda: 103.0)
    assert database.fetch_rows(text("SELECT 1")) == [(1,)]
    with pytest.raises(StatementTimeout):
        database.run_in_transaction(lambda each: ask(each, 105.1), read_only=True)
    database.close()


def test_repeated_deadlocks_use_jittered_exponential_backoff(monkeypatch):
    """Otherwise two servers that lock each other's rows would collide every time."""
    draws, pauses = iter((1.0, 1.0, 0.5, 1.0, 1.0)), []
    monkeypatch.setattr("random.random", lambda: next(draws))
    monkeypatch.setattr(time, "sleep", pauses.append)
    test_transient_errors_are_retried([DEADLOCK] * 9, False, 5, 4, DatabaseUnavailable)
    assert pauses == [0.01, 0.02, 0.02, 0.08]


@pytest.mark.parametrize(("unused_s", "connections"), [(29, 1), (31, 2)])
def test_long_idle_connection_is_replaced(monkeypatch, unused_s, connections):
    database, opened = Database("sqlite://", RecordingLog()), []  # type: ignore[arg-type]
    event.listen(database.engine, "connect", lambda *_: opened.append(1))
    for now in (1_000, 1_020, 1_020 + unused_s):
        monkeypatch.setattr(time, "monotonic", lambda now=now: now)
        database.fetch_rows(text("SELECT 1"))
    assert len(opened) == connections
    database.close()


def test_unresponsive_server_is_not_waited_for_twice(monkeypatch):
    """The process would be considered hung."""
    monkeypatch.setattr(database_module, "CONNECT_TIMEOUT_S", 0)
    test_transient_errors_are_retried([CONNECTION_LOST], False, 1, 0, DatabaseUnavailable)


def test_sqlite_file_is_durable_and_has_one_writer(tmp_path):
    file, log = tmp_path / "a.db", RecordingLog()
    database, other = Database(f"sqlite:///{file}", log), sqlite3.connect(file, timeout=0)  # type: ignore[arg-type]
    names = ("journal_mode", "synchronous", "busy_timeout")
    assert [database.fetch_rows(text(f"PRAGMA {name}"))[0][0] for name in names] == ["wal", 2, 1_000]
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        database.run_in_transaction(
            lambda db: (db.execute(text("CREATE TABLE a (b)")), other.execute("BEGIN IMMEDIATE"))
        )
    reader = Database(f"sqlite:///{file}", log, is_read_only=True)  # type: ignore[arg-type]
    assert database.run_in_transaction(lambda _: reader.fetch_rows(text("SELECT 1"))) == [(1,)]
    assert (tmp_path / "a.db-wal").exists()
    database.close(), other.close(), reader.close()
    assert not (tmp_path / "a.db-wal").exists(), "all connections are closed"


@pytest.mark.parametrize(
    ("kind", "more", "expected"),
    [
        ("mysql+mysqldb", "", {"connect_timeout": 2, "read_timeout": 4, "charset": "utf8mb4"}),
        ("mysql+mysqldb", "read_timeout=9&charset=latin1", {"read_timeout": 9, "charset": "latin1"}),
        ("mysql+mysqldb", "connect_timeout=9", {"connect_timeout": 9, "read_timeout": 7}),
        ("postgresql+psycopg", "", {"connect_timeout": 2, "timeout_s": 4.0}),
        (*("postgresql+psycopg", "connect_timeout=9&read_timeout=8"), {"connect_timeout": "9", "timeout_s": 8.0}),
    ],
)
def test_url_may_override_timeouts(monkeypatch, kind, more, expected):
    longer = {"timeout_s": 7} if more else {}  # as `sipherd db` sets it
    engine, connect_args = make_engine(make_url(f"{kind}://127.0.0.1/x?{more}"), **longer), {}

    def connect(*_: Any, **options: Any) -> None:
        connect_args.update(options or _[-1])
        raise ConnectionError  # never actually connect

    def connect_mortal(arguments: type[ConnectionWithReadTimeout], **options: Any) -> None:
        connect(**options, timeout_s=arguments.timeout_s)

    monkeypatch.setattr(ConnectionWithReadTimeout, "connect", classmethod(connect_mortal))
    event.listen(engine, "do_connect", connect)
    with pytest.raises(ConnectionError):
        engine.connect()
    assert expected.items() <= connect_args.items()
    # PostgreSQL would reject the one option, and pgbouncer would lose the other
    if "postgresql" in kind:
        assert ("read_timeout" in connect_args, connect_args["prepare_threshold"]) == (False, None)
        statements: list[str] = []
        engine.dispatch.begin(SimpleNamespace(exec_driver_sql=statements.append))
        assert f"SET LOCAL statement_timeout = {expected['timeout_s']:.0f}000;" in statements[0]
    else:
        assert connect_args["write_timeout"] == longer.get("timeout_s", 4)


def test_postgresql_timeouts_are_set_in_each_transaction():
    engine, statements = make_engine(make_url("postgresql+psycopg://h/x"), is_read_only=True), []
    engine.dispatch.begin(SimpleNamespace(exec_driver_sql=statements.append))
    assert statements[0].split("; SET LOCAL ") == [
        "SET TRANSACTION READ ONLY",
        "statement_timeout = 4000",
        "lock_timeout = 1000",
        "idle_in_transaction_session_timeout = 5000",
    ]


@pytest.mark.parametrize(
    ("url", "seconds", "limit"),
    [
        ("postgresql+psycopg://h/x", 0.0001, "LOCAL statement_timeout = 1"),  # 0 is no limit
        ("mysql://h/x", 2.5, "SESSION sql_select_limit = 7, SESSION max_execution_time = 2500"),
        ("mariadb://h/x", 2.5, "SESSION sql_select_limit = 7, SESSION max_statement_time = 2.5"),
    ],
)
def test_query_timeout_uses_syntax_of_each_server(url, seconds, limit):
    database, statements = Database(url, RecordingLog()), []  # type: ignore[arg-type]
    connection: Any = SimpleNamespace(dialect=database.engine.dialect, exec_driver_sql=statements.append)
    connection.connection = SimpleNamespace(driver_connection=None)
    database.set_query_limits(connection, seconds, 7)
    assert statements == [f"SET {limit}"]


@pytest.mark.parametrize(
    ("server", "reading", "setting"),
    [
        ("8.4.2", False, "wait_timeout = 30, innodb_lock_wait_timeout = 1"),
        ("11.4.2-MariaDB", False, "idle_transaction_timeout = 5, innodb_lock_wait_timeout = 1"),
        ("8.4.2", True, "TRANSACTION READ ONLY"),
    ],
)
def test_mysql_session_gets_lock_timeouts_or_read_only_mode(server, reading, setting):
    engine, statements = make_engine(make_url("mysql://h/x"), reading), []
    cursor = nullcontext(SimpleNamespace(execute=statements.append))
    *_, on_connect = engine.pool.dispatch.connect
    on_connect(SimpleNamespace(get_server_info=lambda: server, cursor=lambda: cursor), None)
    assert statements == [f"SET SESSION {setting}"]


@pytest.mark.parametrize(("ends", "message"), [(False, "no response within 0.01 s"), (True, "closed")])
def test_unresponsive_postgresql_connection_is_closed(ends, message):
    def let_in() -> None:
        peers.append(listener.accept()[0])
        # AuthenticationOk, ReadyForQuery
        peers[0].sendall(b"R\0\0\0\x08\0\0\0\0" + b"Z\0\0\0\x05I")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        peers: list[socket.socket] = []
        threading.Thread(target=let_in, daemon=True).start()
        port, plain = listener.getsockname()[1], "sslmode=disable gssencmode=disable"
        connection = ConnectionWithReadTimeout.connect(f"host=127.0.0.1 port={port} {plain}")
    connection.timeout_s = 60.0 if ends else 0.01
    if ends:
        peers[0].shutdown(socket.SHUT_WR)
    with peers[0], pytest.raises(psycopg.OperationalError, match=message):
        connection.execute("SELECT 1")
    assert connection.closed, "a late result would be taken for that of the next query"


def test_value_that_driver_cannot_send_raises_bad_statement():
    """Otherwise dialling thirty digits would kill the thread that runs policy queries."""
    database = Database("sqlite://", RecordingLog())  # type: ignore[arg-type]
    with pytest.raises(SqlStatementRejected, match="too large"):
        database.fetch_rows(text("SELECT :digits"), digits=10**30)
    with pytest.raises(UnsupportedCharacters):
        database.run_in_transaction(lambda _: "Zoë".encode("ascii"))
    assert database.fetch_rows(text("SELECT 1")) == [(1,)]
    database.close()


@pytest.mark.parametrize("kind", [{"runs_policy_sql": True}, {"is_read_only": True}, {}])
def test_ambiguous_error_blames_policy_statement_or_database(kind):
    database = Database("sqlite://", RecordingLog(), **kind)  # type: ignore[arg-type]

    def work(_: Any) -> None:
        raise DBAPIError("", {}, Exception(READ_ONLY_TRANSACTION, "words"))

    with pytest.raises(SqlStatementRejected if kind else DatabaseUnavailable):
        database.run_in_transaction(work)
    assert bool(database.breaker.consecutive_failure_count) != bool(kind)
    database.close()
