"""Shares the removal of contacts through the table `sipherd_removed`."""

from __future__ import annotations

import time
from operator import itemgetter
from typing import Any, Final

from sqlalchemy import Connection, inspect, select
from sqlalchemy.exc import SQLAlchemyError

from proxy.registrar.binding import Binding, encode_bindings
from proxy.registrar.contact_id import tombstone_row_id
from proxy.registrar.tombstones import binding_key
from proxy.storage import schema, statements
from workers.runtime.child import ChildProcessContext
from workers.storage.database import Database, SqlStatementRejected
from workers.storage.database_clock import DatabaseClock
from workers.storage.database_errors import DatabaseErrorKind, classify_database_error, database_error_text
from workers.storage.row_writer import dialect_family

# a tombstone is timestamped before its commit makes it visible
_MAX_TOMBSTONE_COMMIT_DELAY_S: Final = 30
_TOMBSTONE_PURGE_INTERVAL_S: Final = 60
TOMBSTONE_TABLE_RETRY_S: Final = 60.0

Tombstone = tuple[bytes, Binding]  # AoR and removed binding


class ContactTombstoneTable:
    """The database table in which nodes record removed contacts (tombstones) for each other.

    A node that was disconnected or stopped may still have a contact in memory that another node has
    since removed. Its copy may even include an update that no other node has seen. The tombstone
    tells that node that the contact is gone.

    A tombstone is kept for as long as the removed contact could have stayed registered. If this
    table cannot be created, registrations are still stored, but without tombstones.
    """

    def __init__(self, process_context: ChildProcessContext, database: Database, clock: DatabaseClock) -> None:
        self.process_context, self.database, self.clock = process_context, database, clock
        self.is_table_accessible = False
        kind = dialect_family(database.engine.dialect)
        self._upsert_statement = statements.upsert_tombstone(kind)
        self._last_read_db_time = 0  # in database time
        self._next_purge_at = 0
        self._retry_at = 0.0
        self._unusable_reason = ""  # why the table is unusable
        self._seen_tombstones: set[tuple[int, int]] = set()

    def create_table_if_missing(self) -> None:
        """Find or create the tombstone table. On failure, mirroring continues without it."""
        self.rewind()
        try:
            with self.database.engine.begin() as connection:
                _ensure_tombstone_table(connection)
        except SQLAlchemyError as error:
            self._mark_table_unusable(database_error_text(error))
        else:
            self.is_table_accessible = True
            self._unusable_reason = ""

    def rewind(self) -> None:
        """Make the next read return all tombstones again."""
        self._last_read_db_time = 0
        self._seen_tombstones.clear()

    def _mark_table_unusable(self, reason: str) -> None:
        self.is_table_accessible = False
        self._retry_at = time.monotonic() + TOMBSTONE_TABLE_RETRY_S
        if reason != self._unusable_reason:
            self._unusable_reason = reason
            self.process_context.log.warning(
                "cannot share deleted registrations", reason=reason, remedy="sipherd db upgrade"
            )

    def write(self, connection: Connection, removed_contacts: list[Tombstone]) -> None:
        """Record removed contacts in the tombstone table, within the transaction that deletes their `location` rows."""
        if removed_contacts and self.is_table_accessible:
            try:
                self._write(connection, removed_contacts)
            except SQLAlchemyError as error:
                if classify_database_error(error) is not DatabaseErrorKind.SCHEMA:
                    raise
                self._mark_table_unusable(database_error_text(error))

    def _write(self, connection: Connection, removed_contacts: list[Tombstone]) -> None:
        now = self.clock.fetch_server_time(connection)
        rows: list[dict[str, Any]] = [
            {
                "id": tombstone_row_id(aor, binding_key(tombstone)),
                "aor": aor,
                "record": encode_bindings([tombstone]),
                "version": tombstone.replication_version,
                "noted_at": now,
            }
            for aor, tombstone in removed_contacts
        ]
        connection.execute(self._upsert_statement, sorted(rows, key=itemgetter("id")))

    def read_new_tombstones(self) -> list[tuple[bytes, bytes]]:
        """Return the tombstones written to the database since the previous read.

        Each is an (AoR, location record) pair that marks a removed contact.
        """
        if not self.is_table_accessible and time.monotonic() >= self._retry_at:
            self.create_table_if_missing()
        if not self.is_table_accessible:
            return []
        try:
            now, rows = self.database.run_in_transaction(self._read)
        except SqlStatementRejected as error:
            self._mark_table_unusable(str(error))
            return []
        new_rows = [row for row in rows if (row.id, row.version) not in self._seen_tombstones]
        self._seen_tombstones = {(row.id, row.version) for row in rows}
        self._last_read_db_time = now
        return [(bytes(row.aor), bytes(row.record)) for row in new_rows]

    def _read(self, connection: Connection) -> tuple[int, Any]:
        now = self.clock.fetch_server_time(connection)
        if now >= self._next_purge_at and not self.database.is_read_only:
            purge_before = now - self.process_context.config.max_registration_seconds
            connection.execute(statements.delete_old_tombstones(), {"before": purge_before})
            self._next_purge_at = now + _TOMBSTONE_PURGE_INTERVAL_S
        since = max(self._last_read_db_time - _MAX_TOMBSTONE_COMMIT_DELAY_S, 0)
        return now, connection.execute(statements.select_tombstones(), {"since": since}).all()


def _ensure_tombstone_table(connection: Connection) -> None:
    if not inspect(connection).has_table(schema.removed_contacts_table.name):
        schema.removed_contacts_table.create(connection)
    connection.execute(select(schema.removed_contacts_table.c.id).limit(1)).all()
