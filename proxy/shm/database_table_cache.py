"""Shared copies of small database tables (domains, addresses) that every worker caches.

One process publishes a complete list, and workers poll for a new one once a second. Each list is
double-buffered and switched with a single store, so a crash during publishing leaves the old list.
A restarted server, or one whose database is unreachable, continues with the last list.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena, hash64

FILE_TYPE_TAG = b"rows"
FILE_LAYOUT_DESCRIPTION = "list: lock generation | 2 halves: length checksum bytes; rows: count, then length + bytes"
_NULL_FIELD_LENGTH = 0xFFFFFFFF  # length value that encodes NULL

_ROW_LISTS_OFFSET = layout.HEADER_BYTES
_LIST_GENERATION_OFFSET = layout.LOCK_BYTES
_LENGTH_AND_CHECKSUM_BYTES = 16

DatabaseRow = Sequence[bytes | None]
DatabaseRows = Sequence[DatabaseRow]


class SharedDatabaseTableCache:
    """Copies of small database tables, such as `domain`, in shared memory for all workers.

    Each table is stored as one list of rows, of at most `max_list_bytes` bytes. The number of lists
    is fixed.
    """

    def __init__(self, arena: Arena, list_count: int, max_list_bytes: int) -> None:
        self.arena = arena
        self.list_count = list_count
        self.max_list_bytes = max_list_bytes

    @staticmethod
    def create(path: str | None, list_count: int, max_list_bytes: int) -> SharedDatabaseTableCache:
        """Create the shared memory file for `list_count` database table copies of up to `max_list_bytes` each."""
        max_list_bytes = (max_list_bytes + 63) & ~63
        size = _ROW_LISTS_OFFSET + list_count * (
            layout.CACHE_LINE_BYTES + 2 * (_LENGTH_AND_CHECKSUM_BYTES + max_list_bytes)
        )
        arena = layout.allocate_shared_file(path, size)
        row_lists = SharedDatabaseTableCache(arena, list_count, max_list_bytes)
        row_lists._init_locks()
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (list_count, max_list_bytes))
        return row_lists

    @staticmethod
    def open_and_recover(path: str) -> SharedDatabaseTableCache:
        """Open an existing file of database table copies exclusively and reinitialise its locks."""
        row_lists = SharedDatabaseTableCache.from_shared_memory(Arena.open_exclusive(path))
        row_lists._init_locks()
        return row_lists

    @staticmethod
    def from_shared_memory(arena: Arena) -> SharedDatabaseTableCache:
        """Attach to the database table copies in an existing shared memory mapping, without modifying them."""
        geometry = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION).sizes_and_offsets
        row_lists = SharedDatabaseTableCache(arena, geometry[0], geometry[1])
        layout.raise_if_file_header_invalid(arena, row_lists._list_offset(row_lists.list_count) != arena.size)
        return row_lists

    def table_version(self, table_index: int) -> int:
        """Return the version number of the shared copy of a database table.

        The version changes whenever the rows are replaced. It is 0 if they were never stored.
        """
        return self.arena.u32(self._list_offset(table_index) + _LIST_GENERATION_OFFSET)

    def publish_rows(self, table_index: int, rows: DatabaseRows) -> None:
        """Replace the shared copy of a database table.

        If the rows do not fit, raise ShmError and keep the old ones.
        """
        self.publish_encoded_rows(table_index, pack_rows(rows))

    def publish_encoded_rows(self, table_index: int, data: bytes) -> None:
        """Replace the shared copy of a database table with rows already encoded by `pack_rows`."""
        if len(data) > self.max_list_bytes:
            raise ShmError(f"{self.arena.path}: a list of {len(data)} bytes exceeds the limit of {self.max_list_bytes}")
        offset = self._list_offset(table_index)
        if self.arena.lock(offset):
            self.arena.mark_consistent(offset)  # no repair needed: the generation is stored last
        try:
            generation = self.arena.u32(offset + _LIST_GENERATION_OFFSET) % 0xFFFF_FFFE + 1
            buffer_offset = self._buffer_offset(offset, generation)
            self.arena.put_u32(buffer_offset, len(data))
            self.arena.put(buffer_offset + _LENGTH_AND_CHECKSUM_BYTES, data)
            self.arena.put_u64(buffer_offset + 8, hash64(data, generation))
            self.arena.put_u32(offset + _LIST_GENERATION_OFFSET, generation)  # commit point
        finally:
            self.arena.unlock(offset)

    def read_rows(self, table_index: int) -> tuple[int, list[list[bytes | None]]] | None:
        """Return the version and rows of the shared database table copy at `table_index`.

        Return None if the copy is being replaced or is corrupt.
        """
        encoded = self.read_encoded_rows(table_index)
        return None if encoded is None else (encoded[0], list(unpack_rows(encoded[1])))

    def read_encoded_rows(self, table_index: int) -> tuple[int, bytes] | None:
        """Return the version and the rows of a shared database table copy, without decoding them.

        `table_index` selects the table. Return None if the copy is being replaced or is corrupt.
        """
        offset = self._list_offset(table_index)
        generation = self.arena.u32(offset + _LIST_GENERATION_OFFSET)
        if generation == 0:
            return 0, pack_rows([])
        buffer_offset = self._buffer_offset(offset, generation)
        length = self.arena.u32(buffer_offset)
        if length > self.max_list_bytes:
            return None
        data = self.arena.copy(buffer_offset + _LENGTH_AND_CHECKSUM_BYTES, length)
        is_intact = hash64(data, generation) == self.arena.u64(buffer_offset + 8)
        if not is_intact or self.arena.u32(offset + _LIST_GENERATION_OFFSET) != generation:
            return None
        return generation, data

    def close(self) -> None:
        """Unmap the file."""
        self.arena.close()

    def _init_locks(self) -> None:
        for list_index in range(self.list_count):
            self.arena.init_lock(self._list_offset(list_index))

    def _list_offset(self, table_index: int) -> int:
        if not 0 <= table_index <= self.list_count:
            raise ShmError(f"there is no list {table_index}")
        return _ROW_LISTS_OFFSET + table_index * (
            layout.CACHE_LINE_BYTES + 2 * (_LENGTH_AND_CHECKSUM_BYTES + self.max_list_bytes)
        )

    def _buffer_offset(self, offset: int, generation: int) -> int:
        return offset + layout.CACHE_LINE_BYTES + generation % 2 * (_LENGTH_AND_CHECKSUM_BYTES + self.max_list_bytes)


def pack_rows(rows: DatabaseRows) -> bytes:
    """Serialize database rows for storage in shared memory. The result starts with the number of rows."""
    return len(rows).to_bytes(4, "little") + pack_row_chunk(rows)


def pack_row_chunk(rows: Iterable[DatabaseRow]) -> bytes:
    """Encode a batch of database rows, so that a long list can be serialized in several steps.

    The result of `pack_rows` is the row count followed by such chunks.
    """
    pieces = []
    for row in rows:
        pieces.append(len(row).to_bytes(4, "little"))
        for value in row:
            length = _NULL_FIELD_LENGTH if value is None else len(value)
            pieces += (length.to_bytes(4, "little"), value or b"")
    return b"".join(pieces)


def unpack_rows(data: bytes) -> Iterator[list[bytes | None]]:
    """Yield the rows from data that `pack_rows` encoded."""
    view = memoryview(data)
    offset = 4
    for _ in range(int.from_bytes(view[:4], "little")):
        fields = int.from_bytes(view[offset : offset + 4], "little")
        offset += 4
        row: list[bytes | None] = []
        for _ in range(fields):
            length = int.from_bytes(view[offset : offset + 4], "little")
            offset += 4
            if length == _NULL_FIELD_LENGTH:
                row.append(None)
            else:
                row.append(data[offset : offset + length])
                offset += length
        yield row
