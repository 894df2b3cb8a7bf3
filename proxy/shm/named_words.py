"""A small shared table of named 64-bit words that processes update without a lock.

From offset 4096, each slot has the u64 hash of a name and its u64 word. A name is added by
compare-and-swap, and stays until its slot is needed for another name.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.mixing import fnv1a, mix

KIND: Final = b"words"
LAYOUT: Final = "places of name u64, word u64"
_AT: Final = layout.HEADER_BYTES
_PLACE: Final = 16


class NamedWords:
    """A shared file of 64-bit words that are looked up by name."""

    def __init__(self, arena: Arena, places: int) -> None:
        self.arena = arena
        self._names = range(_AT, _AT + places * _PLACE, _PLACE)

    @staticmethod
    def create(path: str | None, places: int) -> NamedWords:
        """Create an empty table with `places` slots."""
        arena = layout.allocate(path, _AT + places * _PLACE)
        layout.write(arena, KIND, LAYOUT, (places,))
        return NamedWords(arena, places)

    @staticmethod
    def over(arena: Arena) -> NamedWords:
        """Return the table in an existing mapping, without modifying it."""
        places = layout.read(arena, KIND, LAYOUT).geometry[0]
        layout.refuse_if(arena, arena.size < _AT + places * _PLACE)
        return NamedWords(arena, places)

    def words(self) -> list[int]:
        """Return the offsets of the words in all slots."""
        return [at + 8 for at in self._names]

    def find(self, name: bytes) -> int:
        """Return the offset of the word for `name`, or 0 if the name has no slot."""
        wanted = _hash_of(name)
        return next((at + 8 for at in self._names if self.arena.u64(at) == wanted), 0)

    def enter(self, name: bytes, in_use: Collection[bytes] = ()) -> int:
        """Return the offset of the word for `name`, allocating a slot if needed.

        If no slot is free, reuse the one with the smallest value whose name is not in `in_use`.
        """
        arena = self.arena
        while not (found := self.find(name)):
            wanted, kept = _hash_of(name), {*map(_hash_of, in_use)}
            places = [(arena.u64(at + 8), arena.u64(at), at) for at in self._names]
            if all(held != wanted for _, held, _ in places):
                word, held, at = min(place for place in places if place[1] not in kept)
                arena.swap_u64(at + 8, word, 0)
                arena.swap_u64(at, held, wanted)
        return found


def _hash_of(name: bytes) -> int:
    return mix(fnv1a(name, 0)) or 1
