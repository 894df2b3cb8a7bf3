"""A reusable buffer for building messages, which copies each piece once.

Call `Draft.begin`, add the pieces, and get the result with `Draft.take`. No intermediate objects
are created. A module keeps one buffer and reuses it.
"""

from __future__ import annotations

import cython

if not cython.compiled:

    def put_bytes(room: bytearray, at: int, p: bytes, start: int, size: int) -> None:
        """Copy p[start:start + size] to room[at:]."""
        room[at : at + size] = p[start : start + size]


_ROOM = 4096  # large enough for almost every message


class Draft:
    """A reusable, append-only buffer for building a byte string."""

    def __init__(self) -> None:
        self.store = bytearray(_ROOM)
        self.room = self.store  # a C pointer to the buffer when compiled
        self.size = _ROOM
        self.used = 0

    def begin(self) -> int:
        """Discard the buffer's contents."""
        self.used = 0
        return 0

    def add(self, text: bytes) -> int:
        """Append bytes to the buffer."""
        p = text
        length = len(text)
        if length > self.size - self.used:
            self.grow(length)
        put_bytes(self.room, self.used, p, 0, length)
        self.used += length
        return 0

    def add_part(self, data: bytes, start: int, end: int) -> int:
        """Append `data[start:end]`; do nothing if the range is empty or reversed."""
        length = end - start
        if length > 0:
            p = data
            if length > self.size - self.used:
                self.grow(length)
            put_bytes(self.room, self.used, p, start, length)
            self.used += length
        return 0

    def add_number(self, number: int) -> int:
        """Append a non-negative integer in decimal."""
        if self.size - self.used < 20:
            self.grow(20)
        at = self.used
        rest = number
        while rest > 9:
            rest //= 10
            at += 1
        self.used = at + 1
        while True:
            self.room[at] = 48 + number % 10
            number //= 10
            if number == 0:
                break
            at -= 1
        return 0

    def grow(self, length: int) -> int:
        """Enlarge the buffer so that `length` more bytes fit."""
        self.store.extend(bytes(self.size + length))
        self.room = self.store
        self.size = len(self.store)
        return 0

    def take(self) -> bytes:
        """Return a copy of the bytes written so far."""
        room = self.room
        text = room[: self.used]
        return text if cython.compiled else bytes(text)  # type: ignore[return-value]
