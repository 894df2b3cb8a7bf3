"""Mirrors this node's active dialogs to the `dialog` table of one database."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from proxy.dialog.billing.outage import Outage
from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record, encode_dialog_record
from proxy.dialog.encoding.fields import list_profile_keys
from proxy.dialog.encoding.header import read_state, read_version
from proxy.dialog.encoding.record import is_record_well_formed, packed_early_and_active_count, read_dialog_id
from proxy.dialog.encoding.rows import (
    STATES_STORED_IN_DATABASE,
    ascii_only_row,
    dialog_record_from_row,
    dialog_record_to_sql_row,
    read_last_version_written_by_sipherd,
    read_row_version,
    resume_timers,
)
from proxy.dialog.profiles import DialogProfiles
from proxy.dialog.states import DialogState
from proxy.errors import CorruptRecord, ShmError
from proxy.registrar.row_differences import (
    COMMIT_OUTCOME_UNKNOWN_SENTINEL,
    NO_KNOWN_ROWS,
    RowChanges,
    make_cached_row_versions,
)
from proxy.registrar.rows import LocationRow
from proxy.shm.batch_scan import iter_batches
from proxy.shm.dialog_table import DialogTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.table_ids import DIALOGS_TABLE_ID
from proxy.shm.table_integrity import is_newer_than_table, note_record_creation, table_intact_since_ms
from proxy.storage import statements
from proxy.versions.hlc import HybridClock, version_timestamp_ms
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, broadcast_to_workers
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.cold_standby import CallHandover
from workers.storage.database import Database, SqlSchemaMismatch
from workers.storage.mirror import SqlMirror, WriteBatch, unix_time_to_record_version
from workers.system.clocks import wall_ms
from workers.tables.dialogs import add_dialog_to_profiles, make_dialog_timer_settings

ROWS_PER_PAGE: Final = 1_000  # rows may be large
MAX_TIMESTAMP_AHEAD_OF_CLOCK_S: Final = 86_400
BAD_SCHEMA_RETRY_DELAY_S: Final = 15.0  # delay before retrying a table with the wrong schema


class DialogSqlMirror(SqlMirror):
    """The mirror that keeps a database's `dialog` table in sync with the dialogs in memory.

    Each established call has one row, and for a cold standby every other call too.

    Several nodes may write to the same table. This node loads only
    its own rows and those of its SIP addresses, unless dialogs are replicated between the nodes.
    """

    version_column = statements.DIALOG_VERSION_COLUMN
    rows_per_page = ROWS_PER_PAGE
    is_required_for_database_health = False
    remote_change_poll_interval_s = 0.2  # the address may arrive after the start

    def __init__(
        self,
        process_context: ChildProcessContext,
        database: Database,
        in_memory_dialog_table: DialogTable,
        profiles: DialogProfileTable,
    ) -> None:
        super().__init__(process_context, database, DIALOGS_TABLE_ID, in_memory_dialog_table)
        settings = process_context.config.dialog
        self.in_memory_dialog_table = in_memory_dialog_table
        self.profile_table = profiles
        self.configured_dialog_profiles = DialogProfiles(profiles, settings.profiles, settings.profiles_no_value)
        self.node_id = process_context.config.node.id
        self.replicates_dialogs = process_context.config.is_data_kind_replicated("dialogs")
        self.clock = HybridClock()
        self.handover = None if self.replicates_dialogs else CallHandover(process_context.config, database)
        # A cold standby also continues ringing calls, and writes the CDRs that were waiting for `delete_delay`.
        self.stores_all_calls = process_context.config.may_have_cold_standby
        self.copy_cdrs: Callable[[Database], None] = lambda _: None
        self._adopted_until_ms = 0  # the latest write among the rows that are being adopted
        # rewrite all active dialogs and delete all other rows
        self.needs_full_table_rewrite = False
        started_at = int(process_context.tables.process_table.read_row(0).started_at)
        self.started_at_ms = (started_at + 1) * 1_000
        self.startup_time_as_record_version = unix_time_to_record_version(started_at)

    def compute_row_changes(self, key: bytes, record_data: bytes | None) -> RowChanges | None:
        """Return the SQL row changes that bring the database up to date with a dialog record.

        A dialog has one row while it is active. Return None if nothing has to be written.
        """
        versions = self.db_state_by_key.get(key, NO_KNOWN_ROWS).versions_by_row_id
        if record_data is None or not self._should_dialog_have_database_row(record_data):
            return RowChanges([], versions, [], None) if versions else None
        version = read_version(record_data)
        if (
            version < self.record_version_at_last_shutdown
            and not versions
            and read_state(record_data) in STATES_STORED_IN_DATABASE
        ):
            self._drop_ended_dialog(key, version)
            return None
        if (
            list(versions.values()) == [version]
            and self.db_state_by_key[key].static_fields_digest != COMMIT_OUTCOME_UNKNOWN_SENTINEL
        ):
            return None
        try:
            record = decode_dialog_record(key, record_data)
            row = dialog_record_to_sql_row(record)
        except CorruptRecord as error:
            self.report_bad_record("row refused", key, error)
            return None
        if record.node == self.node_id:
            note_record_creation(self.table, record.created_ms)
        identity = row["dlg_id"]
        deleted = {
            row_id: row_version
            for row_id, row_version in versions.items()
            if row_id != identity or row_version > version
        }
        return RowChanges([row], deleted, [], make_cached_row_versions([(identity, version)]))

    def _drop_ended_dialog(self, key: bytes, version: int) -> None:
        """Drop a dialog from memory because its row was deleted while this node was stopped.

        The missing row shows that the call has ended.
        """
        payload, cas_token = self.table.read_with_cas_token(key)
        if payload is not None and read_version(payload) == version:
            with suppress(ShmError):
                for profile in list_profile_keys(payload) if self.table.commit(key, cas_token, None, 0, 0) else ():
                    self.configured_dialog_profiles.remove_dialog(profile, read_dialog_id(payload), int(time.time()))

    def _should_dialog_have_database_row(self, payload: bytes | None) -> bool:
        return payload is not None and is_record_well_formed(payload) and self._is_stored(read_state(payload))

    def _is_stored(self, state: int) -> bool:
        return self.stores_all_calls or state in STATES_STORED_IN_DATABASE

    def build_write_batch(self, keys: list[bytes]) -> WriteBatch:
        """Build a write batch. Before it deletes a call's row, the database gets the call's CDR."""
        batch = super().build_write_batch(keys)
        if self.stores_all_calls and batch.rows_to_delete:
            self.copy_cdrs(self.database)
        return batch

    def poll_remote_changes(self) -> None:
        """Read the table again when a SIP address has arrived, or when the node that has it has adopted our calls."""
        handover = self.handover
        if handover is None or not self.is_in_sync:
            return
        if handover.poll_addresses() or (handover.lacks_address and self.db_state_by_key and handover.read_marker()):
            self.reconcile_with_database()

    def _drop_adopted_dialogs(self, handover: CallHandover) -> None:
        """Drop the calls that another node has adopted, unless their rows have just been loaded again."""
        if not (adopted_until_ms := handover.read_marker()):
            return
        for records in iter_batches(self.table.scan, ROWS_PER_PAGE):
            for key, payload in records:
                if key not in self.db_state_by_key and self._should_dialog_have_database_row(payload):
                    record = decode_dialog_record(key, payload)
                    # The caller of a call that was not stored yet has retransmitted its INVITE to the other node.
                    is_rerouted = record.state <= DialogState.EARLY and record.created_ms < self.started_at_ms
                    if is_rerouted or (record.answered_ms or record.created_ms) <= adopted_until_ms:
                        self._drop_ended_dialog(key, record.version)
        handover.clear_marker()

    def _adopt_dialog(self, record: DialogRecord) -> bool:
        """Announce that this node continues another node's call; return False if that is not its duty."""
        if self.handover is None or not self.handover.has_address_of(record):
            return False
        written_ms = version_timestamp_ms(record.version)
        self.handover.leave_marker(record.owner_node, written_ms)
        self._adopted_until_ms = max(self._adopted_until_ms, written_ms)
        return True

    def on_all_rows_read(self) -> None:
        """Have the adopted calls verified, and those that are ringing resumed."""
        if self._adopted_until_ms:
            Outage(self.in_memory_dialog_table).on_calls_adopted(self._adopted_until_ms, wall_ms())
            self._adopted_until_ms = 0
            broadcast_to_workers(self.process_context, InternalMessage.CALLS_ADOPTED, b"")

    def on_bad_schema(self, error: SqlSchemaMismatch) -> DatabaseUnavailable:
        """Suspend writes to the `dialog` table after a schema error, and retry them periodically.

        Registrations are still written.
        """
        if self.is_in_sync or not self.next_sync_attempt_at:
            self.process_context.log.error("dialogs not written", database=self.database.name, error=error)
        self.discard_cached_database_state()
        self.next_sync_attempt_at = time.monotonic() + BAD_SCHEMA_RETRY_DELAY_S
        return DatabaseUnavailable(str(error))

    def escape_row_to_ascii(self, row: LocationRow) -> LocationRow:
        """Return the row with its text escaped to ASCII."""
        return ascii_only_row(row)

    def reconcile_with_database(self) -> int:
        """Synchronize the in-memory dialogs with the `dialog` table; return how many changed in memory.

        The `dlg_restore_db` command sets `needs_full_table_rewrite`. In that case, the rows of all
        active dialogs are written again, and rows that cannot be parsed are deleted.
        """
        if self.handover is not None:
            self.handover.poll_addresses()
        changed = super().reconcile_with_database()
        if self.handover is not None:
            self._drop_adopted_dialogs(self.handover)
        # the calls that an older copy of the table lacked are loaded
        note_record_creation(self.table, min(self.started_at_ms, int(time.time() * 1_000)))
        for key, known_rows in list(self.db_state_by_key.items()) if self.needs_full_table_rewrite else ():
            if self._should_dialog_have_database_row(self.table.read_with_cas_token(key)[0]):
                self.db_state_by_key[key] = known_rows._replace(static_fields_digest=COMMIT_OUTCOME_UNKNOWN_SENTINEL)
        self.needs_full_table_rewrite = False
        return changed

    def load_rows(self, rows: list[LocationRow]) -> int:
        """Restore dialogs in memory from `dialog` table rows and return how many changed.

        Expired dialogs are ended later by the periodic sweep. Unreadable rows are left alone, and
        so are the rows of other nodes' addresses unless dialogs are replicated.
        """
        changed = 0
        for row in rows:
            try:
                record = dialog_record_from_row(row)
                if record.owner_node in (0, self.node_id) or self.replicates_dialogs or self._adopt_dialog(record):
                    changed += self._load_dialog(record, row)
                    self._remember_row(record, row)
            except (CorruptRecord, ShmError) as error:
                if self.needs_full_table_rewrite:
                    self.db_state_by_key[b"\0%d" % int(row["dlg_id"])] = make_cached_row_versions(
                        _row_id_and_version(row)
                    )
                else:
                    self.report_bad_record("row not loaded", str(row["callid"]).encode(), error)
        return changed

    def _remember_row(self, record: DialogRecord, row: LocationRow) -> None:
        rows = self.db_state_by_key.get(record.key, NO_KNOWN_ROWS).versions_by_row_id | dict(_row_id_and_version(row))
        # version 0.1.0 used its own row ids
        digest = 0 if record.db_id in rows else COMMIT_OUTCOME_UNKNOWN_SENTINEL
        known_rows = make_cached_row_versions(rows.items(), digest)
        if known_rows != self.db_state_by_key.get(record.key):
            self.db_state_by_key[record.key] = known_rows
            self.keys_to_write[record.key] = None  # the in-memory record may be newer

    def _load_dialog(self, record: DialogRecord, row: LocationRow) -> bool:
        now = int(time.time())
        if record.version > unix_time_to_record_version(now + MAX_TIMESTAMP_AHEAD_OF_CLOCK_S):
            raise CorruptRecord("the dialog row has a version from the future: check the clocks")
        is_adopted = self.handover is not None and record.owner_node not in (0, self.node_id)
        while record.state in STATES_STORED_IN_DATABASE or (self.stores_all_calls and record.version):
            payload, cas_token = self.table.read_with_cas_token(record.key)
            version_floor = 0
            if payload is not None and is_record_well_formed(payload):
                version_floor = read_version(payload)
                if version_floor >= (
                    record.version
                    or max(read_last_version_written_by_sipherd(row) + 1, self.startup_time_as_record_version)
                ):
                    return False
                if not record.version:
                    record = dialog_record_from_row(row, decode_dialog_record(record.key, payload))
            elif payload is None and not is_adopted and self._has_ended(record):
                return False
            if not record.version or is_adopted:
                self._take_ownership(record, now, max(version_floor, record.version))
            record = resume_timers(record, now, make_dialog_timer_settings(self.process_context.config.dialog))
            encoded = encode_dialog_record(record)
            if self.table.commit(
                record.key,
                cas_token,
                encoded,
                record.next_check_at,
                packed_early_and_active_count(read_state(encoded)),
            ):
                hash32 = self.table.hash_key(record.key)
                add_dialog_to_profiles(
                    self.profile_table, self.configured_dialog_profiles, record, read_dialog_id(encoded), hash32, now
                )
                return True
        return False

    def _has_ended(self, record: DialogRecord) -> bool:
        """Return True if a dialog that is in the database but not in memory must have ended.

        That is certain if this node created the dialog and the in-memory table has lost no records
        since then. The dialog can then be missing only because it ended and was removed. The exception is a
        table that was restored from a copy older than the dialog.
        """
        if record.created_ms < self.started_at_ms and is_newer_than_table(self.table, record.created_ms):
            return False
        return record.node == self.node_id and 0 < table_intact_since_ms(self.table) <= record.created_ms

    def _take_ownership(self, record: DialogRecord, now: int, version_floor: int) -> None:
        """Make this node the owner of a dialog that was loaded from a database row written by
        OpenSIPS or by a node whose address has moved here.

        The record gets a new version that is higher than `version_floor`.
        """
        record.node = record.node or self.node_id
        record.owner_node = self.node_id
        record.version = self.clock.next_version(now * 1_000, version_floor)


def _row_id_and_version(row: LocationRow) -> list[tuple[int, int]]:
    """Return the ID and version of a `dialog` row, as the one-item list `[(dlg_id, version)]`.

    The callers expect a list because other kinds of record can have several rows.
    """
    return [(int(row["dlg_id"]), read_row_version(row))]
