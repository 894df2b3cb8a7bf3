"""What a server leaves in a database when it stops, to see at its next start who has been there.

All that is in its tables is in the database then. If the same number is found in both later on,
what the database lacks has been removed by others: by OpenSIPS, which leaves no notes. A database
that was lost, or is a copy of yesterday, bears another number, and is told everything anew.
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

FOR_EVER: Final = 0xFFFF_FFFF  # notes of removals run out, this one does not
VERSION_MS: Final = 1 << 16

_notes: Final = schema.removed


def say_farewell(databases: Iterable[Database], node: int, tables: Iterable[Table]) -> None:
    """Everything has been written, and nobody changes the tables any more."""
    number = secrets.randbits(62) | 1
    note = {"id": node, "aor": b"", "record": number.to_bytes(8, "big")}
    try:
        for database in databases:
            with database.engine.begin() as connection:
                _notes.create(connection, checkfirst=True)
                connection.execute(delete(_notes).where(_notes.c.id == node))
                connection.execute(insert(_notes).values(**note, version=0, noted_at=FOR_EVER))
    except SQLAlchemyError:
        return  # the next start writes what it misses
    for table in tables:
        leave(table, number, int(time.time()) + 1)


def left_since(database: Database, node: int, table: Table) -> int:
    """The version below which all of a table was in this database when the server stopped.

    0 when nobody knows. A farewell is good for one start.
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
