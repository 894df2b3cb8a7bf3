"""The table definitions and the rows that each statement changes, on in-memory SQLite.

Other databases are covered in tests/storage.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Connection, NullPool, create_engine, create_mock_engine, select
from sqlalchemy.dialects import mysql, sqlite
from sqlalchemy.dialects.postgresql.base import PGDialect
from sqlalchemy.schema import CreateTable

from proxy.registrar.rows import KV_STORE_PREFIX
from proxy.storage import schema, statements
from proxy.storage.statements import DIALOG_VERSION_COLUMN, LOCATION_VERSION_COLUMN

DIALECT = "sqlite"
NEW = 7
WRITES = (statements.build_upsert_keeping_newer_row, statements.delete_row_unless_newer)


def marked(version: int | str) -> str:
    """Return the kv_store prefix that marks a sipherd row with `version`."""
    return KV_STORE_PREFIX + (version if isinstance(version, str) else f"{version:016x}")


# The kv_store of an existing row, and whether a row of version NEW replaces it.
ROWS = {
    "older": (marked(NEW - 1), True),
    "equal": (marked(NEW), True),
    "newer": (marked(NEW + 1), False),
    "the newest": (marked("f" * 16), False),
    "of opensips": (None, True),
    "written by another program": ("a" * len(marked(NEW + 1)), True),
    "of no version at all": (marked("z" * 16), True),
}


@pytest.fixture
def database() -> Iterator[Connection]:
    with create_engine("sqlite://", poolclass=NullPool).connect() as connection:
        schema.METADATA.create_all(connection, [schema.location_table, schema.removed_contacts_table])
        yield connection


def put(database: Connection, identity: int = 1, **more: Any) -> None:
    row = {"contact": "sip:a@192.0.2.1", "expires": 50, "last_modified": "2026-01-01 00:00:00"}
    database.execute(schema.location_table.insert(), {"contact_id": identity, **row, **more})


def column(database: Connection, name: str) -> list[Any]:
    return [*database.scalars(select(schema.location_table.c[name]))]


def test_schema_matches_the_golden_file(request):
    """Any difference here is also a difference from deployed databases; --rewrite accepts it."""
    recorded = Path(__file__).with_name("tables.sql")
    ddl = ""
    for table in schema.METADATA.sorted_tables:
        text = str(CreateTable(table).compile(dialect=mysql.dialect()))
        text = re.sub(r"(CHARSET=\w+) (ENGINE=\w+)", r"\2 \1", text)  # the order varies in older SQLAlchemy versions
        ddl += f"{' '.join(text.split())}; -- {schema.TABLE_VERSIONS.get(table, 'ours')}\n"
    if request.config.getoption("--rewrite"):
        recorded.write_text(ddl)
    assert ddl == recorded.read_text()


def test_sql_for_each_dialect_matches_the_golden_file(request):
    """tests/storage verifies the SQL against real databases; --rewrite accepts changes."""
    recorded, lines = Path(__file__).with_name("statements.sql"), []
    for kind in (sqlite.dialect, PGDialect, mysql.dialect):
        dialect = kind(paramstyle="named")  # independent of the installed driver
        built = [
            build(rows, dialect.name) for build in WRITES for rows in (LOCATION_VERSION_COLUMN, DIALOG_VERSION_COLUMN)
        ]
        built += [
            build(dialect.name) for build in (statements.build_update_for_contact_refresh, statements.upsert_tombstone)
        ]
        built += [
            statements.build_upsert_for_row_version(dialect.name),
            statements.select_user_contacts(for_update=True),
        ]
        if dialect.name != "mysql":  # covered by tables.sql
            built += [CreateTable(table) for table in (schema.location_table, schema.acc_table)]
        texts = (" ".join(str(statement.compile(dialect=dialect)).split()) for statement in built)
        lines += [f"-- {dialect.name}", *(f"{text};" for text in texts)]
    if request.config.getoption("--rewrite"):
        recorded.write_text("\n".join(lines) + "\n")
    assert lines == recorded.read_text().splitlines()


@pytest.mark.parametrize(("existing", "is_replaced"), ROWS.values(), ids=ROWS)
def test_upsert_never_replaces_a_newer_row(database, existing, is_replaced):
    put(database, kv_store=existing)
    row = {each.name: None for each in schema.location_table.columns}
    row |= {"contact_id": 1, "username": "alice", "contact": "sip:b", "expires": 99, "q": 1}
    row |= {"callid": "c", "cseq": 1, "flags": 0, "user_agent": "", "last_modified": "2026"}
    database.execute(
        statements.build_upsert_keeping_newer_row(LOCATION_VERSION_COLUMN, DIALECT), {**row, "kv_store": marked(NEW)}
    )
    assert column(database, "expires") == [99 if is_replaced else 50]


@pytest.mark.parametrize(("existing", "is_replaced"), ROWS.values(), ids=ROWS)
def test_delete_spares_a_row_newer_than_the_known_version(database, existing, is_replaced):
    put(database, kv_store=existing)
    put(database, 2, kv_store=marked(1))
    params = {"identity": 1, "known": f"{NEW:016x}"}
    database.execute(statements.delete_row_unless_newer(LOCATION_VERSION_COLUMN, DIALECT), params)
    assert column(database, "contact_id") == ([2] if is_replaced else [1, 2])


@pytest.mark.parametrize("known", [NEW - 1, NEW, NEW + 1])
def test_refresh_updates_only_a_row_with_the_known_version(database, known):
    put(database, kv_store=marked(NEW) + " and more")
    params = {"known": marked(known), "now": marked(9), "expires": 99, "cseq": 5, "modified": "m"}
    changed = database.execute(statements.build_update_for_contact_refresh(DIALECT), {"identity": 1, **params})
    assert changed.rowcount == (known == NEW)
    expected = marked(9 if known == NEW else NEW) + " and more"
    values = [column(database, name)[0] for name in ("kv_store", "expires", "cseq", "last_modified")]
    assert values == [expected, *((99, 5, "m") if known == NEW else (50, 13, "2026-01-01 00:00:00"))]


def test_rows_are_selected_by_page_user_and_id(database):
    for identity in (4, 3, 2, 1):
        put(database, identity, username=f"u{identity}")
    database.exec_driver_sql("PRAGMA reverse_unordered_selects = ON")  # SQL guarantees no order
    assert [*database.scalars(statements.select_page(schema.location_table, 2), {"after": 1})] == [2, 3]
    database.exec_driver_sql("PRAGMA reverse_unordered_selects = OFF")
    for statement in (
        statements.select_contacts_of_users(["u4", "u2", "u1"]),
        statements.select_contacts_by_id([4, 2, 1]),
    ):
        assert sorted(database.scalars(statement)) == [1, 2, 4]


def test_permanent_rows_are_not_expired(database):
    for identity, expires in enumerate((0, 99, 100, 101)):
        put(database, identity, expires=expires)
    (expired,) = database.execute(statements.select_expired_contacts(), {"now": 100})
    assert expired.contact_id == 1
    for identity in range(4):
        database.execute(statements.build_delete_for_expired_contact(), {"identity": identity, "now": 100})
    assert column(database, "contact_id") == [0, 2, 3]


def test_latest_removal_is_recorded(database):
    for version, noted_at in ((5, 100), (4, 200), (6, 300)):
        row = {"id": 1, "aor": b"alice", "record": b"%d" % version, "version": version}
        database.execute(statements.upsert_tombstone(DIALECT), {**row, "noted_at": noted_at})
        tombstones = [*database.execute(statements.select_tombstones(), {"since": 100})]
        assert tombstones == [(1, b"alice", b"%d" % max(version, 5), max(version, 5))]
    assert [*database.execute(statements.select_tombstones(), {"since": 301})] == []
    for before, left in ((300, 1), (301, 0)):
        database.execute(statements.delete_old_tombstones(), {"before": before})
        assert len([*database.execute(statements.select_tombstones(), {"since": 300})]) == left


def test_postgresql_indexes_rule_prefixes_for_like():
    sent = []
    engine = create_mock_engine("postgresql://", lambda ddl, *_: sent.append(str(ddl.compile(dialect=engine.dialect))))
    schema.METADATA.create_all(engine, [schema.dr_rules_table], checkfirst=False)
    assert sent[-1].endswith("(prefix varchar_pattern_ops)")
