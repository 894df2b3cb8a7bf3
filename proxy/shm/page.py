"""A short byte string in shared memory, replaced atomically by one writer and read by all."""

from __future__ import annotations

from typing import Final

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena, fold

KIND: Final = b"page"
LAYOUT: Final = "u32 turn, u32 length, u64 check | two halves, the text of turn n in half n mod 2"
SIZE: Final = 65_536

_TURN: Final = layout.HEADER_BYTES
_HALVES: Final = 2 * layout.HEADER_BYTES
_TRIES: Final = 10


class Page:
    """A double-buffered shared byte string. Only two concurrent writes can disturb a read."""

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self.half = (arena.size - _HALVES) // 2

    @staticmethod
    def create(path: str | None = None, size: int = SIZE) -> Page:
        """Create an empty page for a text under half of `size`; anonymous if `path` is None."""
        arena = layout.allocate(path, size)
        layout.write(arena, KIND, LAYOUT, (size,))
        return Page(arena)

    @staticmethod
    def over(arena: Arena) -> Page:
        """Return the page in an existing mapping, without modifying it."""
        layout.refuse_if(arena, layout.read(arena, KIND, LAYOUT).geometry[0] != arena.size)
        return Page(arena)

    @property
    def serial(self) -> int:
        """A counter that changes with every write; 0 before the first write."""
        return self.arena.u32(_TURN)

    def write(self, text: bytes) -> None:
        """Replace the text atomically. Only one process may write."""
        if len(text) > self.half - 16:
            raise ShmError(f"a page holds at most {self.half - 16} bytes, not {len(text)}")
        serial = (self.arena.u32(_TURN) + 1) & 0xFFFFFFFF
        at = _HALVES + (serial & 1) * self.half
        self.arena.put_u32(at, len(text))
        self.arena.put_u64(at + 8, fold(text, serial))
        self.arena.put(at + 16, text)
        self.arena.put_u32(_TURN, serial)  # commit point

    def read(self) -> bytes:
        """Return the current text, or b"" before the first write."""
        for _ in range(_TRIES):
            serial = self.arena.u32(_TURN)
            at = _HALVES + (serial & 1) * self.half
            length = self.arena.u32(at)
            if serial and length <= self.half - 16:
                text = self.arena.copy(at + 16, length)
                if self.arena.u64(at + 8) == fold(text, serial):
                    return text
        return b""
