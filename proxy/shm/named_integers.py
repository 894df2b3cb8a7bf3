"""A small shared table of named 64-bit integers that processes update without a lock.

The slots start at offset 4096. Each holds the u64 hash of a name and the u64 value. A name is added
by compare-and-swap, and stays until its slot is needed for another name.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache
from typing import Final

from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.hash_functions import fnv1a, mix64

FILE_TYPE_TAG: Final = b"words"
FILE_LAYOUT_DESCRIPTION: Final = "places of name u64, word u64"
_SLOTS_OFFSET: Final = layout.HEADER_BYTES
_SLOT_BYTES: Final = 16


class NamedSharedIntegers:
    """A shared memory file of 64-bit integers that processes look up by name."""

    def __init__(self, arena: Arena, slot_count: int) -> None:
        self.arena = arena
        self._slot_offsets = range(_SLOTS_OFFSET, _SLOTS_OFFSET + slot_count * _SLOT_BYTES, _SLOT_BYTES)

    @staticmethod
    def create(path: str | None, capacity: int) -> NamedSharedIntegers:
        """Create an empty table with room for `capacity` named integers."""
        arena = layout.allocate_shared_file(path, _SLOTS_OFFSET + capacity * _SLOT_BYTES)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (capacity,))
        return NamedSharedIntegers(arena, capacity)

    @staticmethod
    def from_shared_memory(arena: Arena) -> NamedSharedIntegers:
        """Attach to the named integers in an existing shared memory mapping, without modifying it."""
        capacity = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION).sizes_and_offsets[0]
        layout.raise_if_file_header_invalid(arena, arena.size < _SLOTS_OFFSET + capacity * _SLOT_BYTES)
        return NamedSharedIntegers(arena, capacity)

    def integer_offsets(self) -> list[int]:
        """Return the memory offsets of all integers in the table, including those without a name yet."""
        return [offset + 8 for offset in self._slot_offsets]

    def find_integer_offset(self, name: bytes) -> int:
        """Return the memory offset of the shared integer called `name`, or 0 if there is none."""
        slots = self.arena.copy(_SLOTS_OFFSET, len(self._slot_offsets) * _SLOT_BYTES)
        name_hash, at = hash_name(name).to_bytes(8, "little"), -1
        while (at := slots.find(name_hash, at + 1)) >= 0:
            if at % _SLOT_BYTES == 0:  # otherwise a value looks like the hash
                return _SLOTS_OFFSET + at + 8
        return 0

    def find_or_allocate_integer(self, name: bytes, names_to_keep: Collection[bytes] = ()) -> int:
        """Return the memory offset of the shared integer called `name`, creating it if needed.

        If the table is full, the integer with the smallest value is evicted. Integers whose names
        are in `names_to_keep` are never evicted.
        """
        arena = self.arena
        while not (existing := self.find_integer_offset(name)):
            name_hash, hashes_in_use = hash_name(name), {*map(hash_name, names_to_keep)}
            slots = [(arena.u64(offset + 8), arena.u64(offset), offset) for offset in self._slot_offsets]
            if all(slot_hash != name_hash for _, slot_hash, _ in slots):
                value, slot_hash, offset = min(slot for slot in slots if slot[1] not in hashes_in_use)
                arena.compare_swap_u64(offset + 8, value, 0)
                arena.compare_swap_u64(offset, slot_hash, name_hash)
        return existing


@lru_cache(maxsize=256)
def hash_name(name: bytes) -> int:
    """Return the hash under which a name is stored. It is never 0, which marks a free slot."""
    return mix64(fnv1a(name, 0)) or 1
