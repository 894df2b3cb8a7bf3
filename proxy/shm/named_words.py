"""A word of 64 bits under each of a few names, which processes change by themselves.

`words`: places of two words from 4096 on: u64 hash of the name · u64 its word. A name is entered by
compare-and-swap, and stays until there is no free place for another.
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
    """The words of one file."""

    def __init__(self, arena: Arena, places: int) -> None:
        self.arena = arena
        self._names = range(_AT, _AT + places * _PLACE, _PLACE)

    @staticmethod
    def create(path: str | None, places: int) -> NamedWords:
        """No name yet."""
        arena = layout.allocate(path, _AT + places * _PLACE)
        layout.write(arena, KIND, LAYOUT, (places,))
        return NamedWords(arena, places)

    @staticmethod
    def over(arena: Arena) -> NamedWords:
        """The words in a mapping that others use; nothing in it changes."""
        places = layout.read(arena, KIND, LAYOUT).geometry[0]
        layout.refuse_if(arena, arena.size < _AT + places * _PLACE)
        return NamedWords(arena, places)

    def words(self) -> list[int]:
        """Where each word is."""
        return [at + 8 for at in self._names]

    def find(self, name: bytes) -> int:
        """Where the word of a name is; 0: it has none."""
        wanted = _hash_of(name)
        return next((at + 8 for at in self._names if self.arena.u64(at) == wanted), 0)

    def enter(self, name: bytes, in_use: Collection[bytes] = ()) -> int:
        """The same; it gets the first free place, or that of the least word of no name `in_use`."""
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
