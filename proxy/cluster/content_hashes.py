"""Compact hash table from a record's key hash to two 64-bit values, 24 bytes per entry.

It uses open addressing. An entry holds the key hash (0 if the entry is free), the record's
fingerprint (a hash of its content, never 0) and the hash of the fields that rarely change. A dict
would need six times the memory and twice the time.
"""

from __future__ import annotations

import cython

if not cython.compiled:
    from proxy.shm.little_endian import get_u64, prefetch_into_cpu_cache, put_u64

_FINGERPRINT_ENTRY_BYTES = 24
_INITIAL_ENTRY_CAPACITY = 64


class RecordContentHashTable:
    """Compact hash table that stores a fingerprint (content hash) for each replicated record.

    It is keyed by the hash of the record's key. A fingerprint of 0 means that the record is absent.
    """

    def __init__(self) -> None:
        self.used_entry_count = 0
        self._index_mask = _INITIAL_ENTRY_CAPACITY - 1
        self._entries = bytearray(_FINGERPRINT_ENTRY_BYTES * _INITIAL_ENTRY_CAPACITY)

    def get_content_hash(self, key_hash: int) -> int:
        """Return the fingerprint (content hash) of the record with this key hash; 0 if absent."""
        return self.content_hash_at_offset(self.find_entry_offset(key_hash))

    def set_content_hash(self, key_hash: int, content_hash: int, static_fields_hash: int = 0) -> None:
        """Store the fingerprint (content hash) of the record with this key hash.

        `static_fields_hash` is the hash of the record's fields that rarely change. A fingerprint of
        0 deletes the entry.
        """
        self.write_entry(self.find_entry_offset(key_hash), key_hash, content_hash, static_fields_hash)

    def content_hash_at_offset(self, offset: int) -> int:
        """Return the record fingerprint (content hash) in the table entry at `offset`."""
        p = self._entries
        return get_u64(p, offset + 8)

    def static_fields_hash_at_offset(self, offset: int) -> int:
        """Return the stored hash of a record's static part (the fields that rarely change).

        `offset` is the offset of the record's table entry, as returned by `find_entry_offset`.
        """
        p = self._entries
        return get_u64(p, offset + 16)

    def write_entry(self, offset: int, key_hash: int, content_hash: int, static_fields_hash: int) -> None:
        """Store a record's fingerprint (content hash) in the table entry at `offset`.

        `offset` comes from `find_entry_offset`. `static_fields_hash` is the hash of the record's
        fields that rarely change. A fingerprint of 0 deletes the entry.
        """
        p = self._entries
        if content_hash == 0:
            if get_u64(p, offset):
                self.used_entry_count -= 1
                self._delete_entry(offset)
            return
        if get_u64(p, offset) == 0:
            self.used_entry_count += 1
            put_u64(p, offset, key_hash if key_hash else 1)
        put_u64(p, offset + 8, content_hash)
        put_u64(p, offset + 16, static_fields_hash)
        if 8 * self.used_entry_count > 5 * self._index_mask:
            self._grow()

    def find_entry_offset(self, key_hash: int) -> int:
        """Return the offset of a key hash's table entry, or of the free entry to use for it."""
        p = self._entries
        # 0 marks a free entry; this affects one hash in 2^64
        key_hash = key_hash if key_hash else 1
        index = key_hash & self._index_mask
        offset = _FINGERPRINT_ENTRY_BYTES * index
        while get_u64(p, offset) != 0 and get_u64(p, offset) != key_hash:
            index = (index + 1) & self._index_mask
            offset = _FINGERPRINT_ENTRY_BYTES * index
        return offset

    def prefetch(self, key_hash: int) -> int:
        """Prefetch the table entry for a record's key hash into the CPU cache."""
        offset = _FINGERPRINT_ENTRY_BYTES * (key_hash & self._index_mask)
        prefetch_into_cpu_cache(self._entries, offset)
        # some entries span two cache lines
        prefetch_into_cpu_cache(self._entries, offset + _FINGERPRINT_ENTRY_BYTES - 1)
        return 0

    def _delete_entry(self, offset: int) -> None:
        """Delete the hash table entry at `offset`, and move colliding entries into the gap so that
        lookups still find them.
        """
        p = self._entries
        hole = offset // _FINGERPRINT_ENTRY_BYTES
        index = hole
        while True:
            index = (index + 1) & self._index_mask
            key_hash = get_u64(p, _FINGERPRINT_ENTRY_BYTES * index)
            if key_hash == 0:
                break
            # Move an entry into the hole if the index that its key hashes to is at or before the
            # hole.
            if ((index - key_hash) & self._index_mask) >= ((index - hole) & self._index_mask):
                _copy_entry(p, _FINGERPRINT_ENTRY_BYTES * hole, p, _FINGERPRINT_ENTRY_BYTES * index)
                hole = index
        put_u64(p, _FINGERPRINT_ENTRY_BYTES * hole, 0)
        put_u64(p, _FINGERPRINT_ENTRY_BYTES * hole + 8, 0)
        put_u64(p, _FINGERPRINT_ENTRY_BYTES * hole + 16, 0)

    def _grow(self) -> None:
        old_entries = self._entries
        size = self._index_mask + 1
        self._index_mask = 2 * size - 1
        self._entries = bytearray(2 * _FINGERPRINT_ENTRY_BYTES * size)
        p = old_entries
        q = self._entries
        for entry_index in range(size):
            key_hash = get_u64(p, _FINGERPRINT_ENTRY_BYTES * entry_index)
            if key_hash:
                _copy_entry(q, self.find_entry_offset(key_hash), p, _FINGERPRINT_ENTRY_BYTES * entry_index)


def _copy_entry(target: bytearray, target_offset: int, source: bytearray, source_offset: int) -> None:
    """Copy one hash table entry from the buffer `source` to the buffer `target`."""
    for word_offset in range(0, _FINGERPRINT_ENTRY_BYTES, 8):
        put_u64(target, target_offset + word_offset, get_u64(source, source_offset + word_offset))
