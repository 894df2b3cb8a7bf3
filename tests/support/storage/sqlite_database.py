"""SQLite databases, bindings and connection faults for tests of the storage process."""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from sqlalchemy.exc import DBAPIError

from proxy.registrar.binding import Binding
from workers.storage.mirror import SqlMirror
from workers.storage.setup import create_tables

CONNECTION_LOST, DEADLOCK, QUERY_INTERRUPTED, READ_ONLY_TRANSACTION = 2006, 1213, 1317, 1792


def lose_connection(_: Any) -> None:
    raise DBAPIError("COMMIT", {}, Exception(CONNECTION_LOST, "words"))


NOW = int(time.time())


def phone(contact: bytes, flow: int = 0) -> Binding:
    binding = Binding(contact, b"call", 1)
    binding.expires_at, binding.modified_at, binding.origin_node = NOW + 86_400, NOW, 7
    if flow:
        binding.instance, binding.reg_id = b"<urn:uuid:1>", flow
    return binding


def execute(mirror: SqlMirror, statement: str) -> list[Any]:
    """Run `statement` as another database client and return the first result column."""
    with closing(sqlite3.connect(str(mirror.database.url.database))) as connection, connection:
        return [row[0] for row in connection.execute(statement)]


def rescan(mirror: SqlMirror) -> None:
    mirror.start_rescan()
    while mirror.continue_rescan():
        pass
    mirror.flush()


@cache
def empty_database() -> bytes:
    """Return the contents of an SQLite file with empty tables."""
    with TemporaryDirectory() as directory:
        create_tables(f"sqlite:///{directory}/empty.db")
        return Path(directory, "empty.db").read_bytes()
