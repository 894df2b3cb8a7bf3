"""Mirrors the registrations to the `location` table of one database."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import datetime
from operator import itemgetter
from typing import Any, Final

from sqlalchemy import Connection, inspect, select, text
from sqlalchemy.exc import NoSuchTableError, SQLAlchemyError

from proxy.errors import CorruptRecord, ShmError, TableFull
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.commit import commit_bindings, commit_location_record
from proxy.registrar.contact_id import legacy_contact_id
from proxy.registrar.layout import TOMBSTONE_FLAG
from proxy.registrar.opensips_fields import OpensipsColumnCache
from proxy.registrar.record import binding_count
from proxy.registrar.replica_merge import BindingsCodec
from proxy.registrar.row_differences import (
    COMMIT_OUTCOME_UNKNOWN_SENTINEL,
    NO_KNOWN_ROWS,
    RowChanges,
    compute_row_changes,
    make_cached_row_versions,
    merge_database_bindings,
    tombstone_removes_binding,
)
from proxy.registrar.row_refreshes import hash_static_binding_fields, plan_location_writes
from proxy.registrar.rows import (
    COLUMN_WIDTHS,
    LocationRow,
    LocationRowReader,
    ascii_only_row,
    compute_contact_ids_for_bindings,
    parse_binding_version,
    split_aor,
)
from proxy.registrar.tombstones import binding_key, is_wildcard_tombstone
from proxy.shm.layout import FILE_SPECIFIC_HEADER_OFFSET
from proxy.shm.table_ids import LOCATION_TABLE_ID
from proxy.storage import schema, statements
from proxy.storage.rejected_writes import hash_aor_and_version
from workers.runtime.child import ChildProcessContext
from workers.storage.database import Database, SqlSchemaMismatch, SqlStatementRejected
from workers.storage.database_clock import DatabaseClock
from workers.storage.database_errors import DatabaseErrorKind, classify_database_error, database_error_text
from workers.storage.kamailio_rows import convert_kamailio_location_row
from workers.storage.kamailio_schema import has_kamailio_location_table
from workers.storage.mirror import (
    RowChangedExternally,
    SqlMirror,
    WriteBatch,
    default_domain_for_location_rows,
    default_sip_domain,
    unix_time_to_record_version,
)
from workers.storage.row_writer import DELETE_CHUNK_ROWS, BulkContactRefresher, dialect_family, split_into_write_chunks

BINDINGS_CODEC: Final = BindingsCodec()
_MAX_TOMBSTONE_FUTURE_TIMESTAMP_S: Final = 60  # tombstones further in the future are ignored
# how long whole rows are written after another writer was detected
_FULL_ROW_WRITES_AFTER_CONFLICT_S: Final = 15.0
_MAX_FUTURE_TIMESTAMP_S: Final = 86_400  # a row further in the future comes from a wrong clock
LoadedBinding = tuple[int, int, Binding]  # row id, version and binding
# a tombstone is timestamped before its commit makes it visible
_MAX_TOMBSTONE_COMMIT_DELAY_S: Final = 30
_TOMBSTONE_PURGE_INTERVAL_S: Final = 60
TOMBSTONE_TABLE_RETRY_S: Final = 60.0
# in the header of the location table: the latest `last_modified` among the imported rows
_KAMAILIO_IMPORTED_UNTIL_OFFSET: Final = FILE_SPECIFIC_HEADER_OFFSET + 1_536
_SELECT_KAMAILIO_LOCATION_BATCH: Final = text(
    f"SELECT * FROM location WHERE id > :after ORDER BY id LIMIT {statements.ROWS_PER_PAGE}"
)

Tombstone = tuple[bytes, Binding]  # AoR and removed binding


class _ContactTombstoneTable:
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
        self._last_read_db_time = 0
        self._seen_tombstones.clear()
        try:
            with self.database.engine.begin() as connection:
                _ensure_tombstone_table(connection)
        except SQLAlchemyError as error:
            self._mark_table_unusable(database_error_text(error))
        else:
            self.is_table_accessible = True
            self._unusable_reason = ""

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
                "id": legacy_contact_id(aor, binding_key(tombstone)),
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


class LocationSqlMirror(SqlMirror):
    """Keeps the `location` table of one SQL database in sync with the in-memory registrations."""

    version_column = statements.LOCATION_VERSION_COLUMN
    rows_per_page = statements.ROWS_PER_PAGE

    def __init__(self, process_context: ChildProcessContext, database: Database) -> None:
        super().__init__(process_context, database, LOCATION_TABLE_ID, process_context.tables.location)
        self.matches_contacts_by_call_id = process_context.config.registrar.match_call_id
        self.node_id = process_context.config.node.id
        self.clock = DatabaseClock(database.engine.dialect)
        self._apply_domain_settings()
        replicated = process_context.config.is_data_kind_replicated("location")
        # With replication, a loaded row must not get a version that beats a peer's later change.
        self.max_future_timestamp_s = 0 if replicated else _MAX_FUTURE_TIMESTAMP_S
        self.full_row_writes_end_at = 0.0  # until then, whole rows are written instead of refreshes
        self._contact_refresh_writer = BulkContactRefresher(database.engine.dialect)
        self.tombstone_table = _ContactTombstoneTable(process_context, database, self.clock)
        self.has_username_index = False  # whether `username` has an index
        self.is_kamailio_table = False  # such a table is read once and never written
        # rows that did not fit into the in-memory table
        self.count_of_rows_not_fitting_in_memory = 0
        self.preserved_opensips_column_values = OpensipsColumnCache()
        self.startup_time_as_record_version = unix_time_to_record_version(
            int(process_context.tables.process_table.read_row(0).started_at)
        )

    def _apply_domain_settings(self) -> None:
        """Apply `[storage] use_domain`: if it is off, `location` rows are stored without a domain
        and read as belonging to the default domain.
        """
        self.omitted_domain = default_domain_for_location_rows(self.process_context)
        self.reader = LocationRowReader(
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

    def compute_row_changes(self, key: bytes, encoded_record: bytes | None) -> RowChanges | None:
        """Return the SQL row changes that bring the database up to date with an AoR's record.

        Each binding that is not a tombstone has one row. Return None if nothing has to be written.
        """
        try:
            stored = [] if encoded_record is None else decode_bindings(encoded_record)
            if self.record_version_at_last_shutdown and stored:
                stored = self._drop_deleted_contacts(key, stored)
        except CorruptRecord:
            return None
        known_rows, as_time = self.db_state_by_key.get(key), self.clock.to_datetime_string
        row_changes = compute_row_changes(
            key, known_rows, stored, as_time, self.matches_contacts_by_call_id, self.omitted_domain
        )
        if row_changes is None:
            return None
        self.preserved_opensips_column_values.restore_rows(key, row_changes.rows_to_write)
        if (
            row_changes.database_rows_after_write is None
            or encoded_record is None
            or not row_changes.database_rows_after_write.row_ids_and_versions
        ):
            self.preserved_opensips_column_values.discard_aor(key)
            return row_changes
        return row_changes._replace(
            database_rows_after_write=row_changes.database_rows_after_write._replace(
                static_fields_digest=hash_static_binding_fields(encoded_record)
            )
        )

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

    def _write_records(self, keys: list[bytes]) -> None:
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
            if self._is_same_contact(binding, self.reader.read_binding(item)[1])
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
        self.count_of_rows_not_fitting_in_memory = 0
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
        changed, last_id = 0, -1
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
                try:
                    changed += self._merge_bindings(key, [binding], now)
                except TableFull:
                    self.count_of_rows_not_fitting_in_memory += 1
                except (CorruptRecord, ShmError) as error:
                    self.report_bad_record("row not loaded", key, error)
            self.process_context.heartbeat_without_reload()
        if not self.count_of_rows_not_fitting_in_memory:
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
        self.count_of_rows_not_fitting_in_memory = 0
        if not self.is_kamailio_table:
            super().start_rescan()

    def on_all_rows_read(self) -> None:
        """After the whole SQL `location` table has been read, log how many rows did not fit into
        the in-memory table, if any.
        """
        if self.count_of_rows_not_fitting_in_memory:
            fields = {"rows": self.count_of_rows_not_fitting_in_memory, "capacity": self.table.capacity}
            self.process_context.log.error("row not loaded", reason="location table full", **fields)

    def _inspect_table(self, connection: Connection) -> bool:
        """Examine the `location` table and return True if its `username` column has an index.

        This also sets the time zone for DATETIME values: local time is used if OpenSIPS has written
        any row.
        """
        self.clock.fetch_server_time(connection)
        try:
            indexes = inspect(connection).get_indexes(schema.location_table.name)
        except NoSuchTableError:
            return False  # reading the rows will report the missing table
        self.clock.uses_local_time = (
            connection.execute(statements.select_one_contact_written_by_opensips()).first() is not None
        )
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
        bindings_by_aor: dict[bytes, list[LoadedBinding]] = {}
        for row in rows:
            key, binding = self.reader.read_binding(row)
            self.preserved_opensips_column_values.cache_opensips_only_columns(key, row)
            binding.replication_version = binding.replication_version or self._version_for_opensips_row(key, binding)
            binding.origin_node = binding.origin_node or self.node_id
            bindings_by_aor.setdefault(key, []).append((int(row["contact_id"]), binding.replication_version, binding))
        return sum(self._load_aor(key, loaded) for key, loaded in bindings_by_aor.items())

    def _version_for_opensips_row(self, key: bytes, binding: Binding) -> int:
        """Return a replication version for a `location` row that OpenSIPS wrote without one.

        The version decides whether the row or the same contact in memory is kept: the higher one
        wins. It is normally derived from the row's modification time. That time may be too early,
        because OpenSIPS may use another time zone.

        The row must win against a different version of the contact that was in memory before this
        server started. It then gets at least the version that corresponds to the startup time.
        OpenSIPS and sipherd never run at the same time, so the row was written while sipherd was
        stopped and is the newer one.
        """
        version = unix_time_to_record_version(binding.modified_at) or 1
        payload = self.table.read_with_cas_token(key)[0]
        stored = [] if payload is None or binding_count(payload) < 0 else decode_bindings(payload)
        for stored_binding in stored:
            if (
                self._is_same_contact(stored_binding, binding)
                and version != stored_binding.replication_version < self.startup_time_as_record_version
            ):
                return max(version, self.startup_time_as_record_version)
        return version

    def _load_aor(self, key: bytes, loaded_bindings: list[LoadedBinding]) -> bool:
        """Merge one AoR's `location` rows into its in-memory record; return True if the record changed.

        If the in-memory table has no room for the rows, they are ignored entirely, so that they are
        not later deleted from the database as obsolete.
        """
        known_rows = self.db_state_by_key.get(key, NO_KNOWN_ROWS)
        rows = known_rows.versions_by_row_id
        if all(rows.get(identity) == version for identity, version, _ in loaded_bindings):
            return False
        now = int(time.time())
        max_version = unix_time_to_record_version(now + self.max_future_timestamp_s)
        bindings = [binding for _, _, binding in loaded_bindings]
        for binding in bindings:
            binding.replication_version = min(binding.replication_version, max_version)
        try:
            changed = self._merge_bindings(key, bindings, now)
        except TableFull:
            self.count_of_rows_not_fitting_in_memory += len(loaded_bindings)
            return False
        except (CorruptRecord, ShmError) as error:
            self.report_bad_record("row not loaded", key, error)
            return False
        rows.update({identity: version for identity, version, _ in loaded_bindings})
        self.db_state_by_key[key] = make_cached_row_versions(
            rows.items(), newest_tombstone_version=known_rows.newest_tombstone_version
        )
        self.keys_to_write[key] = None  # the in-memory record may be newer
        return changed

    def _merge_bindings(self, key: bytes, loaded_bindings: list[Binding], now: int) -> bool:
        while True:
            payload, cas_token = self.table.read_with_cas_token(key)
            stored = [] if payload is None or binding_count(payload) < 0 else decode_bindings(payload)
            merged = merge_database_bindings(stored, loaded_bindings, now, self._is_same_contact)
            if merged is None:
                return False
            if commit_bindings(self.table, key, cas_token, merged):
                return True

    def _is_same_contact(self, first: Binding, second: Binding) -> bool:
        if self.matches_contacts_by_call_id and first.call_id != second.call_id and not first.flags & TOMBSTONE_FLAG:
            return False
        return binding_key(first) == binding_key(second)
