"""SQL statements for the OpenSIPS tables, all with bound parameters.

SQLite and PostgreSQL use nearly the same statements; MariaDB and MySQL need different ones.

A row that carries a sipherd version (in `kv_store`, see registrar/rows.py) is never replaced by an
older row, nor deleted by a node that knows only an older version. Several nodes can therefore write
to one table in any order.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sqlalchemy import BindParameter, Table, TextClause, bindparam, delete, select, text
from sqlalchemy.dialects import mysql
from sqlalchemy.sql import Select
from sqlalchemy.sql.dml import Delete, Insert

from proxy.dialog.encoding.rows import VARS_COLUMN_PREFIX
from proxy.registrar.rows import KV_STORE_PREFIX
from proxy.storage import schema
from proxy.storage.schema import POSTGRESQL

if TYPE_CHECKING:
    from sqlalchemy.dialects import postgresql, sqlite

MAX_ROW_VERSION_AS_HEX: Final = "f" * 16


class VersionColumn(NamedTuple):
    """Description of the column in which sipherd stores a row's version in an OpenSIPS table.

    The version prevents an older write from replacing a newer one. It is stored as a marker prefix
    followed by 16 hex digits.
    """

    table: Table
    column_name: str
    marker_prefix: str | bytes

    @property
    def version_prefix_length(self) -> int:
        """The length of the prefix that marks a column value as a sipherd row version."""
        return len(self.marker_prefix)

    def version_as_sql_literal(self, version_hex: str, dialect: str, with_version_prefix: bool = False) -> str:
        """Return an SQL literal for the hex digits of a row version.

        If `with_version_prefix` is True, the literal starts with the prefix that marks a column
        value as a sipherd version.
        """
        if isinstance(self.marker_prefix, bytes):
            digits = ((self.marker_prefix if with_version_prefix else b"") + version_hex.encode()).hex()
            return f"'\\x{digits}'::bytea" if dialect == POSTGRESQL else f"X'{digits}'"
        return f"'{self.marker_prefix if with_version_prefix else ''}{version_hex}'"

    def sql_condition_for_invalid_version(self, dialect: str, row: str = "") -> str:
        """Return an SQL condition that is true if a row's version column holds no valid version."""
        version = self.sql_to_extract_version(dialect, row)
        return f"{version} > {self.version_as_sql_literal(MAX_ROW_VERSION_AS_HEX, dialect)}"

    def sql_to_extract_version(self, dialect: str, row: str = "") -> str:
        """Return an SQL expression that extracts the hex digits of a row's version from its column.

        The result compares by character code rather than by locale.
        """
        version_text = f"substr({row}{self.column_name}, {self.version_prefix_length + 1}, 16)"
        if dialect == POSTGRESQL and isinstance(self.marker_prefix, str):
            return f'{version_text} COLLATE "C"'
        return version_text


LOCATION_VERSION_COLUMN: Final = VersionColumn(schema.location_table, "kv_store", KV_STORE_PREFIX)
DIALOG_VERSION_COLUMN: Final = VersionColumn(schema.dialog_table, "vars", VARS_COLUMN_PREFIX)
ROWS_PER_PAGE: Final = 10_000
# Dialects that support INSERT ... ON CONFLICT DO UPDATE.
ON_CONFLICT_DIALECTS: Final = frozenset({"sqlite", POSTGRESQL})


def _build_dialect_insert(table: Table, dialect: str) -> sqlite.Insert | postgresql.Insert:
    """Build an INSERT that supports ON CONFLICT. Only the dialect in use is imported, because that is slow."""
    if dialect == POSTGRESQL:
        from sqlalchemy.dialects import postgresql

        return postgresql.insert(table)
    from sqlalchemy.dialects import sqlite

    return sqlite.insert(table)


