"""The Call-IDs that a draining worker keeps handling because they have live transactions.

This is a lock-free set of 32-bit hashes, written only by that worker. A hash collision is harmless:
it sends another call to the draining worker, which can handle it too.

Layout: 2^18 u32 slots from offset 4096, with linear probing. A slot holds a Call-ID hash, 0 (free)
or 1 (removed).
"""

from __future__ import annotations

from proxy.shm import layout
from proxy.shm.arena import Arena

FILE_TYPE_TAG = b"kept"
FILE_LAYOUT_DESCRIPTION = "2^18 x u32 hash of a Call-ID, 0 free, 1 removed"
HASH_SLOT_COUNT = 1 << 18
MAX_DRAINING_CALLS = 3 * HASH_SLOT_COUNT // 4  # a fuller set makes failed lookups slow

_HASH_TABLE_OFFSET = layout.HEADER_BYTES
_HASH_TABLE_BYTES = 4 * HASH_SLOT_COUNT
_SLOT_INDEX_MASK = HASH_SLOT_COUNT - 1
_SHIFT_FROM_HASH_TO_SLOT_INDEX = 32 - 18
_MASK32 = 0xFFFFFFFF  # Cython would compile literals this large to Python ints
_HASH_MULTIPLIER = 0x9E3779B1
_SLOT_FREE = 0
_SLOT_TOMBSTONE = 1


class CallIdsOfDrainingWorker:
    """The Call-IDs that a worker still handles while it is draining before it exits.

    Other workers consult this shared set of hashes to pass it the messages of those calls.
    `used_slot_count` counts the slots that have been filled, including removed entries.
    """

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self.used_slot_count = 0

    @staticmethod
    def create(path: str | None = None) -> CallIdsOfDrainingWorker:
        """Create an empty set of Call-ID hashes in the file `path`, or in anonymous shared memory if `path` is None."""
        size = _HASH_TABLE_OFFSET + _HASH_TABLE_BYTES
        arena = layout.allocate_shared_file(path, size)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (HASH_SLOT_COUNT,))
        return CallIdsOfDrainingWorker(arena)

    @staticmethod
    def open_shared(path: str) -> CallIdsOfDrainingWorker:
        """Open the file of a draining worker's Call-ID hashes, which another process created."""
        return CallIdsOfDrainingWorker.from_shared_memory(Arena.open_shared(path))

    @staticmethod
    def from_shared_memory(arena: Arena) -> CallIdsOfDrainingWorker:
        """Open the set of a draining worker's Call-ID hashes in shared memory that is already
        mapped. The file header is checked, and nothing is written.
        """
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        layout.raise_if_file_header_invalid(
            arena,
            header.sizes_and_offsets[0] != HASH_SLOT_COUNT or arena.size != _HASH_TABLE_OFFSET + _HASH_TABLE_BYTES,
        )
        return CallIdsOfDrainingWorker(arena)

    def clear(self) -> None:
        """Remove all entries. No process may be reading the set."""
        self.arena.zero(_HASH_TABLE_OFFSET, _HASH_TABLE_BYTES)
        self.used_slot_count = 0

    def contains_call(self, call_id_hash: int) -> bool:
        """Return True if the draining worker still handles the call with this Call-ID hash.

        A draining worker takes no new calls and finishes its current ones before it exits.
        """
        call_id_hash = _slot_value_for_hash(call_id_hash)
        return self.arena.u32(self._find_slot(call_id_hash)) == call_id_hash

    def add(self, call_id_hash: int) -> bool:
        """Add a Call-ID hash to the set; return False if the set is full.

        Only the draining worker that owns the set may call this.
        """
        call_id_hash = _slot_value_for_hash(call_id_hash)
        offset = self._find_slot(call_id_hash)
        if self.arena.u32(offset) == call_id_hash:
            return True
        if self.used_slot_count >= MAX_DRAINING_CALLS:
            return False
        self.used_slot_count += 1
        self.arena.put_u32(offset, call_id_hash)
        return True

    def remove(self, call_id_hash: int) -> None:
        """Remove a Call-ID hash if it is present."""
        call_id_hash = _slot_value_for_hash(call_id_hash)
        offset = self._find_slot(call_id_hash)
        if self.arena.u32(offset) == call_id_hash:
            self.arena.put_u32(offset, _SLOT_TOMBSTONE)

    def remove_all_except(self, retained: CallIdsOfDrainingWorker) -> None:
        """Remove the hashes that are not in `retained`."""
        for index in range(HASH_SLOT_COUNT):
            stored_hash = self.arena.u32(_HASH_TABLE_OFFSET + 4 * index)
            if stored_hash > _SLOT_TOMBSTONE and not retained.contains_call(stored_hash):
                self.remove(stored_hash)

    def _find_slot(self, call_id_hash: int) -> int:
        """Return the offset of the hash table slot that holds `call_id_hash`, or else of the free
        slot where it would go.

        `MAX_DRAINING_CALLS` guarantees that a free slot exists.
        """
        index = _first_probe_slot(call_id_hash)
        for _ in range(_SLOT_INDEX_MASK + 1):
            stored_hash = self.arena.u32(_HASH_TABLE_OFFSET + 4 * index)
            if stored_hash in (call_id_hash, _SLOT_FREE):
                break
            index = index + 1 & _SLOT_INDEX_MASK
        return _HASH_TABLE_OFFSET + 4 * index


def _slot_value_for_hash(call_id_hash: int) -> int:
    """Return the value to store for a Call-ID hash. The values 0 and 1 are avoided, because they
    mark free and removed slots.
    """
    return call_id_hash if call_id_hash > _SLOT_TOMBSTONE else call_id_hash + 2


def _first_probe_slot(call_id_hash: int) -> int:
    """Return the slot at which the search for a Call-ID hash starts.

    The hash is scrambled first, because its low bits select the worker and are therefore the same
    for many of one worker's calls.
    """
    return (call_id_hash * _HASH_MULTIPLIER & _MASK32) >> _SHIFT_FROM_HASH_TO_SLOT_INDEX
