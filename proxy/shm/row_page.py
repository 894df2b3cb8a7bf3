"""Shared copies of small database tables (domains, addresses) that every worker caches.

One process publishes a complete list, and workers poll for a new one once a second. Each list is
double-buffered and switched with a single store, so a crash during publishing leaves the old list.
A restarted server, or one whose database is unreachable, continues with the last list.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena, fold

KIND = b"rows"
LAYOUT = "list: lock generation | 2 halves: length checksum bytes; rows: count, then length + bytes"
NONE = 0xFFFFFFFF  # length value that encodes NULL

_LISTS_AT = layout.HEADER_BYTES
_GENERATION = layout.BESIDE_LOCK
_HALF_HEAD = 16

Row = Sequence[bytes | None]
Rows = Sequence[Row]


class RowPage:
    """A fixed number of database row lists in shared memory, each of at most `room` bytes."""

    def __init__(self, arena: Arena, lists: int, room: int) -> None:
        self.arena = arena
        self.lists = lists
        self.room = room

    @staticmethod
    def create(path: str | None, lists: int, room: int) -> RowPage:
        """Create the file with `lists` empty lists of `room` bytes each."""
        room = (room + 63) & ~63
        size = _LISTS_AT + lists * (layout.LINE + 2 * (_HALF_HEAD + room))
        arena = layout.allocate(path, size)
        page = RowPage(arena, lists, room)
        page._make_locks()
        layout.write(arena, KIND, LAYOUT, (lists, room))
        return page

    @staticmethod
    def attach(path: str) -> RowPage:
        """Open an existing file exclusively and reinitialise its locks."""
        page = RowPage.over(Arena.own(path))
        page._make_locks()
        return page

    @staticmethod
    def over(arena: Arena) -> RowPage:
        """Return the row lists in an existing mapping, without modifying it."""
        geometry = layout.read(arena, KIND, LAYOUT).geometry
        page = RowPage(arena, geometry[0], geometry[1])
        layout.refuse_if(arena, page._list_at(page.lists) != arena.size)
        return page

    def generation(self, number: int) -> int:
        """Return a counter that changes whenever the list is published; 0 if it never was."""
        return self.arena.u32(self._list_at(number) + _GENERATION)

    def publish(self, number: int, rows: Rows) -> None:
        """Replace a list. If the rows do not fit, raise ShmError and keep the old list."""
        self.publish_packed(number, pack(rows))

    def publish_packed(self, number: int, data: bytes) -> None:
        """Replace a list with rows that `pack` has already encoded."""
        if len(data) > self.room:
            raise ShmError(
                f"{self.arena.path}: a list of {len(data)} bytes exceeds the limit of {self.room}"
            )
        at = self._list_at(number)
        if self.arena.lock(at):
            self.arena.adopt(at)  # no repair needed: the generation is stored last
        try:
            generation = self.arena.u32(at + _GENERATION) % 0xFFFF_FFFE + 1
            half = self._half_at(at, generation)
            self.arena.put_u32(half, len(data))
            self.arena.put(half + _HALF_HEAD, data)
            self.arena.put_u64(half + 8, fold(data, generation))
            self.arena.put_u32(at + _GENERATION, generation)  # commit point
        finally:
            self.arena.unlock(at)

    def read(self, number: int) -> tuple[int, list[list[bytes | None]]] | None:
        """Return a list's generation and rows, or None if it is changing or corrupt."""
        found = self.read_packed(number)
        return None if found is None else (found[0], list(unpacked(found[1])))

    def read_packed(self, number: int) -> tuple[int, bytes] | None:
        """Return a list's generation and encoded rows, or None if it is changing or corrupt."""
        at = self._list_at(number)
        generation = self.arena.u32(at + _GENERATION)
        if generation == 0:
            return 0, pack([])
        half = self._half_at(at, generation)
        length = self.arena.u32(half)
        if length > self.room:
            return None
        data = self.arena.copy(half + _HALF_HEAD, length)
        whole = fold(data, generation) == self.arena.u64(half + 8)
        if not whole or self.arena.u32(at + _GENERATION) != generation:
            return None
        return generation, data

    def close(self) -> None:
        """Unmap the file."""
        self.arena.close()

    def _make_locks(self) -> None:
        for number in range(self.lists):
            self.arena.make_lock(self._list_at(number))

    def _list_at(self, number: int) -> int:
        if not 0 <= number <= self.lists:
            raise ShmError(f"there is no list {number}")
        return _LISTS_AT + number * (layout.LINE + 2 * (_HALF_HEAD + self.room))

    def _half_at(self, at: int, generation: int) -> int:
        return at + layout.LINE + generation % 2 * (_HALF_HEAD + self.room)


def pack(rows: Rows) -> bytes:
    """Encode rows as bytes, preceded by the row count."""
    return len(rows).to_bytes(4, "little") + packed(rows)


def packed(rows: Iterable[Row]) -> bytes:
    """Encode rows as bytes without the row count, as a piece of the `pack` format."""
    pieces = []
    for row in rows:
        pieces.append(len(row).to_bytes(4, "little"))
        for value in row:
            length = NONE if value is None else len(value)
            pieces += (length.to_bytes(4, "little"), value or b"")
    return b"".join(pieces)


def unpacked(data: bytes) -> Iterator[list[bytes | None]]:
    """Yield the rows from data that `pack` encoded."""
    words = memoryview(data)
    at = 4
    for _ in range(int.from_bytes(words[:4], "little")):
        fields = int.from_bytes(words[at : at + 4], "little")
        at += 4
        row: list[bytes | None] = []
        for _ in range(fields):
            length = int.from_bytes(words[at : at + 4], "little")
            at += 4
            if length == NONE:
                row.append(None)
            else:
                row.append(data[at : at + length])
                at += length
        yield row
