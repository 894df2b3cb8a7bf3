"""The values, casts and result limits of policy queries on real database servers."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from decimal import Decimal
from typing import cast

import pytest
from sqlalchemy import text

from proxy.features.lookups.sql_query import decode_sql_query, encode_sql_query
from proxy.features.lookups.typed_columns import decode_sql_value_with_type
from proxy.storage.queries import QueryStatus
from sipherd.testing.fake_worker import RecordingLog
from workers.runtime.logs import Log
from workers.storage import policy_sql
from workers.storage.database import Database, SqlStatementRejected, StatementTimeout
from workers.storage.policy_sql import PolicySqlSession, StatusAndRows
from workers.storage.setup import check_database, create_tables

LOG = cast(Log, RecordingLog())


@pytest.fixture
def open_session() -> Iterator[object]:
    databases: list[Database] = []

    def open_one(url: str, reading: bool = True) -> PolicySqlSession:
        session = PolicySqlSession(url, LOG, reading)
        databases.append(session.database)
        return session

    yield open_one
    for database in databases:
        database.close()


def run_query(
    session: PolicySqlSession, statement: str, values: dict, seconds: float, is_typed: bool = False
) -> StatusAndRows:
    results: list[StatusAndRows] = []
    session.query(statement, [values], seconds, is_typed, results)
    (result,) = results
    return result


def first_value(session: PolicySqlSession, statement: str, **values) -> bytes | None:
    seconds, statement, decoded = decode_sql_query(encode_sql_query(statement, values, 3.0))
    return run_query(session, statement, decoded, seconds)[1][1][0]


def test_postgresql_values_are_in_its_text_format(postgresql, open_session):
    session = open_session(postgresql.database_url("postgres"))
    for kind, value, expected in (
        ("boolean", "true", b"1"),
        ("boolean", "false", b"0"),
        ("numeric(12,8)", "0", b"0.00000000"),
        ("numeric(12,8)", "5e-7", b"0.00000050"),
        ("jsonb", '{"a":true,"b":null}', b'{"a": true, "b": null}'),
        ("timestamptz", "infinity", b"infinity"),
        ("interval", "1 month 90 s", b"1 mon 00:01:30"),
        ("int[]", "{1,2}", b"{1,2}"),
        ("bytea", "\\x00ff", b"\x00\xff"),
        ("text", "Zoë 100%", "Zoë 100%".encode()),
        ("int", None, None),
    ):
        assert first_value(session, f"SELECT :value::{kind}", value=value) == expected
    assert first_value(session, "SELECT 7::text") == b"7"
    assert first_value(session, "SELECT 7 % 4 = :n", n="3") == b"1"
    assert first_value(session, "SELECT CONCAT(:a, :b)", a="49", b="%") == b"49%"
    assert first_value(session, "SELECT :a IS NULL OR 1 = :a", a="1") == b"1"
    assert run_query(session, "SELECT 1 WHERE false", {}, 3.0) == (QueryStatus.ANSWERED, [[]])
    with pytest.raises(StatementTimeout):
        run_query(session, "SELECT pg_sleep(9)", {}, 0.05)
    _, rows = run_query(session, "SELECT true, 1, 0.50, 0.5::float8, 1::text", {}, 3.0, True)
    seen = map(decode_sql_value_with_type, rows[1])
    assert list(map(repr, seen)) == list(map(repr, (True, 1, Decimal("0.50"), 0.5, "1")))


def test_mariadb_values_keep_their_released_form(mariadb, open_session):
    session = open_session(mariadb.url("policy_values"))
    assert first_value(session, "SELECT CAST(0 AS DECIMAL(12,8))") == b"0E-8"
    assert first_value(session, "SELECT 1 = 1") == b"1"


def test_oversized_result_is_not_buffered(sql_server, open_session):
    session = open_session(sql_server.url("policy_values"))
    source = "generate_series(1, 9000000000)" if "postgres" in sql_server.scheme else "seq_1_to_300"
    many_rows = f"SELECT 1 FROM {source} LIMIT 9000000000"
    if "postgres" in sql_server.scheme:
        many_rows, source = f"SELECT {source}", "generate_series(1, 300)"
    large_rows = f"SELECT repeat(:letter, 100000) FROM {source} LIMIT 300"
    assert run_query(session, many_rows, {}, 9.0) == (QueryStatus.RESULT_TOO_LARGE, [])
    tracemalloc.start()
    try:
        assert run_query(session, large_rows, {"letter": "x"}, 9.0) == (QueryStatus.RESULT_TOO_LARGE, [])
        assert tracemalloc.get_traced_memory()[1] < 3_000_000, "the whole result has 30 MB"
    finally:
        tracemalloc.stop()
    assert first_value(session, "SELECT 1") == b"1"


def test_sql_ascii_database_is_read_as_utf_8(postgresql, open_session):
    postgresql.execute_sql("CREATE DATABASE ascii OWNER sipherd ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")
    url = postgresql.database_url("ascii")
    create_tables(url)
    assert check_database(url) == []
    insert = "INSERT INTO domain (domain) VALUES (:name::text)"
    assert open_session(url, reading=False).write(insert, {"name": "zoë"}, 3.0) == 1
    postgresql.execute_sql(r"INSERT INTO domain (domain) VALUES (E'zo\xeb')", "ascii")
    query = "SELECT domain FROM domain ORDER BY id"
    database = Database(url, LOG)
    assert database.fetch_rows(text(query)) == [("zoë",), ("zo\ufffd",)]
    database.close()
    assert first_value(open_session(url), query) == "zoë".encode()


def test_any_driver_exception_fails_only_the_statement(open_session, monkeypatch):
    session = open_session("sqlite://")
    with monkeypatch.context() as patched:
        patched.setattr(policy_sql, "query_sqlite", lambda *_: int("not a number"))
        with pytest.raises(SqlStatementRejected, match="ValueError"):
            run_query(session, "SELECT 1", {}, 3.0)
    assert first_value(session, "SELECT 1") == b"1"
