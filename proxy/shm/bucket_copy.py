"""Reads the records of a hash bucket into reusable buffers, for a scan that should create no object per record."""

from __future__ import annotations

import cython

from proxy.shm.layout import (
    KEY_LENGTH_OFFSET,
    LOCK_BYTES,
    MAX_CHAIN_LENGTH,
    PAYLOAD_LENGTH_OFFSET,
    SLOT_HEADER_BYTES,
    SLOT_NEXT_LINK_OFFSET,
)
from proxy.shm.table import SharedHashTable

if not cython.compiled:
    from proxy.sip.bytes_builder import put_bytes


class RecordCopy:
    """One record. When compiled, `key` and `payload` are C pointers, which are valid until the next read.

    Pass them only to parameters that are pointers too, because Cython would convert them up to the first zero byte.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self.key = self.payload = b""

    def key_bytes(self) -> bytes:
        """Return the key as an object that outlives the next read."""
        return self.key[: self.key_size]

    def payload_bytes(self) -> bytes:
        """Return the payload as an object that outlives the next read."""
        return self.payload[: self.payload_size]

    def _load(self, data: bytes, start: int, key_size: int, payload_size: int) -> None:
        if len(self._buffer) < key_size + payload_size:
            self._buffer = bytearray(key_size + payload_size)
        put_bytes(self._buffer, 0, data, start, key_size + payload_size)
        self.key_size, self.payload_size = key_size, payload_size
        if cython.compiled:
            self.key = self._buffer  # type: ignore[assignment]
            self.payload = self.key + key_size  # type: ignore[operator]
        else:
            self.key, self.payload = bytes(self._buffer[:key_size]), bytes(self._buffer[key_size:])


class BucketCopy:
    """A consistent copy of one bucket of a table at a time."""

    def __init__(self, table: SharedHashTable) -> None:
        self._table = table
        self._records: list[RecordCopy] = []

    def read(self, bucket: int) -> int:
        """Copy a bucket's records, and return their number."""
        changes_at = self._table.stripe_lock_offset(bucket) + LOCK_BYTES
        changes = self._table.arena.u32(changes_at)
        count = self._copy_chain(bucket)
        if count >= 0 and self._table.arena.is_unchanged(changes_at, changes):
            return count
        rows = self._table.scan_bucket(bucket)  # it waits for a writer, and repairs a corrupt chain
        for index, (key, payload) in enumerate(rows):
            data = key + payload
            self.record_at(index)._load(data, 0, len(key), len(payload))
        return len(rows)

    def record_at(self, index: int) -> RecordCopy:
        """Return a record of the last read."""
        if index == len(self._records):
            self._records.append(RecordCopy())
        return self._records[index]

    def _copy_chain(self, bucket: int) -> int:
        """Copy the records without a lock; return their number, or -1 if the chain is inconsistent."""
        arena, slabs, count = self._table.arena, self._table.slabs, 0
        offset = slabs.read_slot_pointer(self._table.bucket_head_offset(bucket))
        while offset != 0:
            size = slabs.slot_size_at_offset(offset)
            if size == 0 or count == MAX_CHAIN_LENGTH:
                return -1
            key_size, payload_size = arena.u32(offset + KEY_LENGTH_OFFSET), arena.u32(offset + PAYLOAD_LENGTH_OFFSET)
            if SLOT_HEADER_BYTES + key_size + payload_size > size or offset + size > arena.size:
                return -1
            if cython.compiled:
                self.record_at(count)._load(arena.base, offset + SLOT_HEADER_BYTES, key_size, payload_size)  # type: ignore[attr-defined]
            else:
                self.record_at(count)._load(arena.copy(offset, size), SLOT_HEADER_BYTES, key_size, payload_size)
            count += 1
            offset = slabs.read_slot_pointer(offset + SLOT_NEXT_LINK_OFFSET)
        return count
