"""Maintenance of the hash index that finds a rate limit counter (a "pipe") by name. Deleted pipes
leave markers (tombstones) in the index, and removing those keeps lookups fast.
"""

from __future__ import annotations

from proxy.limits import bounds
from proxy.shm import rate_limit_layout
from proxy.shm.arena import Arena

_MASK32 = 0xFFFFFFFF  # Cython would compile a literal this large to a Python int
_MAX_RATE_LIMIT_NAME_BYTES = bounds.MAX_RATE_LIMIT_NAME_BYTES
_HASH_INDEX_OFFSET_IN_FILE = rate_limit_layout.HASH_INDEX_OFFSET
_RATE_LIMIT_NAME_LENGTH_OFFSET = rate_limit_layout.PIPE_NAME_LENGTH_OFFSET
_RATE_LIMIT_NAME_OFFSET = rate_limit_layout.PIPE_NAME_OFFSET


class RateLimitHashIndex:
    """The hash index that finds a rate limit counter (a "pipe") by its name. The calling code must
    hold the lock of the pipe table.
    """

    def __init__(self, arena: Arena, tags: int, entries_at: int, stride: int, seed: int) -> None:
        self._arena = arena
        self._capacity = (arena.size - entries_at) // stride
        self._index_mask = tags - 1
        self._entries_offset = entries_at
        self._entry_bytes = stride
        self._hash_seed = seed

    def clear_deletion_markers(self, index: int) -> int:
        """Remove the markers that deleted rate limiters (pipes) have left in the hash index.

        The index uses open addressing, so a deleted pipe leaves a marker that lookups must step
        over. Removing the markers keeps failed lookups short.

        Slots are examined from `index` backwards to the first empty one. A marker stays if a lookup
        of an existing pipe passes through it. No entry moves, so concurrent lookups still succeed.
        """
        tags_on_path = 0  # index entries, from `index` backwards, that are on a probe path
        for step in range(1, self._index_mask + 1):
            offset = (index + step) & self._index_mask
            if self._arena.u64(_HASH_INDEX_OFFSET_IN_FILE + 8 * offset) == 0:
                break
            tags_on_path = max(tags_on_path, self._probe_length(offset) - step)
        for step in range(self._index_mask + 1):
            offset = (index - step) & self._index_mask
            if self._arena.u64(_HASH_INDEX_OFFSET_IN_FILE + 8 * offset) == 0:
                break
            probe_length = self._probe_length(offset)
            if probe_length == 0 and step >= tags_on_path:
                self._arena.put_u64(_HASH_INDEX_OFFSET_IN_FILE + 8 * offset, 0)
            tags_on_path = max(tags_on_path, step + probe_length)
        return 0

    def _probe_length(self, index: int) -> int:
        """Return how many slots a lookup examines to reach the pipe in the hash slot `index`.

        Return 0 if that slot holds no rate limit pipe.
        """
        entry_number = self._arena.u64(_HASH_INDEX_OFFSET_IN_FILE + 8 * index) & _MASK32
        if not 0 < entry_number <= self._capacity:
            return 0
        offset = self._entries_offset + (entry_number - 1) * self._entry_bytes
        length = self._arena.u32(offset + _RATE_LIMIT_NAME_LENGTH_OFFSET)
        home_index = (
            self._arena.hash_range(
                offset + _RATE_LIMIT_NAME_OFFSET, min(length, _MAX_RATE_LIMIT_NAME_BYTES), self._hash_seed
            )
            >> 32
        )
        return ((index - home_index) & self._index_mask) + 1
