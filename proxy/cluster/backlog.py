"""Replication backlog: the keys of recent local changes, in order (R10).

It stores keys rather than values, so a frequently changed record is sent only once.

An entry is the table ID (u8), the key length (u16) and the key. Entries are packed into byte arrays
because a busy node adds 100,000 per second and rarely reads one back.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque

import cython

from proxy.sip.draft import BytesBuilder

if not cython.compiled:
    from proxy.shm.words import get_u16, put_u16

BacklogEntry = tuple[int, bytes]  # table, key

ENTRY_HEADER_BYTES = 3
_HEAD = bytes(ENTRY_HEADER_BYTES)
PAGE_ENTRIES = 1_024  # entries per page (the last batch may exceed it); a page is searched linearly


class ReplicationBacklog:
    """Bounded log of recently changed record keys, from which a lagging peer can catch up.

    It holds the last `capacity` local changes. The position of a change is the number of changes
    before it in this node's current epoch (process run).
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.head = 0
        self.tail = 0  # the oldest position from which a peer can resume
        self._pages: deque[bytearray] = deque()
        self._starts: deque[int] = deque()  # the position of each page's first entry

    def extend(self, notes: bytes, count: int) -> None:
        """Append `count` encoded keys of changed records to the replication backlog.

        The oldest entries are discarded when the capacity is exceeded.
        """
        if not self._pages or self.head - self._starts[-1] >= PAGE_ENTRIES:
            self._pages.append(bytearray())
            self._starts.append(self.head)
        self._pages[-1] += notes
        self.head += count
        self.tail = max(self.tail, self.head - self.capacity)
        while len(self._starts) > 1 and self._starts[1] <= self.tail:
            self._starts.popleft()
            self._pages.popleft()

    def add(self, table: int, key: bytes) -> None:
        """Append the entry for one changed record."""
        self.extend(encode_backlog_entry(table, key), 1)

    def mark_changes_lost(self) -> None:
        """Record that local changes were missed, so that every peer must resync with a snapshot.

        No peer can resume from an earlier backlog position afterwards.
        """
        self.add(0, b"")
        self.tail = self.head

    def changes_since(self, position: int, limit: int) -> list[BacklogEntry]:
        """Return up to `limit` changed record keys, starting at backlog position `position`.

        The position must still be in the backlog, that is, not lower than `tail`.
        """
        if position < self.tail:
            raise IndexError(f"position {position} has left the backlog")
        found: list[BacklogEntry] = []
        limit = min(limit, self.head - position)
        number = bisect_right(self._starts, position) - 1
        while len(found) < limit:
            skipped = max(0, position - self._starts[number])
            found += decode_backlog_entries(bytes(self._pages[number]), skipped, limit - len(found))
            number += 1
        return found


def encode_backlog_entry(table: int, key: bytes) -> bytes:
    """Return the encoded backlog entry for a table and key."""
    draft = BytesBuilder()
    append_backlog_entry(draft, table, key)
    return draft.to_bytes()


def append_backlog_entry(to: BytesBuilder, table: int, key: bytes) -> int:
    """Append an encoded backlog entry to the buffer `to`."""
    at = to.used
    to.add(_HEAD)
    p = to.buffer
    p[at] = table
    put_u16(p, at + 1, len(key))
    to.add(key)
    return 0


def decode_backlog_entries(notes: bytes, skipped: int, limit: int) -> list[BacklogEntry]:
    """Decode up to `limit` backlog entries, skipping the first `skipped`."""
    p = notes
    size = len(notes)
    at = 0
    found: list[BacklogEntry] = []
    while at < size and len(found) < limit:
        key_at = at + ENTRY_HEADER_BYTES
        end = key_at + get_u16(p, at + 1)
        if skipped:
            skipped -= 1
        else:
            found.append((p[at], notes[key_at:end]))
        at = end
    return found