@cache
def build_upsert_keeping_newer_row(version_column: VersionColumn, dialect: str) -> Insert:
    """Build an upsert that leaves the existing row unchanged if that row is newer."""
    table = version_column.table
    column = version_column.column_name
    prefix_length = version_column.version_prefix_length
    (key,) = table.primary_key.columns
    names = [item.name for item in table.columns if item is not key]
    if dialect in ON_CONFLICT_DIALECTS:
        insert = _build_dialect_insert(table, dialect)
        new, old = insert.excluded, f"{table.name}."
        differs = "IS DISTINCT FROM" if dialect == POSTGRESQL else "IS NOT"
        newer = text(
            f"substr({old}{column}, 1, {prefix_length}) {differs} "
            f"{version_column.version_as_sql_literal('', dialect, True)} OR "
            f"{version_column.sql_to_extract_version(dialect, old)} <= "
            f"{version_column.sql_to_extract_version(dialect, 'excluded.')} OR "
            f"{version_column.sql_condition_for_invalid_version(dialect, old)}".replace(":", "\\:")
        )
        return insert.on_conflict_do_update(index_elements=[key], set_={name: new[name] for name in names}, where=newer)
    insert_mysql = mysql.insert(table)
    # Assignments take effect from left to right, so the version column must come last.
    names.sort(key=lambda name: name == column)
    end = prefix_length + 16
    old = table.name  # with MySQL 8, SQLAlchemy gives the new row an alias
    # Binary comparison is much faster than collated comparison. NULL does not count as newer.
    is_newer = (
        f"LEFT({old}.{column},{end})>CAST(LEFT(VALUES({column}),{end}) AS BINARY) AND "
        f"LEFT({old}.{column},{end})<=CAST("
        f"{version_column.version_as_sql_literal(MAX_ROW_VERSION_AS_HEX, dialect, True)} AS BINARY)"
    ).replace(":", "\\:")
    return insert_mysql.on_duplicate_key_update(
        [(name, text(f"IF({is_newer},{old}.`{name}`,VALUES(`{name}`))")) for name in names]
    )


def build_update_for_contact_refresh(dialect: str) -> TextClause:
    """Build the statement that updates a `location` row for a registration refresh.

    It changes only the expiry, CSeq, modification time and version. The bound parameter `known` is
    the version that the row must still have, and `now` is the new version. Both start with the
    prefix that marks a sipherd version.

    For MySQL, the statement is INSERT ... ON DUPLICATE KEY UPDATE, because that can update
    thousands of rows at once and an UPDATE cannot. MySQL's affected row count is two for each
    updated row. A missing row is inserted incomplete and counts as one; the transaction must then
    not be committed. The other dialects count each updated row as one.
    """
    end = LOCATION_VERSION_COLUMN.version_prefix_length + 16
    if dialect in ON_CONFLICT_DIALECTS:
        return text(
            "UPDATE location SET expires = :expires, cseq = :cseq, last_modified = :modified, "
            f"kv_store = :now || substr(kv_store, {end + 1}) "
            f"WHERE contact_id = :identity AND substr(kv_store, 1, {end}) = :known"
        )
    is_same = f"LEFT(kv_store,{end})=CAST(VALUES(contact) AS BINARY)"
    values = {
        "expires": "VALUES(expires)",
        "cseq": "VALUES(cseq)",
        "last_modified": "VALUES(last_modified)",
        "kv_store": f"CONCAT(VALUES(kv_store),SUBSTR(kv_store,{end + 1}))",
    }
    changes = ",".join(f"{name}=IF({is_same},{value},{name})" for name, value in values.items())
    return text(
        f"INSERT INTO location (contact_id, contact, {', '.join(values)}) "
        "VALUES (:identity, :known, :expires, :cseq, :modified, :now) "
        f"ON DUPLICATE KEY UPDATE {changes}"
    )


@cache
def delete_row_unless_newer(version_column: VersionColumn, dialect: str) -> Delete:
    """Build a DELETE that removes a row only if its version is not newer than the expected one.

    The expected version is the bound parameter `known`, as 16 hex digits.
    """
    (key,) = version_column.table.primary_key.columns
    known_version: BindParameter[Any] = bindparam("known")
    own_prefix: BindParameter[Any] = bindparam("ours", version_column.marker_prefix)
    condition = (
        f"({version_column.column_name} IS NULL "
        f"OR substr({version_column.column_name}, 1, {version_column.version_prefix_length}) "
        "<> :ours "
        f"OR {version_column.sql_to_extract_version(dialect)} <= :known "
        f"OR {version_column.sql_condition_for_invalid_version(dialect)})"
    )
    key_matches = key == bindparam("identity")
    return delete(version_column.table).where(key_matches, text(condition).bindparams(known_version, own_prefix))


