"""What the log says of a database that can be read and takes no changes."""

from __future__ import annotations

import socket
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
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
from proxy.limits.measures import COLUMNS
from proxy.shm.process_table import ProcessTable
from tests.process.process_harness import wait_for
from workers.storage import database as database_module
from workers.storage.circuit_breaker import Breaker, Unavailable
from workers.storage.database import (
    BadStatement,
    Database,
    TooSlow,
    UnknownLetters,
    count_statements,
    make_engine,
)
from workers.storage.postgresql import MortalConnection


class Told:
    """The events of a log."""

    def __init__(self) -> None:
        self.events: list[str] = []

    def error(self, event: str, **_: Any) -> None:
        self.events.append(event)

    notice = debug = error


def test_nodes_that_lost_one_database_come_back_one_by_one_and_ever_later():
    draws = iter((0.0, 1.0))
    one, other = Breaker(lambda: next(draws)), Breaker(lambda: next(draws))
    for each in (one, other):
        each.failed(100.0)
    assert (one.retry_at, other.retry_at) == (100.125, 100.25)
    patient = Breaker(lambda: 1.0)
    waited = []
    for at in (*range(100, 107), 166, 167):  # a minute of peace is between the last ones
        patient.failed(at)
        waited.append(patient.retry_at - at)
    assert waited == [0.25, 0.5, 1.0, 2.0, 4.0, 5.0, 5.0, 0.25, 0.5]
    for _ in range(1_100):  # an outage of two hours
        patient.failed(200)
    assert patient.retry_at == 205


def test_a_database_that_goes_away_says_why_and_draws_its_delay(monkeypatch, log, lines):
    monkeypatch.setattr("random.random", lambda: 0.5)
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    database = Database("sqlite://", log)
    database.give_up("full")
    assert "database is away database=sqlite:// error=full" in lines[0]
    assert database.breaker.retry_at == 100.1875


def test_who_answers_is_asked_again_at_once_unless_an_operator_forbids_it():
    breaker = Breaker(lambda: 1.0)
    breaker.failed(100.0)
    assert [breaker.may_try(at) for at in (100.2, 100.3)] == [False, True]
    breaker.succeeded()
    assert breaker.may_try(100.2)
    breaker.allowed = False
    assert not breaker.may_try(200.0)


def test_what_takes_no_changes_is_not_back_because_it_can_be_read(tmp_path):
    file = tmp_path / "a.db"
    with sqlite3.connect(file) as plain:
        plain.execute("PRAGMA journal_mode = WAL")
        plain.execute("CREATE TABLE location (username TEXT)")
    log = Told()
    database = Database(f"sqlite:///file:{file}?mode=ro&uri=true", log)  # type: ignore[arg-type]

    def do(statement: str) -> Callable[..., Any]:
        return lambda connection: connection.execute(text(statement))

    for _ in range(3):
        wait_for(database.is_well)
        assert database.fetch(text("SELECT * FROM location")) == []
        with pytest.raises(Unavailable, match="readonly"):
            database.transaction(do("INSERT INTO location VALUES ('alice')"))
        database.breaker.try_again()
    assert log.events == ["database is away"]
    database.answered()
    assert log.events == ["database is away"]
    database.answered(changed=True)
    assert log.events == ["database is away", "database is back"]
    database.close()


def test_what_is_still_away_is_tried_again_later_and_says_why(tmp_path):
    log = Told()
    database = Database(f"sqlite:///{tmp_path}/later/a.db", log)  # type: ignore[arg-type]
    for failures in (1, 2):
        database.give_up("first")
        database.breaker.try_again()
        assert (database.last_error, database.is_well()) == ("first", False)
        wait_for(lambda: database._probe is None)
        assert (database.breaker.failures, database.last_error) == (
            2 * failures,
            "unable to open database file",
        )
    (tmp_path / "later").mkdir()
    database.breaker.retry_at = inf
    assert (database.is_well(), database._probe) == (False, None), "it is left in peace"
    database.breaker.try_again()
    wait_for(database.is_well)
    for statement in ("CREATE TABLE a (b)", "DELETE FROM a"):
        assert log.events == ["database is away"], "until it has taken a change"
        database.transaction(lambda each, statement=statement: each.execute(text(statement)))
    assert log.events == ["database is away", "database is back"]
    database.close()


