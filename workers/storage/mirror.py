"""Base class for mirroring a shared-memory table to a table in an SQL database."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator
from operator import itemgetter
from typing import Any, Final

from sqlalchemy import Connection

from proxy.limits import counters as counter_ids
from proxy.registrar.binding import Binding
from proxy.registrar.row_differences import (
    CachedRowVersionsOfAor,
    RowChanges,
    make_cached_row_versions,
    merge_cached_row_versions,
)
from proxy.registrar.row_refreshes import RefreshUpdateParameters
from proxy.registrar.rows import LocationRow, name_columns
from proxy.shm.table import SharedHashTable
from proxy.storage.statements import VersionColumn, delete_row_unless_newer, select_page
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlSchemaMismatch, SqlStatementRejected
from workers.storage.mirrored_table import MirroredTable
from workers.storage.row_writer import DELETE_CHUNK_ROWS, dialect_family, split_into_write_chunks, upsert_rows
from workers.storage.shutdown_marker import consume_shutdown_marker
from workers.system.clocks import wall_ms

_RECORD_VERSION_COUNTER_BITS: Final = 16
RECORDS_PER_TRANSACTION: Final = 5_000
ROWS_PER_RESCAN_STEP: Final = 500  # rows read per rescan step
MEMORY_RECORDS_PER_RESCAN_STEP: Final = 2_000  # records checked per rescan step


class RowChangedExternally(Exception):
    """Another writer changed a row, so the transaction was rolled back."""


class WriteBatch:
    """The SQL row changes that are written together in one transaction.

    `expected_rows_by_record_key` holds the rows that each in-memory record will have in the
    database after the commit.
    """

    def __init__(self) -> None:
        self.rows_to_upsert: list[LocationRow] = []
        self.refresh_only_updates: list[RefreshUpdateParameters] = []
        self.rows_to_delete: list[dict[str, Any]] = []
        self.tombstones: list[tuple[bytes, Binding]] = []  # tombstones to publish for other nodes
        # None: the record has no rows left
        self.expected_rows_by_record_key: dict[bytes, CachedRowVersionsOfAor | None] = {}

    def split_by_row(self, replacement_rows: dict[int, LocationRow]) -> Iterator[WriteBatch]:
        """Split a rejected write batch into small batches, so one bad row cannot block the rest.

        The first batch holds the tombstones (markers of removed contacts) and the deletions of rows
        that are not replaced. Each further batch holds one new row and the deletions of the rows
        that it replaces.

        Updates that only refresh a registration are left out, because after a failed transaction a
        record is written as whole rows.

        Args:
            replacement_rows: The new row that replaces each deleted row, by the deleted row's
                ID.
        """
        rest = WriteBatch()
        rest.tombstones = self.tombstones
        rest.rows_to_delete = [item for item in self.rows_to_delete if item["identity"] not in replacement_rows]
        if rest.rows_to_delete or rest.tombstones:
            yield rest
        for row in self.rows_to_upsert:
            batch = WriteBatch()
            batch.rows_to_upsert = [row]
            batch.rows_to_delete = [
                item for item in self.rows_to_delete if replacement_rows.get(item["identity"]) is row
            ]
            yield batch


def _rescan_database(mirror: SqlMirror, start_version: int) -> Iterator[bool]:
    """Reread a database table in steps to find how it differs from the in-memory table.

    The two can differ because other servers have written to the database, or because it is a
    lagging replica or a restored backup. Rows from other writers are loaded. Records whose rows are
    missing are queued to be written again.

    `start_version` is the record version at the start of the scan. The scan may miss newer rows
    because they are written while it runs, so they do not count as missing.

    Each step reads only a few rows. Writes are made only between steps, and REGISTER responses may
    be waiting for them.
    """
    seen = array("Q")
    for rows in mirror.read_row_pages(ROWS_PER_RESCAN_STEP):
        seen.extend(int(row[mirror.id_column]) for row in rows)
        mirror.load_rows(rows)
        yield True
    mirror.on_all_rows_read()
    mirror.poll_remote_changes()  # rows that other nodes removed do not count as missing
    keys = list(mirror.db_state_by_key)
    for start in range(0, len(keys), MEMORY_RECORDS_PER_RESCAN_STEP):
        for key in keys[start : start + MEMORY_RECORDS_PER_RESCAN_STEP]:
            known_rows = mirror.db_state_by_key.get(key)
            if known_rows is None:
                continue
            present_rows = [
                (identity, version)
                for identity, version in known_rows.versions_by_row_id.items()
                if version >= start_version or _sorted_contains(seen, identity)
            ]
            if 2 * len(present_rows) < len(known_rows.row_ids_and_versions):
                mirror.db_state_by_key[key] = make_cached_row_versions(
                    present_rows, 0, known_rows.newest_tombstone_version
                )
                mirror.queue_changed_keys([key])
        yield True


def _sorted_contains(numbers: array[int], number: int) -> bool:
    """Return True if a sorted array contains a number."""
    index = bisect_left(numbers, number)
    return index < len(numbers) and numbers[index] == number


class SqlMirror(MirroredTable[CachedRowVersionsOfAor]):
    """Base class that keeps one SQL table in sync with an in-memory table of this node.

    Subclasses compute the row changes for a record and load rows into memory.
    """

    version_column: VersionColumn
    rows_per_page: int

    def __init__(
        self, process_context: ChildProcessContext, database: Database, table_id: int, table: SharedHashTable
    ) -> None:
        super().__init__(process_context, database, table_id, table)
        self.database = database
        self.table_name = self.version_column.table.name
        # lower versions were in the database at the last shutdown; 0 if unknown
        self.record_version_at_last_shutdown = 0
        (key,) = self.version_column.table.primary_key.columns
        self.id_column = key.name
        self._is_version_column_binary = isinstance(self.version_column.marker_prefix, bytes)
        self._delete_statement = delete_row_unless_newer(self.version_column, dialect_family(database.engine.dialect))

    # -- Implemented by subclasses ---------------------------------------------------------------

    def compute_row_changes(self, key: bytes, record_data: bytes | None) -> RowChanges | None:
        """Return the SQL row changes that bring the database up to date with an in-memory record.

        Return None if nothing has to be written.
        """
        raise NotImplementedError

    def escape_row_to_ascii(self, row: LocationRow) -> LocationRow:
        """Return a copy of the row with its text escaped to ASCII.

        This is used after the database has rejected the original row.
        """
        raise NotImplementedError

    def load_rows(self, rows: list[LocationRow]) -> int:
        """Load database rows into the in-memory table and return the number of changed records.

        Subclasses implement this. They must note the loaded rows in `db_state_by_key`, which tracks
        what the database contains. Rows that cannot be loaded stay in the database unchanged.
        """
        raise NotImplementedError

    def find_replacements_of_deleted_rows(self, batch: WriteBatch) -> dict[int, LocationRow]:
        """Return, for each row that a write batch deletes, the new row that replaces it, keyed by
        the deleted row's ID.
        """
        return {item["identity"]: row for item in batch.rows_to_delete for row in batch.rows_to_upsert}

    def on_bad_schema(self, error: SqlSchemaMismatch) -> DatabaseUnavailable:
        """Handle an error that shows a missing SQL table or column: take the database out of use,
        and return the `DatabaseUnavailable` exception that the caller must raise.
        """
        self.database.mark_unusable(str(error))
        return DatabaseUnavailable(str(error))

    def start_rescan(self) -> None:
        """Start rereading the database table in small steps, so that pending writes are not delayed."""
        self.database_rescan_iterator = _rescan_database(self, wall_ms() << _RECORD_VERSION_COUNTER_BITS)

    # -- Writing to the database -----------------------------------------------------------------

    def flush(self) -> None:
        """Write all pending changes, one transaction per batch.

        Raise `DatabaseUnavailable` if the database is down.
        """
        while self.keys_to_write:
            for keys in split_into_write_chunks(self.keys_in_write_order(), RECORDS_PER_TRANSACTION):
                self._write_records([*keys])
                for key in keys:
                    self.keys_to_write.pop(key, None)
                self.process_context.heartbeat()
        self.keys_to_write.clear()  # frees its memory
        if not self.is_loading:
            self.record_version_at_last_shutdown = 0

    def keys_in_write_order(self) -> list[bytes]:
        """Return the keys of the records that wait to be written."""
        return list(self.keys_to_write)

    def _write_records(self, keys: list[bytes]) -> None:
        """Write these records to the database in one transaction. If the database rejects it, split
        the records in half and retry, to isolate the bad one.
        """
        batch = self.build_write_batch(keys)
        if not batch.expected_rows_by_record_key:
            return
        try:
            self._commit(batch)
        except SqlStatementRejected:
            middle = len(keys) // 2
            if middle:
                self._write_records(keys[:middle])
                self._write_records(keys[middle:])
            else:
                self._retry_write_escaped_to_ascii(keys[0])

    def _retry_write_escaped_to_ascii(self, key: bytes) -> None:
        """Retry the write of a record that the database has rejected.

        This time the text is escaped to ASCII and each row is written separately. A row that is
        rejected again is retried when the record next changes.
        """
        batch = self.build_write_batch([key])
        batch.rows_to_upsert = [self.escape_row_to_ascii(row) for row in batch.rows_to_upsert]
        is_complete = True
        for row_batch in batch.split_by_row(self.find_replacements_of_deleted_rows(batch)):
            try:
                self._commit(row_batch)
            except SqlStatementRejected as error:
                is_complete = False
                self.on_write_rejected(key, row_batch, error)
        if is_complete:
            self._remember_written_rows(batch)

    def on_write_rejected(self, key: bytes, batch: WriteBatch, error: SqlStatementRejected) -> None:
        """Log and count a write that the database has rejected. `key` identifies the in-memory
        record, and `batch` holds the rejected row changes.
        """
        self.report_bad_record("row refused", key, error)

    def build_write_batch(self, keys: list[bytes]) -> WriteBatch:
        """Build the write batch that brings the database in line with these records."""
        batch = WriteBatch()
        for key in keys:
            self.add_row_changes_to_batch(batch, key, self.table.read_with_cas_token(key)[0])
        return batch

    def add_row_changes_to_batch(self, batch: WriteBatch, key: bytes, record_data: bytes | None) -> None:
        """Add to `batch` the SQL upserts and deletes that bring the database up to date with one in-memory record."""
        row_changes = self.compute_row_changes(key, record_data)
        if row_changes is not None:
            batch.rows_to_upsert += row_changes.rows_to_write
            for tombstone in row_changes.unwritten_tombstones:
                batch.tombstones.append((key, tombstone))
            batch.expected_rows_by_record_key[key] = row_changes.database_rows_after_write
            for identity, version in row_changes.rows_to_delete.items():
                batch.rows_to_delete.append({"identity": identity, "known": self._record_version_as_hex(version)})

    def _commit(self, batch: WriteBatch) -> None:
        """Commit a write batch, with rows in key order so that two nodes cannot deadlock."""
        batch.rows_to_upsert.sort(key=itemgetter(self.id_column))
        batch.refresh_only_updates.sort()
        batch.rows_to_delete.sort(key=itemgetter("identity"))
        try:
            self.database.run_in_transaction(lambda connection: self.execute_batch(connection, batch))
        except BaseException as error:
            if not isinstance(error, RowChangedExternally):
                self.counters.add(counter_ids.STORAGE_FAILURES)
            for key, known_rows in batch.expected_rows_by_record_key.items():
                self.db_state_by_key[key] = merge_cached_row_versions(self.db_state_by_key.get(key), known_rows)
            if isinstance(error, SqlSchemaMismatch):
                raise self.on_bad_schema(error) from None
            raise
        self._remember_written_rows(batch)
        self.counters.add(counter_ids.STORAGE_TRANSACTIONS)
        self.counters.add(counter_ids.STORAGE_ROWS_WRITTEN, len(batch.rows_to_upsert) + len(batch.refresh_only_updates))
        self.counters.add(counter_ids.STORAGE_ROWS_DELETED, len(batch.rows_to_delete))

    def _remember_written_rows(self, batch: WriteBatch) -> None:
        """Remember which rows each record has in the database after a batch is written."""
        for key, known_rows in batch.expected_rows_by_record_key.items():
            if known_rows is None:
                self.db_state_by_key.pop(key, None)
            else:
                self.db_state_by_key[key] = known_rows

    def execute_batch(self, connection: Connection, batch: WriteBatch) -> None:
        """Execute a write batch's deletes and upserts inside a transaction."""
        for chunk in split_into_write_chunks(batch.rows_to_delete, DELETE_CHUNK_ROWS):
            connection.execute(self._delete_statement, chunk)
        if batch.rows_to_upsert:
            upsert_rows(connection, self.version_column, batch.rows_to_upsert)

    def _record_version_as_hex(self, version: int) -> str | bytes:
        digits = f"{version:016x}"
        return digits.encode() if self._is_version_column_binary else digits

    # -- Reading from the database ---------------------------------------------------------------

    def reconcile_with_database(self) -> int:
        """Synchronize the in-memory table with the database; see `MirroredTable.reconcile_with_database`."""
        self.discard_cached_database_state()
        self.record_version_at_last_shutdown = 0
        changed = self.start_load(self._load_in_steps())
        if self.is_loading:
            self.poll_remote_changes()  # before any write, because another node may have removed that contact
        self.record_version_at_last_shutdown = consume_shutdown_marker(
            self.database, self.process_context.config.node.id, self.table
        )
        self.is_in_sync = True
        return changed

    def _load_in_steps(self) -> Iterator[int]:
        for rows in self.read_row_pages(self.rows_per_page):
            self.count_loaded_records(self.load_rows(rows))
            self.process_context.heartbeat()
            yield len(rows)
        self.on_all_rows_read()
        self.poll_remote_changes()
        yield from self.queue_all_records_in_steps()

    def on_all_rows_read(self) -> None:
        """Hook that is called after all rows of the table have been read."""

    def read_row_pages(self, limit: int) -> Iterator[list[LocationRow]]:
        """Yield all rows in primary key order, in pages of `limit` rows."""
        statement = select_page(self.version_column.table, limit)
        last_id = -1
        names = [str(column.name) for column in statement.selected_columns]
        while True:
            page = self._fetch_rows_after(statement, last_id)
            rows = name_columns(names, page)
            yield rows
            if len(rows) < limit:
                return
            last_id = rows[-1][self.id_column]

    def _fetch_rows_after(self, statement: Any, after_id: int) -> Any:
        try:
            return self.database.fetch_driver_rows(statement, after=after_id).rows
        except SqlStatementRejected as error:  # this query can only fail on a wrong schema
            raise self.on_bad_schema(SqlSchemaMismatch(str(error))) from None


def unix_time_to_record_version(seconds: int) -> int:
    """Return the record version (a timestamp) that a change made at this Unix time would have."""
    return seconds * 1_000 << _RECORD_VERSION_COUNTER_BITS


def default_sip_domain(process_context: ChildProcessContext) -> bytes:
    """Return the SIP domain to assume for database rows that have none: the first local domain, or
    else the first listener's address.
    """
    config = process_context.config
    host = config.listen.udp[0].host
    return next(iter(config.node.domains), f"[{host}]" if ":" in host else host).encode()


def default_domain_for_location_rows(process_context: ChildProcessContext) -> bytes:
    """Return the default SIP domain if `location` rows are stored without it (`[storage]
    use_domain` is off), otherwise b"".
    """
    return b"" if process_context.config.storage.use_domain else default_sip_domain(process_context)