@cache
def select_page(table: Table, limit: int = ROWS_PER_PAGE) -> Select[Any]:
    """Build a SELECT for the next `limit` rows whose primary key exceeds the parameter `after`."""
    (key,) = table.primary_key.columns
    return select(table).where(key > bindparam("after")).order_by(key).limit(limit)


def select_user_contacts(for_update: bool) -> Select[Any]:
    """Build a SELECT for one user's `location` rows, with FOR UPDATE if `for_update` is set."""
    table = schema.location_table
    query = select(table).where(table.c.username == bindparam("username"))
    return query.with_for_update() if for_update else query


def select_contacts_of_users(usernames: Iterable[str]) -> Select[Any]:
    """Build a SELECT for the `location` rows of the given usernames."""
    table = schema.location_table
    return select(table).where(table.c.username.in_(sorted(usernames)))


def select_contacts_by_id(contact_ids: Iterable[int]) -> Select[Any]:
    """Build a SELECT for the `location` rows with the given contact ids."""
    table = schema.location_table
    return select(table).where(table.c.contact_id.in_(sorted(contact_ids)))


def select_expired_contacts() -> Select[Any]:
    """Build a non-locking SELECT for the `location` rows that have expired."""
    table = schema.location_table.c
    return select(schema.location_table).where(table.expires > 0, table.expires < bindparam("now"))


def build_delete_for_expired_contact() -> Delete:
    """Build a DELETE for an expired `location` row, unless it was refreshed meanwhile."""
    table = schema.location_table.c
    conditions = (table.contact_id == bindparam("identity"), table.expires > 0)
    return delete(schema.location_table).where(*conditions, table.expires < bindparam("now"))


def upsert_tombstone(dialect: str) -> Insert:
    """Build an upsert for the tombstone (deletion marker) of a removed contact. An existing
    tombstone is replaced only if it is older.
    """
    table = schema.removed_contacts_table
    names = ("record", "noted_at", "version")  # the version decides, so it must be assigned last
    if dialect in ON_CONFLICT_DIALECTS:
        insert = _build_dialect_insert(table, dialect)
        new = insert.excluded
        return insert.on_conflict_do_update(
            index_elements=[table.c.id], set_={name: new[name] for name in names}, where=new.version > table.c.version
        )
    old = table.name
    newer = f"VALUES(`version`) > {old}.`version`"
    return mysql.insert(table).on_duplicate_key_update(
        [(name, text(f"IF({newer}, VALUES(`{name}`), {old}.`{name}`)")) for name in names]
    )


def select_tombstones() -> Select[Any]:
    """Build a SELECT for the markers of removed contacts (tombstones) that were written at or after
    the bound parameter `since`, a time on the database's clock.
    """
    tombstone = schema.removed_contacts_table.c
    columns = (tombstone.id, tombstone.aor, tombstone.record, tombstone.version)
    return select(*columns).where(tombstone.noted_at >= bindparam("since"))


def delete_old_tombstones() -> Delete:
    """Build a DELETE for the markers of removed contacts (tombstones) that were written before the
    time in the bound parameter `before`.
    """
    return delete(schema.removed_contacts_table).where(schema.removed_contacts_table.c.noted_at < bindparam("before"))


@cache
def build_upsert_for_row_version(dialect: str) -> Insert | TextClause:
    """Build an upsert for the replication version and checksums of one provisioned record, such as
    a subscriber or a gateway.
    """
    table = schema.provisioned_row_versions_table
    if dialect in ON_CONFLICT_DIALECTS:
        insert = _build_dialect_insert(table, dialect)
        names = [column.name for column in table.columns if not column.primary_key]
        return insert.on_conflict_do_update(
            index_elements=[table.c.id], set_={name: insert.excluded[name] for name in names}
        )
    names = [column.name for column in table.columns]
    values = ", ".join(f":{name}" for name in names)
    return text(f"REPLACE INTO {table.name} ({', '.join(names)}) VALUES ({values})")
