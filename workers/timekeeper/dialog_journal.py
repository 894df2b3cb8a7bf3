"""Writes the journal of answered calls (workers/tables/dialog_journal.py), so that a power cut loses no CDR."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

from proxy.dialog.encoding.header import read_answered_ms
from proxy.dialog.encoding.record import read_dialog_id
from proxy.shm.batch_scan import iter_batches
from proxy.shm.change_reader import TableChangeLogReader
from proxy.shm.dialog_table import DialogTable
from proxy.shm.table_copy import StoredRecord, export_table, read_stored_record
from proxy.shm.table_ids import DIALOGS_TABLE_ID
from workers.runtime.child import ChildProcessContext
from workers.system.durable_files import install_durably
from workers.tables.dialog_journal import HEADER_KEY, REMOVED, encode_entry, encode_start, find_journal_path
from workers.tables.runtime_dir import read_boot_id

_BATCH_SIZE: Final = 500
_MAX_CHANGES_PER_TICK: Final = 65_536  # the size of the change ring
_MIN_BYTES_FOR_REWRITE: Final = 16 << 20
_GROWTH_FOR_REWRITE: Final = 4
_REMOVAL_MEMORY_S: Final = 120.0  # longer than the kernel takes to write the table back
_RETRY_DELAY_S: Final = 10.0
_FILE_MODE: Final = 0o600


class DialogJournal:
    """Appends the answered calls that have changed, and rewrites the file when it has grown."""

    def __init__(self, context: ChildProcessContext, table: DialogTable) -> None:
        self._context, self._table = context, table
        self._path = find_journal_path(context.config.node.runtime_dir)
        self._changes = TableChangeLogReader(context.tables.change_ring)
        self._journalled: dict[bytes, tuple[int, bytes]] = {}  # the hash of the record and the dialog ID, by key
        self._recent_removals: deque[tuple[float, bytes]] = deque()  # times and entries
        self._bytes_until_rewrite = 0
        self._retry_at = 0.0

    def tick(self, now: float) -> None:
        """Put the changes on disk. Call this every second, after the CDRs have been written."""
        if now < self._retry_at:
            return
        while self._recent_removals and self._recent_removals[0][0] < now - _REMOVAL_MEMORY_S:
            self._recent_removals.popleft()
        try:
            if self._bytes_until_rewrite > 0:
                self._append(now)
            if self._bytes_until_rewrite <= 0:
                self._rewrite(now)
        except OSError as error:
            self._bytes_until_rewrite, self._retry_at = 0, now + _RETRY_DELAY_S
            self._context.log.warning("cannot write the dialog journal", file=self._path, reason=error.strerror)

    def _append(self, now: float) -> None:
        entries = [*self._encode_changes(self._list_changed_keys(now), now)]
        if entries or self._journalled:  # the header says until when the calls were up
            with self._path.open("r+b") as file:  # a missing file must be rewritten
                file.seek(0, os.SEEK_END)
                self._bytes_until_rewrite -= file.write(b"".join([*entries, self._encode_header()]))
                file.flush()
                os.fdatasync(file.fileno())

    def _rewrite(self, now: float) -> None:
        staged = self._path.with_suffix(".journal.new")
        keys = self._list_all_keys()
        self._journalled = {key: (0, dialog_id) for key, (_, dialog_id) in self._journalled.items()}
        staged.touch(_FILE_MODE)
        with staged.open("wb") as file:
            file.write(encode_start(read_boot_id()))
            file.writelines(entry for _, entry in self._recent_removals)
            file.writelines(self._encode_changes(keys, now))
            file.write(self._encode_header())
            size = file.tell()
        install_durably(staged, self._path)
        self._bytes_until_rewrite = max(_MIN_BYTES_FOR_REWRITE, _GROWTH_FOR_REWRITE * size)

    def _list_changed_keys(self, now: float) -> set[bytes]:
        changes = self._changes.read_next_changes(_MAX_CHANGES_PER_TICK, int(now * 1_000))
        keys = {change.key for change in changes if change.table == DIALOGS_TABLE_ID}
        # An entry without a key stands for a whole lock stripe.
        return self._list_all_keys() if self._changes.has_missed_changes or b"" in keys else keys

    def _list_all_keys(self) -> set[bytes]:
        self._changes.skip_to_ring_head()
        keys = set(self._journalled)
        for records in iter_batches(self._table.scan, _BATCH_SIZE):
            keys.update(key for key, _ in records)
            self._context.heartbeat()
        return keys

    def _encode_changes(self, keys: Iterable[bytes], now: float) -> Iterator[bytes]:
        """Yield an entry for each of these calls that is answered and has changed, or has been removed."""
        for count, key in enumerate(keys, 1):
            record, known = read_stored_record(self._table, key), self._journalled.get(key)
            if record is not None and read_answered_ms(record.payload):
                state = self._journalled[key] = hash(record.payload), read_dialog_id(record.payload)
                if state != known:
                    yield encode_entry(record)
            elif known is not None:
                entry = encode_entry(StoredRecord(key, self._journalled.pop(key)[1], 0, REMOVED))
                self._recent_removals.append((now, entry))
                yield entry
            if not count % _BATCH_SIZE:
                self._context.heartbeat_and_yield_cpu()

    def _encode_header(self) -> bytes:
        return encode_entry(StoredRecord(HEADER_KEY, export_table(self._table).header, 0, 0))


def create_dialog_journal(context: ChildProcessContext) -> DialogJournal | None:
    """Return the journal, or None if the server writes no CDRs."""
    table = context.tables.dialogs
    return DialogJournal(context, table) if table is not None and context.config.dialog.writes_cdr_file else None
