"""Mirrors the registrations to the `location` table of one database."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, inspect, text
from sqlalchemy.exc import NoSuchTableError

from proxy.errors import CorruptRecord, ShmError
from proxy.registrar.binding import Binding, decode_bindings
from proxy.registrar.commit import commit_bindings, commit_location_record
from proxy.registrar.contact_id import contact_id
from proxy.registrar.layout import TOMBSTONE_FLAG
from proxy.registrar.replica_merge import BindingsCodec
from proxy.registrar.row_differences import (
    COMMIT_OUTCOME_UNKNOWN_SENTINEL,
    NO_KNOWN_ROWS,
    RowChanges,
    compute_row_changes,
    tombstone_removes_binding,
)
from proxy.registrar.row_loading import LocationRowLoader
from proxy.registrar.row_refreshes import hash_static_binding_fields, plan_location_writes
from proxy.registrar.rows import (
    COLUMN_WIDTHS,
    KV_STORE_PREFIX,
    LocationRow,
    LocationRowReader,
    ascii_only_row,
    compute_contact_ids_for_bindings,
    parse_binding_version,
    split_aor,
    truncate_to_column_width,
)
from proxy.registrar.tombstones import is_wildcard_tombstone
from proxy.shm.layout import FILE_SPECIFIC_HEADER_OFFSET
from proxy.shm.table_ids import LOCATION_TABLE_ID
from proxy.storage import schema, statements
from proxy.storage.rejected_writes import hash_aor_and_version
from workers.runtime.child import ChildProcessContext
from workers.storage.contact_tombstones import ContactTombstoneTable, Tombstone
from workers.storage.database import Database, SqlSchemaMismatch, SqlStatementRejected
from workers.storage.database_clock import DatabaseClock
from workers.storage.kamailio_rows import convert_kamailio_location_row
from workers.storage.kamailio_schema import has_kamailio_location_table
from workers.storage.mirror import (
    RECORDS_PER_TRANSACTION,
    RowChangedExternally,
    SqlMirror,
    WriteBatch,
    default_domain_for_location_rows,
    default_sip_domain,
    unix_time_to_record_version,
)
from workers.storage.row_writer import DELETE_CHUNK_ROWS, BulkContactRefresher, split_into_write_chunks

BINDINGS_CODEC: Final = BindingsCodec()
_MAX_TOMBSTONE_FUTURE_TIMESTAMP_S: Final = 60  # tombstones further in the future are ignored
# how long whole rows are written after another writer was detected
_FULL_ROW_WRITES_AFTER_CONFLICT_S: Final = 15.0
_MAX_FUTURE_TIMESTAMP_S: Final = 86_400  # a row further in the future comes from a wrong clock
# in the header of the location table: the latest `last_modified` among the imported rows
_KAMAILIO_IMPORTED_UNTIL_OFFSET: Final = FILE_SPECIFIC_HEADER_OFFSET + 1_536
_SELECT_KAMAILIO_LOCATION_BATCH: Final = text(
    f"SELECT * FROM location WHERE id > :after ORDER BY id LIMIT {statements.ROWS_PER_PAGE}"
)


class LocationSqlMirror(SqlMirror):
    """Keeps the `location` table of one SQL database in sync with the in-memory registrations."""

    version_column = statements.LOCATION_VERSION_COLUMN
    rows_per_page = 1_000  # queries of workers wait for at most one page

    def __init__(self, process_context: ChildProcessContext, database: Database) -> None:
        super().__init__(process_context, database, LOCATION_TABLE_ID, process_context.tables.location)
        self.matches_contacts_by_call_id = process_context.config.registrar.match_call_id
        self.node_id = process_context.config.node.id
        self.clock = DatabaseClock(database.engine.dialect)
        self._loader = LocationRowLoader(
            self.table,
            self.node_id,
            unix_time_to_record_version(int(process_context.tables.process_table.read_row(0).started_at)),
            self.matches_contacts_by_call_id,
            partial(self.report_bad_record, "row not loaded"),
        )
        self._apply_domain_settings()
        replicated = process_context.config.is_data_kind_replicated("location")
        # With replication, a loaded row must not get a version that beats a peer's later change.
        self.max_future_timestamp_s = 0 if replicated else _MAX_FUTURE_TIMESTAMP_S
        self.full_row_writes_end_at = 0.0  # until then, whole rows are written instead of refreshes
        self._contact_refresh_writer = BulkContactRefresher(database.engine.dialect)
        self.tombstone_table = ContactTombstoneTable(process_context, database, self.clock)
        self.has_username_index = False  # whether `username` has an index
        self.is_kamailio_table = False  # such a table is read once and never written
        self._has_unread_rows = False

    @property
    def can_load_on_demand(self) -> bool:
        """True if the rows of a user can be found without reading the whole table."""
        return self.has_username_index

    def _apply_domain_settings(self) -> None:
        """Apply `[storage] use_domain`: if it is off, `location` rows are stored without a domain
        and read as belonging to the default domain.
        """
        self.omitted_domain = default_domain_for_location_rows(self.process_context)
        self.reader = self._loader.reader = LocationRowReader(
            default_sip_domain(self.process_context), self.clock.to_unix_time, not self.omitted_domain
        )

    def on_reload(self) -> None:
        """Apply a reloaded configuration to the way in which `location` rows are stored.

        With `[storage] use_domain` off, rows omit the default domain. If the reload changes that
        setting or the default domain, the affected rows are written again.
        """
        old_domain = self.omitted_domain
        self._apply_domain_settings()
        if self.omitted_domain != old_domain:
            affected_keys = [
                key for key in self.db_state_by_key if split_aor(key)[1] in (old_domain, self.omitted_domain)
            ]
            for key in affected_keys:
                self.db_state_by_key[key] = self.db_state_by_key[key]._replace(
                    static_fields_digest=COMMIT_OUTCOME_UNKNOWN_SENTINEL
                )
            self.queue_changed_keys(affected_keys)

    def compute_row_changes(self, key: bytes, record_data: bytes | None) -> RowChanges | None:
        """Return the SQL row changes that bring the database up to date with an AoR's record.

        Each binding that is not a tombstone has one row. Return None if nothing has to be written.
        """
        try:
            stored = [] if record_data is None else decode_bindings(record_data)
            if self.record_version_at_last_shutdown and stored:
                stored = self._drop_deleted_contacts(key, stored)
        except CorruptRecord:
            return None
        known_rows, as_time = self.db_state_by_key.get(key), self.clock.to_datetime_string
        digest = hash_static_binding_fields(record_data or b"")
        row_changes = compute_row_changes(
            key, known_rows, stored, as_time, self.matches_contacts_by_call_id, self.omitted_domain, digest
        )
        if row_changes is None:
            return None
        self._loader.opensips_columns.restore_rows(key, row_changes.rows_to_write)
        if not (row_changes.database_rows_after_write or NO_KNOWN_ROWS).row_ids_and_versions:
            self._loader.opensips_columns.discard_aor(key)
        return row_changes

    def _drop_deleted_contacts(self, key: bytes, stored_bindings: list[Binding]) -> list[Binding]:
        """Remove from memory the contacts whose rows were deleted while this node was stopped.

        After a clean shutdown, a missing row means that another server has deleted the contact.
        Return the remaining bindings.
        """
        rows = self.db_state_by_key.get(key, NO_KNOWN_ROWS).versions_by_row_id
        name = split_aor(key)[0] if self.omitted_domain else key
        while True:
            bindings = [
                binding
                for identity, binding in zip(
                    compute_contact_ids_for_bindings(name, stored_bindings, self.matches_contacts_by_call_id),
                    stored_bindings,
                    strict=True,
                )
                if binding.replication_version >= self.record_version_at_last_shutdown
                or binding.flags & TOMBSTONE_FLAG
                or identity in rows
                or binding.replication_version in rows.values()
            ]
            payload, cas_token = self.table.read_with_cas_token(key)
            if len(bindings) == len(stored_bindings) or payload is None:
                return bindings
            if stored_bindings == decode_bindings(payload) and commit_bindings(self.table, key, cas_token, bindings):
                return bindings
            stored_bindings = decode_bindings(payload)

    def build_write_batch(self, keys: list[bytes]) -> WriteBatch:
        """Build the SQL changes for these AoRs.

        A registration that was only refreshed gets an update of a few columns, which is cheaper
        than writing the whole row.
        """
        if time.monotonic() < self.full_row_writes_end_at:
            return super().build_write_batch(keys)
        refreshed, known_rows, other_keys = plan_location_writes(
            keys, self.table, self.db_state_by_key, self.node_id, self.clock.to_datetime_string
        )
        batch = WriteBatch()
        batch.refresh_only_updates = refreshed
        batch.expected_rows_by_record_key.update(known_rows)
        for key, payload in other_keys:
            self.add_row_changes_to_batch(batch, key, payload)
        return batch

    def execute_batch(self, connection: Connection, batch: WriteBatch) -> None:
        """Execute a batch of `location` row changes, starting with the updates for contacts that
        have only refreshed their registration.

        Most batches contain only refreshes.
        """
        if batch.refresh_only_updates and not self._contact_refresh_writer.refresh_rows(
            connection, batch.refresh_only_updates
        ):
            self.full_row_writes_end_at = time.monotonic() + _FULL_ROW_WRITES_AFTER_CONFLICT_S
            raise RowChangedExternally
        if batch.tombstones:
            self._delete_rows_by_contact(connection, batch.tombstones)
            self.tombstone_table.write(connection, batch.tombstones)
        super().execute_batch(connection, batch)

    def _delete_rows_by_contact(self, connection: Connection, removed_contacts: list[Tombstone]) -> None:
        """Delete the `location` rows of removed contacts whose row IDs this node does not know.

        Another node may have written such rows, so they are looked up by username.
        """
        tombstones = [
            (key, removed) for key, removed in removed_contacts if removed.reg_id or is_wildcard_tombstone(removed)
        ]
        if not tombstones or not self.has_username_index:
            return
        names = {split_aor(key)[0].decode("utf-8", "replace")[: COLUMN_WIDTHS["username"]] for key, _ in tombstones}
        deletions = []
        for result_row in connection.execute(statements.select_contacts_of_users(names)).all():
            row = dict(result_row._mapping)
            aor, binding = self.reader.read_binding(row)
            for key, removed in tombstones:
                if key == aor and tombstone_removes_binding(removed, binding):
                    removed_version = self._record_version_as_hex(removed.replication_version)
                    deletions.append({"identity": row["contact_id"], "known": removed_version})
        for chunk in split_into_write_chunks(deletions, DELETE_CHUNK_ROWS):
            connection.execute(self._delete_statement, chunk)

    def keys_in_write_order(self) -> list[bytes]:
        """Return the pending AoRs by row ID, so that each transaction changes few pages of the database."""
        if len(self.keys_to_write) <= RECORDS_PER_TRANSACTION:
            return super().keys_in_write_order()
        return sorted(
            self.keys_to_write, key=lambda key: contact_id(split_aor(key)[0] if self.omitted_domain else key, b"")
        )

    def _write_records(self, keys: list[bytes]) -> None:
        if self._has_unread_rows:  # what must be written depends on the existing rows
            self.load_users([key for key in keys if key not in self.db_state_by_key])
        with suppress(RowChangedExternally):
            super()._write_records(keys)
            return
        super()._write_records(keys)

    def on_write_rejected(self, key: bytes, batch: WriteBatch, error: SqlStatementRejected) -> None:
        """Report a `location` row that the database rejected, so that its REGISTER fails."""
        super().on_write_rejected(key, batch, error)
        versions = [parse_binding_version(row["kv_store"]) for row in batch.rows_to_upsert]
        versions += [tombstone.replication_version for _, tombstone in batch.tombstones]
        self.hashes_of_rejected_writes.update(hash_aor_and_version(key, version) for version in versions)

    def find_replacements_of_deleted_rows(self, batch: WriteBatch) -> dict[int, LocationRow]:
        """Return the new `location` row that replaces each row deleted by `batch`, by the deleted row's ID.

        A new row replaces a deleted one if both describe the same contact. Their IDs can differ,
        because OpenSIPS assigns IDs differently than sipherd.
        """
        if not batch.rows_to_upsert or not batch.rows_to_delete:
            return {}
        statement = statements.select_contacts_by_id(item["identity"] for item in batch.rows_to_delete)
        new_rows = [(self.reader.read_binding(row)[1], row) for row in batch.rows_to_upsert]
        old_rows = [dict(row._mapping) for row in self.database.fetch_rows(statement)]
        return {
            item["contact_id"]: row
            for item in old_rows
            for binding, row in new_rows
            if self._loader.is_same_contact(binding, self.reader.read_binding(item)[1])
        }

    def escape_row_to_ascii(self, row: LocationRow) -> LocationRow:
        """Return the row with its text escaped to ASCII."""
        return ascii_only_row(row)

    def reconcile_with_database(self) -> int:
        """Synchronize the in-memory registrations with the `location` table, and return the number
        of AoRs that changed in memory.

        The table's format is inspected and the tombstone table is prepared first. If the table is
        Kamailio's, its contacts are only imported.
        """
        try:
            self.is_kamailio_table = self.database.run_in_transaction(has_kamailio_location_table)
            if self.is_kamailio_table:
                return self._import_from_kamailio_table()
            self.has_username_index = self.database.run_in_transaction(self._inspect_table)
        except SqlStatementRejected as error:
            raise self.on_bad_schema(SqlSchemaMismatch(str(error))) from None
        self.process_context.heartbeat()
        self.tombstone_table.create_table_if_missing()
        self.process_context.heartbeat()
        self._loader.overflow_count, self._has_unread_rows, self.clock.uses_local_time = 0, True, False
        return super().reconcile_with_database()

    def _import_from_kamailio_table(self) -> int:
        """Import the contacts from Kamailio's `location` table, which sipherd never writes to.

        This replaces the usual two-way synchronization. Return the number of in-memory records that
        changed.
        """
        self.discard_cached_database_state()
        changed = self.import_kamailio_contacts()
        self.process_context.log.warning(
            "registrations are not written to Kamailio's table", database=self.database_name, remedy="sipherd db check"
        )
        self.is_in_sync = True
        return changed

    def import_kamailio_contacts(self) -> int:
        """Load the contacts in Kamailio's `location` table. Return the number of changed records.

        A contact that has re-registered here since is newer and is kept. A row is imported only once into the
        same table file, because its contact may have been removed here since.
        """
        reader = LocationRowReader(default_sip_domain(self.process_context), int)
        changed_before, last_id = self._loader.changed_count, -1
        imported_until = newest = self.table.arena.u64(_KAMAILIO_IMPORTED_UNTIL_OFFSET)
        while rows := self.database.fetch_rows(_SELECT_KAMAILIO_LOCATION_BATCH, after=last_id):
            now, last_id = int(time.time()), rows[-1].id
            for row in rows:
                key, binding = reader.read_binding(convert_kamailio_location_row(row._mapping))
                if imported_until and binding.modified_at <= imported_until:
                    continue
                newest = max(newest, min(binding.modified_at, now), 1)
                binding.replication_version, binding.origin_node = (
                    unix_time_to_record_version(min(binding.modified_at, now)),
                    self.node_id,
                )
                self._loader.merge_bindings(key, [binding], now)
            self.process_context.heartbeat_without_reload()
        changed = self._loader.changed_count - changed_before
        if not self._loader.overflow_count:
            self.table.arena.put_u64(_KAMAILIO_IMPORTED_UNTIL_OFFSET, newest)
        self.on_all_rows_read()
        self.process_context.log.info("Kamailio's contacts imported", database=self.database_name, records=changed)
        return changed

    def flush(self) -> None:
        """Write the pending registration changes to the `location` table. If the table is
        Kamailio's, which is never written to, discard them.
        """
        if self.is_kamailio_table:
            self.keys_to_write.clear()
        super().flush()

    def start_rescan(self) -> None:
        """Start rereading the `location` table in the background, for example after an outage.

        The count of rows that did not fit into memory is reset. Kamailio's table is not reread.
        """
        self._loader.overflow_count = 0
        if not self.is_kamailio_table:
            super().start_rescan()

    def on_all_rows_read(self) -> None:
        """After the whole SQL `location` table has been read, log how many rows did not fit into
        the in-memory table, if any.
        """
        self._has_unread_rows = False
        self.tombstone_table.rewind()  # a tombstone has had no effect if its AoR was not loaded yet
        if self._loader.overflow_count:
            fields = {"rows": self._loader.overflow_count, "capacity": self.table.capacity}
            self.process_context.log.error("row not loaded", reason="location table full", **fields)

    def _inspect_table(self, connection: Connection) -> bool:
        """Read the database's time zone, and return True if `location.username` has an index."""
        self.clock.fetch_server_time(connection)
        try:
            indexes = inspect(connection).get_indexes(schema.location_table.name)
        except NoSuchTableError:
            return False  # reading the rows will report the missing table
        return any(index["column_names"][:1] == ["username"] for index in indexes)

    def poll_remote_changes(self) -> None:
        """Remove from memory the contacts that other nodes have removed, unless a contact has
        registered again since.
        """
        if self.is_kamailio_table:
            return
        max_version = unix_time_to_record_version(int(time.time()) + _MAX_TOMBSTONE_FUTURE_TIMESTAMP_S)
        for key, record in self.tombstone_table.read_new_tombstones():
            if (
                BINDINGS_CODEC.is_valid_body(record)
                and BINDINGS_CODEC.highest_replication_version(record) < max_version
            ):
                with suppress(ShmError):
                    self._apply_tombstone(key, record)

    def _apply_tombstone(self, key: bytes, record: bytes) -> None:
        while True:
            payload, cas_token = self.table.read_with_cas_token(key)
            if payload is None:
                return
            merged = BINDINGS_CODEC.merge(payload, record)
            if merged is payload or commit_location_record(self.table, key, cas_token, merged):
                return

    def load_rows(self, rows: list[LocationRow]) -> int:
        """Merge `location` rows from the database into the in-memory registrations. Return the
        number of AoRs that changed.
        """
        if rows and isinstance(rows[0]["expires"], datetime):  # OpenSIPS 2.2, version 1011
            raise self.on_bad_schema(SqlSchemaMismatch("location.expires is a date column: run `sipherd db check`"))
        if any(map(_is_written_by_opensips, rows)):
            self.clock.uses_local_time = True
        now, changed_before = int(time.time()), self._loader.changed_count
        max_version = unix_time_to_record_version(now + self.max_future_timestamp_s)
        self.queue_changed_keys(self._loader.load(rows, self.db_state_by_key, now, max_version))
        return self._loader.changed_count - changed_before

    def load_users(self, aors: Sequence[bytes]) -> None:
        """Load the rows with the user names of these AoRs, in any domain, ahead of the rest of the table."""
        names = [truncate_to_column_width("username", split_aor(aor)[0], {}) for aor in aors if self._has_unread_rows]
        for chunk in split_into_write_chunks(names):
            try:
                rows = self._fetch_rows_of_users(chunk)
            except SqlStatementRejected as error:
                raise self.on_bad_schema(SqlSchemaMismatch(str(error))) from None
            self.count_loaded_records(self.load_rows([row._asdict() for row in rows]))

    def _fetch_rows_of_users(self, names: Sequence[str]) -> Sequence[Any]:
        try:
            return self.database.fetch_rows(statements.select_contacts_of_users(names))
        except SqlStatementRejected:  # a name that the database cannot store is written in ASCII
            ascii_names = [name.encode("ascii", "replace").decode() for name in names]
            return self.database.fetch_rows(statements.select_contacts_of_users(ascii_names))


def _is_written_by_opensips(row: LocationRow) -> bool:
    """Return True if a row is not sipherd's, and has a modification time, unlike one that was inserted manually."""
    is_ours = str(row["kv_store"]).startswith(KV_STORE_PREFIX)
    return not is_ours and str(row["last_modified"] or "") > schema.NEVER_MODIFIED_TIMESTAMP