def test_each_outage_is_told_and_ends_with_what_the_database_had_failed_at():
    log = Told()
    database = Database("sqlite://", log)  # type: ignore[arg-type]

    def back_after(*outages: tuple[str, ...]) -> list[bool]:
        """The database is lost behind these statements; whether it is back by a question."""
        for statements in outages:
            database.breaker.succeeded()
            with pytest.raises(Unavailable, match="words"):
                database.transaction(
                    lambda each, some=statements: lose_connection(
                        [*map(each.exec_driver_sql, some)]
                    )
                )
        database.breaker.succeeded()
        database.fetch(text("SELECT 1"))
        return [event == "database is back" for event in log.events]

    changing = ("CREATE TABLE a (b)", "DELETE FROM a", "SELECT 1")
    assert back_after(changing, ()) == [False]
    database.answered(changed=True)
    assert back_after(()) == [False, True, False, True]
    database.close()


def test_what_is_away_is_tried_by_one_thread_at_a_time_and_anew_after_each_failure():
    database, knocks = Database("sqlite://", Told()), SimpleQueue[str]()  # type: ignore[arg-type]
    database.knock = knocks.get  # type: ignore[method-assign]
    for _ in range(2):
        database.give_up("gone"), database.breaker.try_again()
        before = set(threading.enumerate())
        assert [database.is_well(), database.is_well()] == [False, False]
        (thread,) = set(threading.enumerate()) - before
        knocks.put(""), thread.join()
        assert database.is_well()
    database.breaker.allowed = False
    assert not database.is_well()
    database.breaker.allowed = True
    database.answered(), database.breaker.failed(inf)
    assert not database.is_well()


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("mysql://us:secret@127.0.0.1/x", "mysql://us:***@127.0.0.1/x"),
        ("mysql://us@127.0.0.1/x?passwd=secret&port=7", "mysql://us@127.0.0.1/x?port=7"),
        ("postgresql+psycopg://h/x?password=a&sslpassword=b", "postgresql+psycopg://h/x"),
    ],
)
def test_no_password_is_in_the_name_of_a_database(url, name):
    assert Database(url, Told()).name == name  # type: ignore[arg-type]


@pytest.mark.parametrize("reading", [False, True])
def test_a_text_that_is_no_utf8_can_be_read_and_a_slow_question_is_not_repeated(reading):
    database = Database("sqlite://", Told(), reading)  # type: ignore[arg-type]
    assert database.fetch(text("SELECT CAST(x'5a6feb' AS TEXT)")) == [("Zo\ufffd",)]
    assert database.fetch(text("PRAGMA busy_timeout")) == [(1_000,)]

    def interrupt(*_: Any) -> None:
        raise DBAPIError("", {}, Exception(SLOW, "words"))

    event.listen(database.engine, "commit", interrupt, once=True)
    with pytest.raises(TooSlow, match="words"):
        database.fetch(text("SELECT 1"))
    database.close()


def test_each_statement_is_a_sign_of_life():
    signs = []
    database = Database("sqlite://", Told(), breathe=lambda: signs.append(1))  # type: ignore[arg-type]
    database.fetch(text("SELECT 1"))
    assert len(signs) == 3, "BEGIN and COMMIT may take their time as well"
    database.close()


