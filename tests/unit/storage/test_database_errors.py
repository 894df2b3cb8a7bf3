"""Classification of database errors, and conversion of database times."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from types import SimpleNamespace

import psycopg
import pytest
from sqlalchemy import create_engine, exc, make_url
from sqlalchemy.exc import DBAPIError

from tests.unit.workers.conftest import tokyo  # noqa: F401
from workers.storage.database import make_engine
from workers.storage.database_clock import DatabaseClock
from workers.storage.database_errors import Fault, fault_of, sentence

SLOW = "WITH RECURSIVE x(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM x) SELECT count(*) FROM x"


@pytest.mark.parametrize(
    ("code", "fault"),
    [
        (2006, Fault.AWAY),
        (1213, Fault.AGAIN),
        (1180, Fault.AGAIN),
        (1297, Fault.AGAIN),
        (1317, Fault.SLOW),
        (1047, Fault.AWAY),
        (3100, Fault.AWAY),
        (9001, Fault.AWAY),
        (1142, Fault.SCHEMA),
        (1792, Fault.UNCLEAR),
        (54321, Fault.UNCLEAR),
        (1064, Fault.STATEMENT),
        (1267, Fault.LETTERS),
    ],
)
def test_mysql_error_codes_are_classified(code, fault):
    error = Exception(code, "words")
    assert fault_of(DBAPIError("", {}, error)) is fault
    assert fault_of(DBAPIError("", {}, error, connection_invalidated=True)) is Fault.AWAY
    assert fault_of(DBAPIError("", {}, Exception("words"))) is Fault.STATEMENT, "of the driver"


@pytest.mark.parametrize(
    ("code", "state", "fault"),
    [
        (31000, "45000", Fault.STATEMENT),
        (1213, "45000", Fault.STATEMENT),
        (9001, "HY000", Fault.AWAY),
        (4999, "22001", Fault.STATEMENT),
        (4999, "HY000", Fault.UNCLEAR),
        (4999, "42S22", Fault.UNCLEAR),
        (1213, "40001", Fault.AGAIN),
        (1213, "U0001", Fault.STATEMENT),
    ],
)
def test_trigger_errors_are_classified_by_sqlstate(code, state, fault):
    error, driver = Exception(code, "words"), SimpleNamespace(sqlstate=lambda: state)
    held = SimpleNamespace(invalidated=False, connection=SimpleNamespace(driver_connection=driver))
    tell = make_engine(make_url("mysql://h/x")).dialect.dispatch.handle_error
    # only the last one provides an SQLSTATE
    for connection in (None, SimpleNamespace(invalidated=True), held):
        tell(SimpleNamespace(connection=connection, original_exception=error))
    assert fault_of(DBAPIError("", {}, error)) is fault


@pytest.mark.parametrize(
    ("statement", "fault"),
    [
        ("SELECT nobody", Fault.SCHEMA),
        ("SELECT * FROM nowhere", Fault.SCHEMA),
        ("SELECT )", Fault.STATEMENT),
        ("SELECT ?", Fault.STATEMENT),  # raised by the driver itself
        ("INSERT INTO numbers VALUES (1), (1)", Fault.STATEMENT),
        ("ATTACH '/nowhere/at/all' AS other", Fault.AWAY),
        ("PRAGMA query_only=1; DELETE FROM numbers", Fault.UNCLEAR),
        (SLOW, Fault.SLOW),
    ],
)
def test_sqlite_errors_are_classified(statement, fault):
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE numbers (n INTEGER PRIMARY KEY)")
        database.set_progress_handler(lambda: True, 1_000)
        *before, last = statement.split("; ")
        for each in before:
            database.execute(each)
        with pytest.raises(sqlite3.Error) as raised:
            database.execute(last).fetchall()
    assert fault_of(DBAPIError("", {}, raised.value)) is fault


POSTGRESQL = {
    Fault.AWAY: "08006 28P01 3D000 53300 57P01 58030 XX001",
    Fault.AGAIN: "40001 40P01 55P03",
    Fault.SLOW: "57014",
    Fault.SCHEMA: "42P01 42703 42501",
    Fault.STATEMENT: "21000 22001 23505 42601 44000 P0001",
    Fault.LETTERS: "22021 22P05",
    Fault.UNCLEAR: "25006",
}


@pytest.mark.parametrize(("fault", "states"), POSTGRESQL.items())
def test_postgresql_sqlstates_are_classified(fault, states):
    errors = [psycopg.errors.lookup(state)() for state in states.split()]
    assert {fault_of(DBAPIError("", {}, each)) for each in errors} == {fault}


def test_psycopg_errors_are_classified():
    away = (psycopg.OperationalError("closed"), psycopg.errors.ConnectionTimeout("expired"))
    assert {fault_of(DBAPIError("", {}, each)) for each in away} == {Fault.AWAY}
    assert fault_of(DBAPIError("", {}, psycopg.DataError("NUL"))) is Fault.STATEMENT


def test_sqlalchemy_errors_are_classified():
    errors = (exc.TimeoutError("with values"), exc.ResourceClosedError())
    assert [fault_of(each) for each in errors] == [Fault.AWAY, Fault.STATEMENT]
    assert sentence(errors[0]) == "TimeoutError"


def test_an_error_is_one_short_line_without_the_statement():
    error = DBAPIError("SELECT :ha1", {"ha1": "secret"}, Exception("a\nb\n" + "c" * 300))
    assert sentence(error) == "a b " + "c" * 296


# -- database clock ------------------------------------------------------------


def clock(offset: int = 0) -> DatabaseClock:
    made = DatabaseClock(create_engine("sqlite://").dialect)
    made._offset = offset
    return made


def test_datetime_uses_the_database_time_zone():
    assert clock().as_time(1_792_890_000) == "2026-10-25 01:00:00"
    assert clock(7_200).as_time(1_792_890_000) == "2026-10-25 03:00:00"
    for offset in (0, 7_200, -12_600):
        assert clock(offset).as_seconds(clock(offset).as_time(1_792_890_000)) == 1_792_890_000


@pytest.mark.parametrize("nothing", [None, "", "0000-00-00 00:00:00", b"\xff", 7, "x" * 99])
def test_invalid_datetime_is_0(nothing):
    assert clock(7_200).as_seconds(nothing) == 0


def test_datetime_in_opensips_rows_uses_the_local_time_zone(tokyo):  # noqa: F811
    made = clock(7_200)
    made.is_local = True
    assert made.as_time(1_792_890_000) == "2026-10-25 10:00:00"
    assert [made.as_seconds(each) for each in ("2026-10-25 10:00:00", None)] == [1_792_890_000, 0]
