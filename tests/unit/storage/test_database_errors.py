"""Classification of database errors, and conversion of database times."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from types import SimpleNamespace

import psycopg
import pytest
from sqlalchemy import create_engine, exc, make_url
from sqlalchemy.exc import DBAPIError

from tests.support.workers.child_fixtures import tokyo  # noqa: F401
from workers.storage.database import make_engine
from workers.storage.database_clock import DatabaseClock
from workers.storage.database_errors import DatabaseErrorKind, classify_database_error, database_error_text

SLOW_QUERY = "WITH RECURSIVE x(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM x) SELECT count(*) FROM x"


@pytest.mark.parametrize(
    ("code", "fault"),
    [
        (2006, DatabaseErrorKind.UNAVAILABLE),
        (1213, DatabaseErrorKind.CONFLICT),
        (1180, DatabaseErrorKind.CONFLICT),
        (1297, DatabaseErrorKind.CONFLICT),
        (1317, DatabaseErrorKind.TIMEOUT),
        (1047, DatabaseErrorKind.UNAVAILABLE),
        (3100, DatabaseErrorKind.UNAVAILABLE),
        (9001, DatabaseErrorKind.UNAVAILABLE),
        (1142, DatabaseErrorKind.SCHEMA),
        (1792, DatabaseErrorKind.UNKNOWN),
        (54321, DatabaseErrorKind.UNKNOWN),
        (1064, DatabaseErrorKind.INVALID_STATEMENT),
        (1267, DatabaseErrorKind.CHARSET),
    ],
)
def test_mysql_error_codes_are_classified(code, fault):
    error = Exception(code, "words")
    assert classify_database_error(DBAPIError("", {}, error)) is fault
    assert (
        classify_database_error(DBAPIError("", {}, error, connection_invalidated=True)) is DatabaseErrorKind.UNAVAILABLE
    )
    assert classify_database_error(DBAPIError("", {}, Exception("words"))) is DatabaseErrorKind.INVALID_STATEMENT, (
        "an error raised by the driver itself"
    )


@pytest.mark.parametrize(
    ("code", "state", "fault"),
    [
        (31000, "45000", DatabaseErrorKind.INVALID_STATEMENT),
        (1213, "45000", DatabaseErrorKind.INVALID_STATEMENT),
        (9001, "HY000", DatabaseErrorKind.UNAVAILABLE),
        (4999, "22001", DatabaseErrorKind.INVALID_STATEMENT),
        (4999, "HY000", DatabaseErrorKind.UNKNOWN),
        (4999, "42S22", DatabaseErrorKind.UNKNOWN),
        (1213, "40001", DatabaseErrorKind.CONFLICT),
        (1213, "U0001", DatabaseErrorKind.INVALID_STATEMENT),
    ],
)
def test_trigger_errors_are_classified_by_sqlstate(code, state, fault):
    error, driver = Exception(code, "words"), SimpleNamespace(sqlstate=lambda: state)
    connection_stub = SimpleNamespace(invalidated=False, connection=SimpleNamespace(driver_connection=driver))
    on_error = make_engine(make_url("mysql://h/x")).dialect.dispatch.handle_error
    # only the last one provides an SQLSTATE
    for connection in (None, SimpleNamespace(invalidated=True), connection_stub):
        on_error(SimpleNamespace(connection=connection, original_exception=error))
    assert classify_database_error(DBAPIError("", {}, error)) is fault


@pytest.mark.parametrize(
    ("statement", "fault"),
    [
        ("SELECT nobody", DatabaseErrorKind.SCHEMA),
        ("SELECT * FROM nowhere", DatabaseErrorKind.SCHEMA),
        ("SELECT )", DatabaseErrorKind.INVALID_STATEMENT),
        ("SELECT ?", DatabaseErrorKind.INVALID_STATEMENT),  # raised by the driver itself
        ("INSERT INTO numbers VALUES (1), (1)", DatabaseErrorKind.INVALID_STATEMENT),
        ("ATTACH '/nowhere/at/all' AS other", DatabaseErrorKind.UNAVAILABLE),
        ("PRAGMA query_only=1; DELETE FROM numbers", DatabaseErrorKind.UNKNOWN),
        (SLOW_QUERY, DatabaseErrorKind.TIMEOUT),
    ],
)
def test_sqlite_errors_are_classified(statement, fault):
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE numbers (n INTEGER PRIMARY KEY)")
        database.set_progress_handler(lambda: True, 1_000)
        *before, last = statement.split("; ")
        for sql in before:
            database.execute(sql)
        with pytest.raises(sqlite3.Error) as raised:
            database.execute(last).fetchall()
    assert classify_database_error(DBAPIError("", {}, raised.value)) is fault


POSTGRESQL = {
    DatabaseErrorKind.UNAVAILABLE: "08006 28P01 3D000 53300 57P01 58030 XX001",
    DatabaseErrorKind.CONFLICT: "40001 40P01 55P03",
    DatabaseErrorKind.TIMEOUT: "57014",
    DatabaseErrorKind.SCHEMA: "42P01 42703 42501",
    DatabaseErrorKind.INVALID_STATEMENT: "21000 22001 23505 42601 44000 P0001",
    DatabaseErrorKind.CHARSET: "22021 22P05",
    DatabaseErrorKind.UNKNOWN: "25006",
}


@pytest.mark.parametrize(("fault", "states"), POSTGRESQL.items())
def test_postgresql_sqlstates_are_classified(fault, states):
    errors = [psycopg.errors.lookup(state)() for state in states.split()]
    assert {classify_database_error(DBAPIError("", {}, error)) for error in errors} == {fault}


def test_psycopg_errors_are_classified():
    unavailable = (psycopg.OperationalError("closed"), psycopg.errors.ConnectionTimeout("expired"))
    assert {classify_database_error(DBAPIError("", {}, cause)) for cause in unavailable} == {
        DatabaseErrorKind.UNAVAILABLE
    }
    assert classify_database_error(DBAPIError("", {}, psycopg.DataError("NUL"))) is DatabaseErrorKind.INVALID_STATEMENT


def test_sqlalchemy_errors_are_classified():
    errors = (exc.TimeoutError("with values"), exc.ResourceClosedError())
    assert [classify_database_error(error) for error in errors] == [
        DatabaseErrorKind.UNAVAILABLE,
        DatabaseErrorKind.INVALID_STATEMENT,
    ]
    assert database_error_text(errors[0]) == "TimeoutError"


def test_an_error_is_one_short_line_without_the_statement():
    error = DBAPIError("SELECT :ha1", {"ha1": "secret"}, Exception("a\nb\n" + "c" * 300))
    assert database_error_text(error) == "a b " + "c" * 296


# -- database clock ------------------------------------------------------------


def clock(offset: int = 0) -> DatabaseClock:
    database_clock = DatabaseClock(create_engine("sqlite://").dialect)
    database_clock._utc_offset_s = offset
    return database_clock


def test_datetime_uses_the_database_time_zone():
    assert clock().to_datetime_string(1_792_890_000) == "2026-10-25 01:00:00"
    assert clock(7_200).to_datetime_string(1_792_890_000) == "2026-10-25 03:00:00"
    for offset in (0, 7_200, -12_600):
        assert clock(offset).to_unix_time(clock(offset).to_datetime_string(1_792_890_000)) == 1_792_890_000


@pytest.mark.parametrize("nothing", [None, "", "0000-00-00 00:00:00", b"\xff", 7, "x" * 99])
def test_invalid_datetime_is_0(nothing):
    assert clock(7_200).to_unix_time(nothing) == 0


def test_datetime_in_opensips_rows_uses_the_local_time_zone(tokyo):  # noqa: F811
    database_clock = clock(7_200)
    database_clock.uses_local_time = True
    assert database_clock.to_datetime_string(1_792_890_000) == "2026-10-25 10:00:00"
    assert [database_clock.to_unix_time(value) for value in ("2026-10-25 10:00:00", None)] == [1_792_890_000, 0]