def test_slow_statements_are_counted_and_those_that_end_in_an_error(monkeypatch):
    counters = ProcessTable.create(None, 1, COLUMNS).counters(0)
    database = Database("sqlite://", Told())  # type: ignore[arg-type]
    database.transaction(lambda each: each.execution_options(skip_user_error_events=True))
    count_statements(counters, database.engine)
    asked = ("SELECT 1", "SELECT 1 FROM nowhere")
    for longest_s in (60.0, -1.0):
        monkeypatch.setattr(database_module, "SLOW_S", longest_s)
        assert database.fetch(text(asked[0])) == [(1,)]
        with pytest.raises(BadStatement):
            database.fetch(text(asked[1]))
    assert counters.get(SQL_TOTAL_QUERIES) == 8, "each after a BEGIN"
    assert counters.get(SQL_SLOW_QUERIES) == 4
    away = Database("sqlite:////nowhere/a.db", Told())  # type: ignore[arg-type]
    count_statements(counters, away.engine)
    assert away.knock() == "unable to open database file"
    database.close()


LOST, DEADLOCK, SLOW, UNCLEAR = 2006, 1213, 1317, 1792


@pytest.mark.parametrize(
    ("errors", "asks", "tries", "repeated", "outcome"),
    [
        ([DEADLOCK], False, 2, 1, None),
        ([DEADLOCK] * 9, False, 5, 4, Unavailable),
        ([LOST], False, 2, 0, None),  # the connection was closed while nobody used it
        ([LOST] * 2, False, 2, 0, Unavailable),
        ([SLOW], False, 2, 1, None),
        ([SLOW], True, 1, 0, TooSlow),
    ],
)
def test_what_went_wrong_by_chance_is_done_again(errors, asks, tries, repeated, outcome):
    database, done = Database("sqlite://", Told()), []  # type: ignore[arg-type]
    assert database.fetch(text("SELECT 1")) == [(1,)]

    def work(_: Any) -> int:
        done.append(1)
        if len(done) <= len(errors):
            raise DBAPIError("", {}, Exception(errors[len(done) - 1], "words"))
        return 7

    if outcome is None:
        assert database.transaction(work, asks) == 7
    else:
        with pytest.raises(outcome):
            database.transaction(work, asks)
    assert (len(done), database.repeated) == (tries, repeated)
    assert bool(database.breaker.failures) == (outcome is Unavailable)
    database.close()


def test_after_two_seconds_nothing_is_done_again(monkeypatch):
    monkeypatch.setattr(database_module, "REPEAT_S", -1.0)
    test_what_went_wrong_by_chance_is_done_again([DEADLOCK], False, 1, 0, Unavailable)


def lose_connection(_: Any) -> None:
    raise DBAPIError("COMMIT", {}, Exception(LOST, "words"))


def test_what_may_have_been_written_is_not_written_again():
    """A policy may take money off an account."""
    database, done = Database("sqlite://", Told()), []  # type: ignore[arg-type]
    assert database.fetch(text("SELECT 1")) == [(1,)]
    event.listen(database.engine, "commit", lose_connection)
    with pytest.raises(Unavailable):
        database.transaction(lambda _: done.append(1))
    assert done == [1]
    database.close()


@pytest.mark.parametrize("reading", [False, True])
def test_the_time_that_one_query_had_is_not_that_of_the_next(monkeypatch, reading):
    """SQLite looks at the clock in a BEGIN as well, once in some thousand."""
    monkeypatch.setattr(database_module, "SQLITE_STEPS", 1)
    database = Database("sqlite://", Told(), reading)  # type: ignore[arg-type]
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)

    def ask(connection: Any, at: float) -> Any:
        database.bound(connection, 2.0, 1)
        monkeypatch.setattr(time, "monotonic", lambda: at)
        return connection.exec_driver_sql("SELECT 1").all()

    assert database.transaction(lambda each: ask(each, 101.9), asks=True) == [(1,)]
    monkeypatch.setattr(time, "monotonic", lambda: 103.0)
    assert database.fetch(text("SELECT 1")) == [(1,)]
    with pytest.raises(TooSlow):
        database.transaction(lambda each: ask(each, 105.1), asks=True)
    database.close()


