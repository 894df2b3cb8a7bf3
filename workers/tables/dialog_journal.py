"""The journal of answered calls, from which the dialog table is completed after a power cut.

The kernel writes the table's pages back late and in any order, and never if `runtime_dir` is in memory. The journal
starts with the ID of the boot that wrote it. Each entry has a checksum and a dialog record or the table's header, and
replaces earlier entries with its key.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from proxy.dialog.encoding.record import read_dialog_id
from proxy.dialog.view import DialogView
from proxy.errors import TableFull
from proxy.shm import layout
from proxy.shm.dialog_table import DialogTable
from proxy.shm.table_copy import StoredRecord
from proxy.shm.table_integrity import mark_records_lost
from workers.tables.file_specs import TableSetupContext
from workers.tables.runtime_dir import find_durable_path

HEADER_KEY: Final = b""
REMOVED: Final = 0xFFFF_FFFF  # the item count of an entry whose payload is only the ID of a removed dialog
_CHECKSUM: Final = struct.Struct("<I")
_ENTRY_HEADER: Final = struct.Struct("<IIQI")  # lengths of key and payload, expiry, item count


def find_journal_path(runtime_dir: Path) -> Path:
    """Return the journal's file, which is on disk if possible."""
    return find_durable_path(runtime_dir, runtime_dir / "dialogs.journal")


def encode_start(boot_id: bytes) -> bytes:
    """Return the first line of a journal that is written during the boot `boot_id`."""
    return b"sipherd dialog journal 1 %b\n" % boot_id.hex().encode()


def encode_entry(record: StoredRecord) -> bytes:
    """Return the journal's entry for a record."""
    key, payload, expires_at, item_count = record
    body = _ENTRY_HEADER.pack(len(key), len(payload), expires_at, item_count) + key + payload
    return _CHECKSUM.pack(zlib.crc32(body)) + body


def _decode_entries(data: bytes) -> Iterator[StoredRecord]:
    """Yield the entries up to the first one that is damaged or incomplete."""
    offset = data.find(b"\n") + 1
    while (key_at := offset + _CHECKSUM.size + _ENTRY_HEADER.size) <= len(data):
        key_length, payload_length, expires_at, item_count = _ENTRY_HEADER.unpack_from(data, offset + _CHECKSUM.size)
        end = key_at + key_length + payload_length
        if _CHECKSUM.unpack_from(data, offset)[0] != zlib.crc32(data[offset + _CHECKSUM.size : end]):
            return
        yield StoredRecord(data[key_at : key_at + key_length], data[key_at + key_length : end], expires_at, item_count)
        offset = end


def replay_journal(context: TableSetupContext, table: DialogTable) -> None:
    """Apply the journal of an earlier boot to a table that has just been opened, unless that was closed cleanly."""
    path, recovery = find_journal_path(context.directory), table.crash_recovery_result
    try:
        if not context.config.dialog.writes_cdr_file:
            path.unlink(missing_ok=True)  # it would become outdated
        data = path.read_bytes()
    except OSError as error:
        if not isinstance(error, FileNotFoundError):
            context.log.error("cannot read the dialog journal", file=path, reason=error.strerror)
        return
    if data.startswith(encode_start(context.boot_id)) or (recovery is not None and recovery.was_clean):
        return
    latest = {record.key: record for record in _decode_entries(data)}
    if (header := latest.pop(HEADER_KEY, None)) is not None:
        table.arena.put(layout.TABLE_STATE_OFFSET, header.payload)
        mark_records_lost(table)  # the unanswered calls
    changed_count = 0
    for record in sorted(latest.values(), key=lambda record: record.item_count != REMOVED):
        with suppress(TableFull):
            changed_count += _apply_entry(table, record)
    if changed_count:
        context.log.notice("calls restored from the journal", file=path, calls=changed_count)


def _apply_entry(table: DialogTable, entry: StoredRecord) -> bool:
    """Write or remove a record. Return False if the table is as new as the entry."""
    key = entry.key
    stored, cas_token = table.read_with_cas_token(key)
    if entry.item_count == REMOVED:
        is_stale = stored is not None and read_dialog_id(stored) == entry.payload
        return is_stale and table.commit(key, cas_token, None, 0, 0)
    if stored == entry.payload or (stored and DialogView(key, stored).version > DialogView(key, entry.payload).version):
        return False
    return table.commit(key, cas_token, entry.payload, entry.expires_at, entry.item_count)
