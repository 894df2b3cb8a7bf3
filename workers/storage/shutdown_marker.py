"""A marker that tells the next start that the database was complete at shutdown.

A clean shutdown first writes all in-memory changes to the database. It then stores the same random
number in the shared-memory tables and in the database.

If the numbers match at the next start, any missing row was deleted by another writer. This is the
only way to detect deletions by OpenSIPS, which leaves no tombstones. A database that was lost or
restored from a backup has a different number and is rewritten in full.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable
from typing import Final

from sqlalchemy import Connection, delete, insert, select
from sqlalchemy.exc import SQLAlchemyError

from proxy.shm.table import SharedHashTable
from proxy.shm.table_integrity import read_clean_shutdown_marker, write_clean_shutdown_marker
from proxy.storage import schema
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlStatementRejected

NEVER_EXPIRES: Final = 0xFFFF_FFFF  # tombstones expire, but the marker does not
_MS_TO_RECORD_VERSION_FACTOR: Final = 1 << 16

_shutdown_marker_table: Final = schema.removed_contacts_table


def write_shutdown_marker(databases: Iterable[Database], node: int, tables: Iterable[SharedHashTable]) -> None:
    """Mark a clean shutdown with a random number.

    The same number is stored in each database and in each persistent shared-memory table. Call this
    after all changes have been written. If the numbers match at the next start, the database had
    received every change before the shutdown.
    """
    marker = secrets.randbits(62) | 1
    try:
        for database in databases:
            with database.engine.begin() as connection:
                write_marker_row(connection, node, marker)
    except SQLAlchemyError:
        return  # without a marker, the next start rewrites missing rows
    for table in tables:
        write_clean_shutdown_marker(table, marker, int(time.time()) + 1)


def consume_shutdown_marker(database: Database, node: int, table: SharedHashTable) -> int:
    """Find out whether a database still has everything that this node wrote before it shut down.

    A clean shutdown stores the same random number (the marker) in the database and in the in-memory
    `table`. If the two match, return the shutdown time as a record version: the database has every
    change with a lower version. Return 0 if the marker is missing or does not match.

    The marker is then cleared in `table`, so it is valid for one start only.
    """
    marker, shutdown_at = read_clean_shutdown_marker(table)
    write_clean_shutdown_marker(table, 0, 0)
    is_same = marker != 0 and read_marker_row(database, node) == marker
    return shutdown_at * 1_000 * _MS_TO_RECORD_VERSION_FACTOR if is_same else 0


def write_marker_row(connection: Connection, row_id: int, value: int) -> None:
    """Store a number in the database; 0 removes it."""
    _shutdown_marker_table.create(connection, checkfirst=True)
    connection.execute(delete(_shutdown_marker_table).where(_shutdown_marker_table.c.id == row_id))
    if value:
        row = {"id": row_id, "aor": b"", "record": value.to_bytes(8, "big"), "version": 0, "noted_at": NEVER_EXPIRES}
        connection.execute(insert(_shutdown_marker_table).values(**row))


def read_marker_row(database: Database, row_id: int) -> int:
    """Return the number that `write_marker_row` has stored; 0 if it is absent or cannot be read."""
    try:
        rows = database.fetch_rows(select(_shutdown_marker_table.c.record).where(_shutdown_marker_table.c.id == row_id))
    except (SqlStatementRejected, DatabaseUnavailable):
        return 0
    return int.from_bytes(bytes(rows[0].record), "big") if rows else 0