def test_who_loses_again_and_again_pauses_ever_longer_and_by_chance(monkeypatch):
    """Or two servers that lock each other's rows meet each time."""
    draws, pauses = iter((1.0, 1.0, 0.5, 1.0, 1.0)), []
    monkeypatch.setattr("random.random", lambda: next(draws))
    monkeypatch.setattr(time, "sleep", pauses.append)
    test_what_went_wrong_by_chance_is_done_again([DEADLOCK] * 9, False, 5, 4, Unavailable)
    assert pauses == [0.01, 0.02, 0.02, 0.08]


@pytest.mark.parametrize(("unused_s", "connections"), [(29, 1), (31, 2)])
def test_a_connection_that_a_firewall_may_have_forgotten_is_not_tried(
    monkeypatch, unused_s, connections
):
    database, made = Database("sqlite://", Told()), []  # type: ignore[arg-type]
    event.listen(database.engine, "connect", lambda *_: made.append(1))
    for now in (1_000, 1_020, 1_020 + unused_s):
        monkeypatch.setattr(time, "monotonic", lambda now=now: now)
        database.fetch(text("SELECT 1"))
    assert len(made) == connections
    database.close()


def test_a_server_that_has_fallen_silent_is_not_waited_for_twice(monkeypatch):
    """The process would be taken for hung."""
    monkeypatch.setattr(database_module, "CONNECT_S", 0)
    test_what_went_wrong_by_chance_is_done_again([LOST], False, 1, 0, Unavailable)


def test_a_file_survives_a_power_cut_and_has_one_writer(tmp_path):
    file, log = tmp_path / "a.db", Told()
    database, other = Database(f"sqlite:///{file}", log), sqlite3.connect(file, timeout=0)  # type: ignore[arg-type]
    names = ("journal_mode", "synchronous", "busy_timeout")
    assert [database.fetch(text(f"PRAGMA {each}"))[0][0] for each in names] == ["wal", 2, 1_000]
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        database.transaction(lambda _: other.execute("BEGIN IMMEDIATE"))
    reader = Database(f"sqlite:///{file}", log, reading=True)  # type: ignore[arg-type]
    assert database.transaction(lambda _: reader.fetch(text("SELECT 1"))) == [(1,)]
    assert (tmp_path / "a.db-wal").exists()
    database.close(), other.close(), reader.close()
    assert not (tmp_path / "a.db-wal").exists(), "nobody has it open"


@pytest.mark.parametrize(
    ("kind", "more", "given"),
    [
        ("mysql+mysqldb", "", {"connect_timeout": 2, "read_timeout": 4, "charset": "utf8mb4"}),
        (
            "mysql+mysqldb",
            "read_timeout=9&charset=latin1",
            {"read_timeout": 9, "charset": "latin1"},
        ),
        ("mysql+mysqldb", "connect_timeout=9", {"connect_timeout": 9, "read_timeout": 7}),
        ("postgresql+psycopg", "", {"connect_timeout": 2, "longest_s": 4.0}),
        (
            *("postgresql+psycopg", "connect_timeout=9&read_timeout=8"),
            {"connect_timeout": "9", "longest_s": 8.0},
        ),
    ],
)
def test_a_url_may_say_how_long_its_server_takes(monkeypatch, kind, more, given):
    longer = {"longest_s": 7} if more else {}  # as `sipherd db` has it
    engine, found = make_engine(make_url(f"{kind}://127.0.0.1/x?{more}"), **longer), {}

    def connect(*_: Any, **how: Any) -> None:
        found.update(how or _[-1])
        raise ConnectionError  # nobody is called

    def connect_mortal(made: type[MortalConnection], **how: Any) -> None:
        connect(**how, longest_s=made.longest_s)

    monkeypatch.setattr(MortalConnection, "connect", classmethod(connect_mortal))
    event.listen(engine, "do_connect", connect)
    with pytest.raises(ConnectionError):
        engine.connect()
    assert given.items() <= found.items()
    if "postgresql" in kind:  # which would refuse the one, and pgbouncer lose the other
        assert ("read_timeout" in found, found["prepare_threshold"]) == (False, None)
        begun: list[str] = []
        engine.dispatch.begin(SimpleNamespace(exec_driver_sql=begun.append))
        assert f"SET LOCAL statement_timeout = {given['longest_s']:.0f}000;" in begun[0]
    else:
        assert found["write_timeout"] == longer.get("longest_s", 4)


