"""Cleanup of deleted tags in the pipe hash index, which keeps failed lookups short."""

from __future__ import annotations

from proxy.limits import bounds
from proxy.shm import pipe_layout
from proxy.shm.arena import Arena

_MASK32 = 0xFFFFFFFF  # Cython would compile a literal this large to a Python int
_NAME_BYTES = bounds.PIPE_NAME_BYTES
_TAGS = pipe_layout.TAGS
_NAME_LENGTH = pipe_layout.NAME_LENGTH
_NAME = pipe_layout.NAME


class PipeHashIndex:
    """The hash index of a pipe table. The caller must hold the table's lock."""

    def __init__(self, arena: Arena, tags: int, entries_at: int, stride: int, seed: int) -> None:
        self._arena = arena
        self._capacity = (arena.size - entries_at) // stride
        self._mask = tags - 1
        self._entries_at = entries_at
        self._stride = stride
        self._seed = seed

    def clear_deleted_tags(self, index: int) -> int:
        """Clear the markers of deleted pipes in the hash index, up to position `index`.

        This keeps failed lookups short. Markers on the probe path of a live pipe stay, and no entry
        moves, so concurrent lookups still succeed.
        """
        passed = 0  # tags, from `index` backwards, that are on a probe path
        for step in range(1, self._mask + 1):
            at = (index + step) & self._mask
            if self._arena.u64(_TAGS + 8 * at) == 0:
                break
            passed = max(passed, self._probe_length(at) - step)
        for step in range(self._mask + 1):
            at = (index - step) & self._mask
            if self._arena.u64(_TAGS + 8 * at) == 0:
                break
            way = self._probe_length(at)
            if way == 0 and step >= passed:
                self._arena.put_u64(_TAGS + 8 * at, 0)
            passed = max(passed, step + way)
        return 0

    def _probe_length(self, index: int) -> int:
        """Return how many index positions a lookup examines to find the pipe at position `index`.

        Return 0 if that position of the hash index holds no rate limit pipe.
        """
        number = self._arena.u64(_TAGS + 8 * index) & _MASK32
        if not 0 < number <= self._capacity:
            return 0
        at = self._entries_at + (number - 1) * self._stride
        length = self._arena.u32(at + _NAME_LENGTH)
        first = self._arena.hash_range(at + _NAME, min(length, _NAME_BYTES), self._seed) >> 32
        return ((index - first) & self._mask) + 1
