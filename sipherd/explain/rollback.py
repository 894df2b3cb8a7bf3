"""Undoes what a simulated call has written to the private tables."""

from __future__ import annotations

from typing import Final

from proxy.shm.batch_scan import iter_batches
from proxy.shm.change_reader import TableChangeLogReader
from proxy.shm.table import SharedHashTable
from proxy.shm.table_copy import StoredRecord, export_table
from proxy.shm.table_ids import DIALOGS_TABLE_ID, SCRIPT_TABLES_TABLE_ID
from workers.tables.shared_files import CHANGE_RING_CAPACITY_UNITS, SharedTables

_MEMBERS_PER_SCAN: Final = 1_000


class TableRollback:
    """Restores the policy's tables and the dialogs to their state at its creation."""

    def __init__(self, tables: SharedTables) -> None:
        self._tables = tables
        self._changes = TableChangeLogReader(tables.change_ring)
        self._originals = [
            (table, {record.key: record for record in export_table(table).records})
            for table in tables.script_tables.values()
        ]

    def undo_call(self, has_live_dialog: bool) -> None:
        """Undo the writes since the last call. `has_live_dialog` means that a dialog may still be in its profiles."""
        dialogs, profiles = self._tables.dialogs, self._tables.dialog_profiles
        changes = self._changes.read_next_changes(CHANGE_RING_CAPACITY_UNITS, 0)
        for table_id, key in {(change.table, change.key) for change in changes}:
            if table_id == DIALOGS_TABLE_ID and dialogs is not None:
                _restore(dialogs, key, None)
            elif table_id == SCRIPT_TABLES_TABLE_ID:
                for table, records in self._originals:  # the change does not say which of them
                    _restore(table, key, records.get(key))
        self._changes.skip_to_ring_head()
        if has_live_dialog and profiles is not None:
            for members in iter_batches(profiles.scan_members, _MEMBERS_PER_SCAN):
                for _, key, dialog_id, *_ in members:
                    profiles.remove_dialog_from_profile(key, dialog_id, 0)


def _restore(table: SharedHashTable, key: bytes, original: StoredRecord | None) -> None:
    payload, cas_token = table.read_with_cas_token(key)
    if original is not None:
        table.commit(key, cas_token, original.payload, original.expires_at, original.item_count)
    elif payload is not None:
        table.commit(key, cas_token, None, 0, 0)
