"""A reusable buffer for building messages, which copies each piece once.

Call `BytesBuilder.reset`, add the pieces, and get the result with `BytesBuilder.to_bytes`. No
intermediate objects are created. A module keeps one buffer and reuses it.
"""

from __future__ import annotations

import cython

if not cython.compiled:

    def put_bytes(buffer: bytearray, offset: int, p: bytes, start: int, size: int) -> None:
        """Copy p[start:start + size] to room[offset:]."""
        buffer[offset : offset + size] = p[start : start + size]


_INITIAL_CAPACITY_BYTES = 4096  # large enough for almost every message


class BytesBuilder:
    """A reusable, append-only buffer for building a byte string."""

    def __init__(self) -> None:
        self.backing_bytearray = bytearray(_INITIAL_CAPACITY_BYTES)
        self.buffer = self.backing_bytearray  # a C pointer to the buffer when compiled
        self.capacity = _INITIAL_CAPACITY_BYTES
        self.length = 0

    def reset(self) -> int:
        """Discard the buffer's contents."""
        self.length = 0
        return 0

    def add(self, text: bytes) -> int:
        """Append bytes to the buffer."""
        p = text
        length = len(text)
        if length > self.capacity - self.length:
            self._grow(length)
        put_bytes(self.buffer, self.length, p, 0, length)
        self.length += length
        return 0

    def add_slice(self, data: bytes, start: int, end: int) -> int:
        """Append `data[start:end]`; do nothing if the range is empty or reversed."""
        length = end - start
        if length > 0:
            if length > self.capacity - self.length:
                self._grow(length)
            put_bytes(self.buffer, self.length, data, start, length)
            self.length += length
        return 0

    def add_number(self, number: int) -> int:
        """Append a non-negative integer in decimal."""
        if self.capacity - self.length < 20:
            self._grow(20)
        offset = self.length
        rest = number
        while rest > 9:
            rest //= 10
            offset += 1
        self.length = offset + 1
        while True:
            self.buffer[offset] = 48 + number % 10
            number //= 10
            if number == 0:
                break
            offset -= 1
        return 0

    def _grow(self, length: int) -> int:
        """Enlarge the buffer so that `length` more bytes fit."""
        self.backing_bytearray.extend(bytes(self.capacity + length))
        self.buffer = self.backing_bytearray
        self.capacity = len(self.backing_bytearray)
        return 0

    def to_bytes(self) -> bytes:
        """Return a copy of the bytes written so far."""
        buffer = self.buffer
        text = buffer[: self.length]
        return text if cython.compiled else bytes(text)  # type: ignore[return-value]
