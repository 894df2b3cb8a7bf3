"""A clean-shutdown marker that tells the next start whether a database was complete.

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

from proxy.shm.continuity import farewell_of, leave
from proxy.shm.table import Table
from proxy.storage import schema
from workers.storage.circuit_breaker import Unavailable
from workers.storage.database import BadStatement, Database

FOR_EVER: Final = 0xFFFF_FFFF  # tombstones expire, but the marker does not
VERSION_MS: Final = 1 << 16

_notes: Final = schema.removed


def say_farewell(databases: Iterable[Database], node: int, tables: Iterable[Table]) -> None:
    """Store a shutdown marker in the databases and tables, once all changes are written."""
    number = secrets.randbits(62) | 1
    note = {"id": node, "aor": b"", "record": number.to_bytes(8, "big")}
    try:
        for database in databases:
            with database.engine.begin() as connection:
                _notes.create(connection, checkfirst=True)
                connection.execute(delete(_notes).where(_notes.c.id == node))
                connection.execute(insert(_notes).values(**note, version=0, noted_at=FOR_EVER))
    except SQLAlchemyError:
        return  # without a marker, the next start rewrites missing rows
    for table in tables:
        leave(table, number, int(time.time()) + 1)


def left_since(database: Database, node: int, table: Table) -> int:
    """Return the version below which a table was fully in this database at shutdown.

    Return 0 if that is unknown. The marker is cleared, so it is valid for one start only.
    """
    number, left_at = farewell_of(table)
    leave(table, 0, 0)
    if not number:
        return 0
    try:
        found = database.fetch(select(_notes.c.record).where(_notes.c.id == node))
    except (BadStatement, Unavailable):
        return 0
    is_same = [bytes(row.record) for row in found] == [number.to_bytes(8, "big")]
    return left_at * 1_000 * VERSION_MS if is_same else 0