def test_postgresql_is_told_its_limits_in_each_transaction():
    engine, told = make_engine(make_url("postgresql+psycopg://h/x"), reading=True), []
    engine.dispatch.begin(SimpleNamespace(exec_driver_sql=told.append))
    assert told[0].split("; SET LOCAL ") == [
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
def test_each_kind_of_server_is_told_in_its_words_how_long_a_query_may_take(url, seconds, limit):
    database, told = Database(url, Told()), []  # type: ignore[arg-type]
    connection: Any = SimpleNamespace(dialect=database.engine.dialect, exec_driver_sql=told.append)
    connection.connection = SimpleNamespace(driver_connection=None)
    database.bound(connection, seconds, 7)
    assert told == [f"SET {limit}"]


@pytest.mark.parametrize(
    ("server", "reading", "setting"),
    [
        ("8.4.2", False, "wait_timeout = 30, innodb_lock_wait_timeout = 1"),
        ("11.4.2-MariaDB", False, "idle_transaction_timeout = 5, innodb_lock_wait_timeout = 1"),
        ("8.4.2", True, "TRANSACTION READ ONLY"),
    ],
)
def test_mysql_is_told_to_keep_no_rows_locked_or_to_change_none(server, reading, setting):
    engine, told = make_engine(make_url("mysql://h/x"), reading), []
    cursor = nullcontext(SimpleNamespace(execute=told.append))
    *_, ours = engine.pool.dispatch.connect
    ours(SimpleNamespace(get_server_info=lambda: server, cursor=lambda: cursor), None)
    assert told == [f"SET SESSION {setting}"]


@pytest.mark.parametrize(("ends", "words"), [(False, "no answer within 0.01 s"), (True, "closed")])
def test_a_postgresql_that_falls_silent_is_given_up(ends, words):
    def let_in() -> None:
        peers.append(listener.accept()[0])
        peers[0].sendall(b"R\0\0\0\x08\0\0\0\0" + b"Z\0\0\0\x05I")  # logged in, ready

    with socket.create_server(("127.0.0.1", 0)) as listener:
        peers: list[socket.socket] = []
        threading.Thread(target=let_in, daemon=True).start()
        port, plain = listener.getsockname()[1], "sslmode=disable gssencmode=disable"
        connection = MortalConnection.connect(f"host=127.0.0.1 port={port} {plain}")
    connection.longest_s = 60.0 if ends else 0.01
    if ends:
        peers[0].shutdown(socket.SHUT_WR)
    with peers[0], pytest.raises(psycopg.OperationalError, match=words):
        connection.execute("SELECT 1")
    assert connection.closed, "its answer would be taken for that to the next question"


def test_a_value_that_the_driver_cannot_send_is_refused_as_by_the_database():
    """Or whoever dials thirty digits ends the thread that asks for policies."""
    database = Database("sqlite://", Told())  # type: ignore[arg-type]
    with pytest.raises(BadStatement, match="too large"):
        database.fetch(text("SELECT :digits"), digits=10**30)
    with pytest.raises(UnknownLetters):
        database.transaction(lambda _: "Zoë".encode("ascii"))
    assert database.fetch(text("SELECT 1")) == [(1,)]
    database.close()


@pytest.mark.parametrize("kind", [{"of_policies": True}, {"reading": True}, {}])
def test_an_unclear_error_is_the_fault_of_a_policy_or_of_the_database(kind):
    database = Database("sqlite://", Told(), **kind)  # type: ignore[arg-type]

    def work(_: Any) -> None:
        raise DBAPIError("", {}, Exception(UNCLEAR, "words"))

    with pytest.raises(BadStatement if kind else Unavailable):
        database.transaction(work)
    assert bool(database.breaker.failures) != bool(kind)
    database.close()
