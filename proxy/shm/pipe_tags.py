"""Keeping searches for pipes short: one for a name that has none ends at the first tag of 0."""

from __future__ import annotations

from proxy.limits import bounds
from proxy.shm import pipe_layout
from proxy.shm.arena import Arena

_LOW = 0xFFFFFFFF  # a literal as large would be a Python number when compiled
_NAME_BYTES = bounds.PIPE_NAME_BYTES
_TAGS = pipe_layout.TAGS
_NAME_LENGTH = pipe_layout.NAME_LENGTH
_NAME = pipe_layout.NAME


class PipeTags:
    """The tags of a table of pipes, for who holds its lock."""

    def __init__(self, arena: Arena, tags: int, entries_at: int, stride: int, seed: int) -> None:
        self._arena = arena
        self._capacity = (arena.size - entries_at) // stride
        self._mask = tags - 1
        self._entries_at = entries_at
        self._stride = stride
        self._seed = seed

    def tidy(self, index: int) -> int:
        """Make 0 of the tags up to `index` whose pipes are gone, unless a search has to pass them.

        No tag moves, so who looks for a pipe meanwhile finds it.
        """
        passed = 0  # so many tags, from `index` back, are on the way to a pipe
        for step in range(1, self._mask + 1):
            at = (index + step) & self._mask
            if self._arena.u64(_TAGS + 8 * at) == 0:
                break
            passed = max(passed, self._way_to(at) - step)
        for step in range(self._mask + 1):
            at = (index - step) & self._mask
            if self._arena.u64(_TAGS + 8 * at) == 0:
                break
            way = self._way_to(at)
            if way == 0 and step >= passed:
                self._arena.put_u64(_TAGS + 8 * at, 0)
            passed = max(passed, step + way)
        return 0

    def _way_to(self, index: int) -> int:
        """How many tags are looked at to find the pipe of this one; 0 when it has none."""
        number = self._arena.u64(_TAGS + 8 * index) & _LOW
        if not 0 < number <= self._capacity:
            return 0
        at = self._entries_at + (number - 1) * self._stride
        length = self._arena.u32(at + _NAME_LENGTH)
        first = self._arena.fold(at + _NAME, min(length, _NAME_BYTES), self._seed) >> 32
        return ((index - first) & self._mask) + 1
