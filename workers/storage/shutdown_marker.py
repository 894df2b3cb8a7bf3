"""A marker written at a clean shutdown. It tells the next start that a database had received all
in-memory changes.

At shutdown, everything in the tables has been written, and the same random number is stored in the
tables and in the database. If the two match at the next start, any missing row was deleted by
another writer, such as OpenSIPS, which leaves no tombstones. A database that was lost or restored
from a backup has a different number and is rewritten in full.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable
from typing import Final

from sqlalchemy import delete, insert, select
from sqlalchemy.exc import SQLAlchemyError

from proxy.shm.continuity import last_shutdown, record_clean_shutdown
from proxy.shm.table import SharedHashTable
from proxy.storage import schema
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlStatementRejected

NEVER_EXPIRES: Final = 0xFFFF_FFFF  # tombstones expire, but the marker does not
RECORD_VERSIONS_PER_MS: Final = 1 << 16

_shutdown_marker_table: Final = schema.removed_contacts


def write_shutdown_marker(
    databases: Iterable[Database], node: int, tables: Iterable[SharedHashTable]
) -> None:
    """Mark a clean shutdown by storing the same random number in each database and in each
    persistent shared-memory table.

    Call this after all changes have been written. If the numbers match at the next start, the
    database is known to have been complete.
    """
    number = secrets.randbits(62) | 1
    note = {"id": node, "aor": b"", "record": number.to_bytes(8, "big")}
    try:
        for database in databases:
            with database.engine.begin() as connection:
                _shutdown_marker_table.create(connection, checkfirst=True)
                connection.execute(
                    delete(_shutdown_marker_table).where(_shutdown_marker_table.c.id == node)
                )
                connection.execute(
                    insert(_shutdown_marker_table).values(**note, version=0, noted_at=NEVER_EXPIRES)
                )
    except SQLAlchemyError:
        return  # without a marker, the next start rewrites missing rows
    for table in tables:
        record_clean_shutdown(table, number, int(time.time()) + 1)


def consume_shutdown_marker(database: Database, node: int, table: SharedHashTable) -> int:
    """Read and clear the marker that the last clean shutdown left in a database.

    Return the record version below which all changes to `table` were in this database at shutdown,
    or 0 if that is unknown. Clearing makes the marker valid for one start only.
    """
    number, left_at = last_shutdown(table)
    record_clean_shutdown(table, 0, 0)
    if not number:
        return 0
    try:
        found = database.fetch_rows(
            select(_shutdown_marker_table.c.record).where(_shutdown_marker_table.c.id == node)
        )
    except (SqlStatementRejected, DatabaseUnavailable):
        return 0
    is_same = [bytes(row.record) for row in found] == [number.to_bytes(8, "big")]
    return left_at * 1_000 * RECORD_VERSIONS_PER_MS if is_same else 0
