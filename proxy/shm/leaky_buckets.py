"""A shared table of leaky buckets, each of which drains at one second per second.

The slots start at offset 4096. Each is one u64, which processes update by compare-and-swap: 32 bits of the key's hash,
and the second at which its bucket is empty. A key evicts any other from its slot, so an overfull table forgets
failures, and never blames the wrong key.
"""

from __future__ import annotations

from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.hash_functions import fnv1a, mix64

FILE_TYPE_TAG = b"buckets"
FILE_LAYOUT_DESCRIPTION = "slots of u64: hash u32, empty at u32 s"
_SLOTS_OFFSET = layout.HEADER_BYTES
_SLOT_BYTES = 8
_MASK32 = 0xFFFFFFFF
_MAX_CAS_ATTEMPTS = 16


class LeakyBuckets:
    """The buckets of one node, by key. Times are monotonic seconds."""

    def __init__(self, arena: Arena, slot_count: int, seed: int) -> None:
        self.arena = arena
        self._slot_count = slot_count
        self._seed = seed

    @staticmethod
    def create(path: str | None, slot_count: int, seed: int = 0) -> LeakyBuckets:
        """Create a table of empty buckets. A secret `seed` keeps a sender from choosing the key that it evicts."""
        arena = layout.allocate_shared_file(path, _SLOTS_OFFSET + slot_count * _SLOT_BYTES)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (slot_count,), seed=seed)
        return LeakyBuckets(arena, slot_count, seed)

    @staticmethod
    def from_shared_memory(arena: Arena) -> LeakyBuckets:
        """Attach to the buckets in an existing shared memory mapping, without modifying it."""
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        slot_count = header.sizes_and_offsets[0]
        layout.raise_if_file_header_invalid(arena, not 0 < slot_count * _SLOT_BYTES <= arena.size - _SLOTS_OFFSET)
        return LeakyBuckets(arena, slot_count, header.hash_seed)

    def get_level(self, key: bytes, now_s: int) -> int:
        """Return the seconds until a bucket is empty."""
        key_hash = mix64(fnv1a(key, self._seed))
        return _level_of(self.arena.u64(self._offset_of(key_hash)), key_hash, now_s)

    def add(self, key: bytes, seconds: int, now_s: int) -> int:
        """Fill a bucket with `seconds` more, and return its new level."""
        key_hash = mix64(fnv1a(key, self._seed))
        offset = self._offset_of(key_hash)
        level = 0
        for _ in range(_MAX_CAS_ATTEMPTS):
            slot = self.arena.u64(offset)
            level = _level_of(slot, key_hash, now_s) + seconds
            if self.arena.compare_swap_u64(offset, slot, key_hash >> 32 << 32 | (now_s + level) & _MASK32):
                break
        return level

    def _offset_of(self, key_hash: int) -> int:
        return _SLOTS_OFFSET + (key_hash & _MASK32) % self._slot_count * _SLOT_BYTES


def _level_of(slot: int, key_hash: int, now_s: int) -> int:
    empty_at = slot & _MASK32
    return empty_at - now_s if slot >> 32 == key_hash >> 32 and empty_at > now_s else 0
