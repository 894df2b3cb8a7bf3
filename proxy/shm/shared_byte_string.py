"""A short byte string in shared memory that one process replaces atomically and all others read.

The clusterer process uses it to publish its status report.
"""

from __future__ import annotations

from typing import Final

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena, hash64

FILE_TYPE_TAG: Final = b"page"
FILE_LAYOUT_DESCRIPTION: Final = "u32 turn, u32 length, u64 check | two halves, the text of turn n in half n mod 2"
_DEFAULT_FILE_BYTES: Final = 65_536

_WRITE_COUNT_OFFSET: Final = layout.HEADER_BYTES
_DOUBLE_BUFFER_OFFSET: Final = 2 * layout.HEADER_BYTES
_MAX_READ_ATTEMPTS: Final = 10


class SharedByteString:
    """A short byte string in shared memory that one process replaces and all others read.

    It is double-buffered, so a read is disturbed only if two writes happen during it.
    """

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self.buffer_bytes = (arena.size - _DOUBLE_BUFFER_OFFSET) // 2

    @staticmethod
    def create(path: str | None = None, size: int = _DEFAULT_FILE_BYTES) -> SharedByteString:
        """Create an empty shared byte string that can hold slightly less than half of `size` bytes.

        It is in anonymous shared memory if `path` is None.
        """
        arena = layout.allocate_shared_file(path, size)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (size,))
        return SharedByteString(arena)

    @staticmethod
    def from_shared_memory(arena: Arena) -> SharedByteString:
        """Attach to the byte string in an existing shared memory mapping, without modifying it."""
        layout.raise_if_file_header_invalid(
            arena,
            layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION).sizes_and_offsets[0]
            != arena.size,
        )
        return SharedByteString(arena)

    @property
    def modification_count(self) -> int:
        """A counter that changes with every write; 0 before the first write."""
        return self.arena.u32(_WRITE_COUNT_OFFSET)

    def write(self, text: bytes) -> None:
        """Replace the shared byte string with `text` atomically. Only one process may write."""
        if len(text) > self.buffer_bytes - 16:
            raise ShmError(f"a page holds at most {self.buffer_bytes - 16} bytes, not {len(text)}")
        serial = (self.arena.u32(_WRITE_COUNT_OFFSET) + 1) & 0xFFFFFFFF
        offset = _DOUBLE_BUFFER_OFFSET + (serial & 1) * self.buffer_bytes
        self.arena.put_u32(offset, len(text))
        self.arena.put_u64(offset + 8, hash64(text, serial))
        self.arena.put(offset + 16, text)
        self.arena.put_u32(_WRITE_COUNT_OFFSET, serial)  # commit point

    def read(self) -> bytes:
        """Return the stored bytes, or b"" if nothing has been written yet."""
        for _ in range(_MAX_READ_ATTEMPTS):
            serial = self.arena.u32(_WRITE_COUNT_OFFSET)
            if not serial:
                break
            offset = _DOUBLE_BUFFER_OFFSET + (serial & 1) * self.buffer_bytes
            length = self.arena.u32(offset)
            if length <= self.buffer_bytes - 16:
                text = self.arena.copy(offset + 16, length)
                if self.arena.u64(offset + 8) == hash64(text, serial):
                    return text
        return b""
