"""Bulk row writes, with statements compiled once and rows passed as plain tuples."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import Any, Final, TypeVar

from sqlalchemy import ClauseElement, Connection, Dialect

from proxy.registrar.row_refreshes import SQL_PARAMETER_NAMES_FOR_REFRESH, RefreshUpdateParameters
from proxy.registrar.rows import LocationRow
from proxy.storage import statements

WRITE_CHUNK_ROWS: Final = 500  # rows per statement
DELETE_CHUNK_ROWS: Final = 50  # smaller, because each delete is a separate round trip
_CACHED_STATEMENTS: Final = 32

RowT = TypeVar("RowT")


def upsert_rows(connection: Connection, version_column: statements.VersionColumn, rows: Sequence[LocationRow]) -> None:
    """Insert rows, or update those with the same keys. A stored row with a newer version is left alone."""
    statement = statements.build_upsert_keeping_newer_row(version_column, dialect_family(connection.dialect))
    for chunk in split_into_write_chunks(rows):
        execute_for_rows(connection, statement, chunk)


class BulkContactRefresher:
    """A precompiled bulk update of refreshed contacts in `location`, for one SQL dialect."""

    def __init__(self, dialect: Dialect) -> None:
        kind = dialect_family(dialect)
        self._sql, names = compile_positional(statements.build_update_for_contact_refresh(kind), dialect)
        self._sql_parameter_getter = itemgetter(*map(SQL_PARAMETER_NAMES_FOR_REFRESH.index, names))
        self._expected_rowcount_per_update = 2 if kind == "mysql" else 1

    def refresh_rows(self, connection: Connection, rows: Sequence[RefreshUpdateParameters]) -> bool:
        """Update the `location` rows of re-registered contacts in bulk.

        Return False if a row did not have its expected version. The transaction must then not be
        committed.
        """
        updated_count = 0
        for chunk in split_into_write_chunks(rows):
            values = [self._sql_parameter_getter(row) for row in chunk]
            updated_count += connection.exec_driver_sql(self._sql, values).rowcount
        return updated_count == self._expected_rowcount_per_update * len(rows)


def execute_for_rows(connection: Connection, statement: ClauseElement, rows: Sequence[Mapping[str, Any]]) -> None:
    """Execute a statement for rows with the same two or more keys, whose values need no conversion for the driver.

    SQLAlchemy's own processing of each row takes longer than SQLite's insert. Pass the same `statement` every time.
    """
    sql, names = _compile_for_keys(statement, connection.dialect, tuple(rows[0]))
    connection.exec_driver_sql(sql, [*map(itemgetter(*names), rows)])


@lru_cache(_CACHED_STATEMENTS)
def _compile_for_keys(statement: ClauseElement, dialect: Dialect, keys: tuple[str, ...]) -> tuple[str, list[str]]:
    return compile_positional(statement, dialect, column_keys=[*keys], for_executemany=True)


def split_into_write_chunks(
    rows: Sequence[RowT], max_rows_per_chunk: int = WRITE_CHUNK_ROWS
) -> Iterator[Sequence[RowT]]:
    """Split rows into chunks of at most `max_rows_per_chunk` rows.

    The default is small enough that even a slow database writes a chunk within seconds.
    """
    for start in range(0, len(rows), max_rows_per_chunk):
        yield rows[start : start + max_rows_per_chunk]


def dialect_family(dialect: Dialect) -> str:
    """Return which SQL syntax an SQLAlchemy dialect uses: "sqlite", "postgresql" or "mysql"."""
    return dialect.name if dialect.name in statements.ON_CONFLICT_DIALECTS else "mysql"


def compile_positional(statement: ClauseElement, dialect: Dialect, **options: Any) -> tuple[str, list[str]]:
    """Compile a statement and return its SQL text and its parameter names in order."""
    compiled = statement.compile(dialect=dialect, **options)
    names = getattr(compiled, "positiontup", None)
    if not names:
        raise ValueError(f"{dialect.driver} does not support positional parameters")
    return str(compiled), list(names)
