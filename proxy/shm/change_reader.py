"""A cursor for reading the change ring, the shared log of committed table writes."""

from __future__ import annotations

import cython

from proxy.shm.changes import (
    ENTRY_ANY_RECORD_IN_STRIPE_CHANGED,
    ENTRY_NOT_YET_WRITTEN,
    ENTRY_OVERWRITTEN,
    ENTRY_SKIPPED,
    ChangeLogRingBuffer,
    change_log_entry_size_in_slots,
)

STALLED_WRITER_TIMEOUT_MS = 20  # wait for a stalled writer to publish a reserved entry
_ENTRY_OVERWRITTEN = ENTRY_OVERWRITTEN
_ENTRY_SKIPPED = ENTRY_SKIPPED
_ENTRY_ANY_RECORD_IN_STRIPE_CHANGED = ENTRY_ANY_RECORD_IN_STRIPE_CHANGED
_ENTRY_NOT_YET_WRITTEN = ENTRY_NOT_YET_WRITTEN
_STALLED_WRITER_TIMEOUT_MS = STALLED_WRITER_TIMEOUT_MS


@cython.freelist(256)
@cython.cclass
class TableChange:
    """A notification that a record in a shared table has been written.

    It names the table and the key. If `lock_stripe_index` is 0 or more, any record in that stripe
    (a group of buckets that share one lock) may have changed.
    """

    __slots__ = ("key", "lock_stripe_index", "table")

    table: int
    key: bytes
    lock_stripe_index: int

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, TableChange):
            return NotImplemented
        return (self.table, self.key, self.lock_stripe_index) == (other.table, other.key, other.lock_stripe_index)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"<Change of {self.key or self.lock_stripe_index!r} in table {self.table}>"


def make_change_log_entry(table: int, key: bytes, lock_stripe: int = -1) -> TableChange:
    """Create a `TableChange`, the notification that a record in a shared table was written.

    The constructor is bypassed for speed, because every REGISTER needs such an object.

    If `lock_stripe` is 0 or more, any record under the lock with that index may have changed.
    """
    change = TableChange.__new__(TableChange)
    change.table = table
    change.key = key
    change.lock_stripe_index = lock_stripe
    return change


class TableChangeLogReader:
    """One process's read position in the change ring, the shared log of table writes.

    If writers overwrite entries before they are read, `has_missed_changes` is set until
    `skip_to_ring_head` is called.
    """

    def __init__(self, ring: ChangeLogRingBuffer) -> None:
        self.ring = ring
        self.position = ring.head_position
        self.has_missed_changes = False
        self._last_seen_count_of_lost_changes = ring.lost_change_count
        self._writer_stalled_since_ms = -1

    def skip_to_ring_head(self) -> None:
        """Discard all unread entries of the shared change log, and clear `has_missed_changes`.

        Call this before rereading the tables in full, so that no change made during the reread is
        missed.
        """
        self._last_seen_count_of_lost_changes = self.ring.lost_change_count
        self.position = self.ring.head_position
        self.has_missed_changes = False
        self._writer_stalled_since_ms = -1

    def read_next_changes(self, limit: int, now_ms: int) -> list[TableChange]:
        """Return the next unread table changes from the shared change log, at most `limit`.

        Fewer are returned if the log has no more entries, or if writers have overwritten unread
        ones.
        """
        table_changes: list[TableChange] = []
        ring = self.ring
        while len(table_changes) < limit:
            state = self.read_next_entry(now_ms)
            if state in (_ENTRY_NOT_YET_WRITTEN, _ENTRY_OVERWRITTEN):
                break
            if state == _ENTRY_ANY_RECORD_IN_STRIPE_CHANGED:
                stripe = int.from_bytes(ring.last_read_key, "little")
                table_changes.append(make_change_log_entry(ring.last_read_table_id, b"", stripe))
            else:
                table_changes.append(make_change_log_entry(ring.last_read_table_id, ring.last_read_key))
        return table_changes

    def read_next_entry(self, now_ms: int) -> int:
        """Read the next entry of the shared log of table writes and return one of these codes.

        - `ENTRY_RECORD_CHANGED`: one record has changed.
        - `ENTRY_ANY_RECORD_IN_STRIPE_CHANGED`: any record under one lock (a stripe) may have
        changed.
        - `ENTRY_NOT_YET_WRITTEN`: there is no new entry.
        - `ENTRY_OVERWRITTEN`: entries were lost before this reader could read them.

        The entry's table and key are left in `ring.last_read_table_id` and `ring.last_read_key`.
        """
        ring = self.ring
        if ring.lost_change_count != self._last_seen_count_of_lost_changes:
            self.has_missed_changes = True
        while not self.has_missed_changes:
            state = ring.read_entry(self.position)
            if state == _ENTRY_OVERWRITTEN:
                self.has_missed_changes = True
            elif state == _ENTRY_NOT_YET_WRITTEN:
                if self.position == ring.head_position or not self._has_stalled_writer_timed_out(now_ms):
                    return _ENTRY_NOT_YET_WRITTEN
                # on the next read it is either skipped or published
                ring.skip_incomplete_entry(self.position)
            else:
                self.position = ring.next_read_position
                self._writer_stalled_since_ms = -1
                if state != _ENTRY_SKIPPED:
                    return state
        return _ENTRY_OVERWRITTEN

    def skip_own_change(self, key: bytes, end_position: int) -> bool:
        """Skip the change log entry for a write that this process made itself.

        `key` is the record's key and `end_position` is the log position after the entry. Return
        False and do nothing if that entry is not the next unread one.
        """
        if self.position + change_log_entry_size_in_slots(key) != end_position:
            return False
        self.position = end_position
        return True

    def _has_stalled_writer_timed_out(self, now_ms: int) -> bool:
        if self._writer_stalled_since_ms < 0:
            self._writer_stalled_since_ms = now_ms
        return now_ms - self._writer_stalled_since_ms >= _STALLED_WRITER_TIMEOUT_MS
