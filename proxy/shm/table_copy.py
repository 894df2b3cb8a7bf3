"""Copies the whole state of a shared hash table, for a resize, a backup or a restore."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from proxy.shm import layout
from proxy.shm.batch_scan import iter_batches
from proxy.shm.table import SharedHashTable

_RECORDS_PER_BATCH: Final = 1_000


class StoredRecord(NamedTuple):
    """A record with everything that `SharedHashTable.commit` has stored."""

    key: bytes
    payload: bytes
    expires_at: int
    item_count: int


class TableState(NamedTuple):
    """What a table holds, independent of its capacity and of where its records are."""

    header: bytes
    records: Iterable[StoredRecord]


def export_table(table: SharedHashTable) -> TableState:
    """Return a table's state. The records are read as they are iterated.

    The table may be in use. Each record is then whole, and a key that exists throughout is returned exactly once.
    """
    header = table.arena.copy(layout.TABLE_STATE_OFFSET, layout.HEADER_BYTES - layout.TABLE_STATE_OFFSET)
    return TableState(header, _iter_records(table))


def import_table(table: SharedHashTable, state: TableState) -> None:
    """Fill a new table that no other process uses. Raise TableFull if the records do not fit."""
    table.arena.put(layout.TABLE_STATE_OFFSET, state.header)
    table.slabs.preferred_free_list = 0  # leaves one partly used page per size instead of four
    for key, payload, expires_at, item_count in state.records:
        table.commit(key, 0, payload, expires_at, item_count)
    table.slabs.preferred_free_list = -1


def _iter_records(table: SharedHashTable) -> Iterator[StoredRecord]:
    for batch in iter_batches(table.scan, _RECORDS_PER_BATCH):
        for key, _ in batch:
            if (record := read_stored_record(table, key)) is not None:
                yield record


def read_stored_record(table: SharedHashTable, key: bytes) -> StoredRecord | None:
    """Return a record of a table that may be in use, or None if the key is absent."""
    while True:
        payload, cas_token = table.read_with_cas_token(key)
        if payload is None:
            return None
        offset = (cas_token & 0xFFFF_FFFF) << layout.SHIFT_FROM_SLOT_LINK_TO_FILE_OFFSET
        expires_at = table.arena.u64(offset + layout.SLOT_EXPIRY_OFFSET)
        item_count = table.arena.u32(offset + layout.SLOT_STATISTICS_VALUE_OFFSET)
        if table.read_with_cas_token(key)[1] == cas_token:
            return StoredRecord(key, payload, expires_at, item_count)
