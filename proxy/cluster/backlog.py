"""Replication backlog: the keys of recently changed local records, in the order of the changes
(rule R10 in ARCHITECTURE.md).

It stores keys rather than values, so a frequently changed record is sent only once.

An entry is the table ID (u8), the key length (u16) and the key. Entries are packed into byte arrays
because a busy node adds 100,000 per second and rarely reads one back.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque

import cython

from proxy.sip.bytes_builder import BytesBuilder

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, put_u16

BacklogEntry = tuple[int, bytes]  # table, key

_ENTRY_HEADER_BYTES = 3
_EMPTY_ENTRY_HEADER = bytes(_ENTRY_HEADER_BYTES)
# entries per chunk (the last batch may exceed it); a chunk is searched linearly
_ENTRIES_PER_CHUNK = 1_024


class ReplicationBacklog:
    """Bounded log of recently changed record keys, from which a lagging peer can catch up.

    It holds the last `capacity` local changes. The position of a change is the number of changes
    before it in this node's current epoch (process run).
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.next_change_position = 0
        self.oldest_change_position = 0  # the oldest position from which a peer can resume
        self._entry_chunks: deque[bytearray] = deque()
        # the position of each chunk's first entry
        self._chunk_start_positions: deque[int] = deque()

    def extend(self, encoded_entries: bytes, count: int) -> None:
        """Append `count` encoded keys of changed records to the replication backlog.

        The oldest entries are discarded when the capacity is exceeded.
        """
        if not self._entry_chunks or self.next_change_position - self._chunk_start_positions[-1] >= _ENTRIES_PER_CHUNK:
            self._entry_chunks.append(bytearray())
            self._chunk_start_positions.append(self.next_change_position)
        self._entry_chunks[-1] += encoded_entries
        self.next_change_position += count
        self.oldest_change_position = max(self.oldest_change_position, self.next_change_position - self.capacity)
        while len(self._chunk_start_positions) > 1 and self._chunk_start_positions[1] <= self.oldest_change_position:
            self._chunk_start_positions.popleft()
            self._entry_chunks.popleft()

    def add(self, table: int, key: bytes) -> None:
        """Append the table ID and key of one changed record to the replication backlog."""
        self.extend(encode_backlog_entry(table, key), 1)

    def mark_changes_lost(self) -> None:
        """Record that local changes were missed, so that every peer must resync with a snapshot.

        No peer can resume from an earlier backlog position afterwards.
        """
        self.add(0, b"")
        self.oldest_change_position = self.next_change_position

    def changes_since(self, position: int, limit: int) -> list[BacklogEntry]:
        """Return up to `limit` changed record keys, starting at backlog position `position`.

        The position must still be in the backlog, that is, not lower than `oldest_change_position`.
        """
        if position < self.oldest_change_position:
            raise IndexError(f"position {position} has left the backlog")
        changes: list[BacklogEntry] = []
        limit = min(limit, self.next_change_position - position)
        chunk_index = bisect_right(self._chunk_start_positions, position) - 1
        while len(changes) < limit:
            skipped = max(0, position - self._chunk_start_positions[chunk_index])
            changes += decode_backlog_entries(bytes(self._entry_chunks[chunk_index]), skipped, limit - len(changes))
            chunk_index += 1
        return changes


def encode_backlog_entry(table: int, key: bytes) -> bytes:
    """Encode a changed record's table ID and key as an entry for the replication backlog."""
    draft = BytesBuilder()
    append_backlog_entry(draft, table, key)
    return draft.to_bytes()


def append_backlog_entry(buffer: BytesBuilder, table: int, key: bytes) -> int:
    """Append a changed record's table ID and key to `buffer`, encoded as an entry of the replication backlog."""
    offset = buffer.length
    buffer.add(_EMPTY_ENTRY_HEADER)
    p = buffer.buffer
    p[offset] = table
    put_u16(p, offset + 1, len(key))
    buffer.add(key)
    return 0


def decode_backlog_entries(encoded_entries: bytes, skip_count: int, limit: int) -> list[BacklogEntry]:
    """Decode up to `limit` entries of the replication backlog, the log of recently changed records.

    Each entry is the (table ID, key) of one record. The first `skip_count` entries are skipped.
    """
    p = encoded_entries
    size = len(encoded_entries)
    offset = 0
    entries: list[BacklogEntry] = []
    while offset < size and len(entries) < limit:
        key_at = offset + _ENTRY_HEADER_BYTES
        end = key_at + get_u16(p, offset + 1)
        if skip_count:
            skip_count -= 1
        else:
            entries.append((p[offset], encoded_entries[key_at:end]))
        offset = end
    return entries
