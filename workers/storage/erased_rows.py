"""Removes what a database still has of an erased user after the deletion of the rows."""

from __future__ import annotations

from typing import Any, Final

import orjson
from sqlalchemy import Connection, inspect, select, update

from proxy.storage import schema
from proxy.storage.provisioned import ERASED_RECORD_KEY
from workers.provisioning.change_log import ERASURE_KIND, has_change_log
from workers.storage.database import Database
from workers.storage.row_writer import split_into_write_chunks

_CHECKPOINT_WAIT_MS: Final = 50  # writers wait meanwhile


def blank_erased_tombstones(connection: Connection) -> int:
    """Remove the keys from the replication tombstones that the erasures list, and return how many still had one."""
    states, entries = schema.provisioned_row_versions_table, schema.change_log_table.c
    if not (has_change_log(connection) and inspect(connection).has_table(states.name)):
        return 0
    lists = connection.scalars(select(entries.fields).where(entries.kind == ERASURE_KIND)).all()
    has_key = (states.c.told == 0) & (states.c.row_key != ERASED_RECORD_KEY)
    count = 0
    for chunk in split_into_write_chunks([record_id for each in lists for record_id in orjson.loads(each)]):
        if ids := connection.scalars(select(states.c.id).where(states.c.id.in_(chunk), has_key)).all():
            connection.execute(update(states).where(states.c.id.in_(ids), has_key).values(row_key=ERASED_RECORD_KEY))
            count += len(ids)
    return count


def empty_write_ahead_log(database: Database) -> None:
    """Discard SQLite's earlier copies of pages, unless a reader is using them. `secure_delete` clears the others."""
    if database.engine.dialect.name == "sqlite":
        with database.engine.connect() as connection:
            driver: Any = connection.connection.driver_connection  # a checkpoint cannot run in a transaction
            driver.execute(f"PRAGMA busy_timeout={_CHECKPOINT_WAIT_MS}")
            driver.execute("PRAGMA wal_checkpoint(TRUNCATE)")
