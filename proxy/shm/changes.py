"""The change ring: a ring buffer in shared memory that logs the table and key of every write, for
replication and database storage (rule R10 in ARCHITECTURE.md).

A writer appends an entry during its commit (about 50 ns), without a lock and without waiting for
readers. An entry holds a key, never a value. Each reader has its own cursor and fetches the records
that the entries name. A reader that has lost entries must do a full resync.

Layout, by byte offset:

- 4096: u64 head
- 4160: u64 number of changes that could not be logged
- 4224: four readers of 64 bytes each: u32 sleeping flag, and at 8 u64 done position
- 8192: slots of 64 bytes

The first slot of an entry has u64 (position << 2) + state, u32 checksum, u16 table, u16 key length
and 48 bytes of the key. The states are 1 (published), 2 (continuation) and 3 (skipped). A
continuation slot has the same first word and 56 more bytes of the key. Key length 0xFFFF means that
the key is a stripe number.

A writer reserves slots by advancing the head, fills them, and publishes the first one with a
compare-and-swap. Positions never wrap; a slot's index is its position modulo the number of slots. A
reader that finds a later position or a wrong checksum has been overrun.

A reader marks a reserved slot as skipped (by compare-and-swap) if it is not published within 20 ms.
If the writer was only stalled, its own swap fails and it appends the entry again. If it died, it
held the stripe lock, and the next holder logs the whole stripe. So a kill at any instruction loses
no change; `tests/shm/test_changes.py` tries every crash point. A writer that stalls for a whole lap
of the ring forces all readers to resync.

Each reader publishes a *done* position. The storage process sets it to what the database has
stored.
"""

from __future__ import annotations

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena, hash64

_MASK32 = 0xFFFFFFFF  # Cython would compile a literal this large to a Python int
FILE_TYPE_TAG = b"changes"
FILE_LAYOUT_DESCRIPTION = (
    "head | lost | readers: sleeping done | units of 64: "
    "u64 position << 2 + state, u32 check, u16 table, u16 key length, 48 of the key, or "
    "u64 position << 2 + state, 56 of the key"
)
KEY_LENGTH_MARKING_LOCK_STRIPE = 0xFFFF  # special key length: the key is a stripe number
MAX_KEY_BYTES = 1_000
MAX_RING_READERS = 4
# Results of `ChangeLogRingBuffer.read_entry`.
ENTRY_NOT_YET_WRITTEN = 0  # no entry yet
ENTRY_RECORD_CHANGED = 1  # the key of a changed record
ENTRY_ANY_RECORD_IN_STRIPE_CHANGED = 2  # a stripe number: any of its records may have changed
ENTRY_SKIPPED = 3  # a skipped slot, or the continuation of a long key
ENTRY_OVERWRITTEN = 4  # the entry has been overwritten

_RING_HEAD_OFFSET = layout.HEADER_BYTES
_LOST_CHANGE_COUNT_OFFSET = _RING_HEAD_OFFSET + layout.CACHE_LINE_BYTES
_READER_STATES_OFFSET = _LOST_CHANGE_COUNT_OFFSET + layout.CACHE_LINE_BYTES
_PROCESSED_POSITION_OFFSET = 8
_MAX_RING_READERS = MAX_RING_READERS
_CACHE_LINE_BYTES = layout.CACHE_LINE_BYTES
_RING_DATA_OFFSET = 2 * layout.HEADER_BYTES
_RING_SLOT_BYTES = 64
_ENTRY_CHECKSUM_OFFSET = 8
_ENTRY_TABLE_ID_OFFSET = 12
_ENTRY_KEY_LENGTH_OFFSET = 14
_ENTRY_KEY_OFFSET = 16
_KEY_BYTES_IN_FIRST_SLOT = 48
_KEY_BYTES_IN_CONTINUATION_SLOT = 56
_RING_SLOT_PUBLISHED = 1
_RING_SLOT_CONTINUATION = 2
_RING_SLOT_SKIPPED = 3
_KEY_LENGTH_MARKING_LOCK_STRIPE = KEY_LENGTH_MARKING_LOCK_STRIPE
_MAX_KEY_BYTES = MAX_KEY_BYTES
_ENTRY_NOT_YET_WRITTEN = ENTRY_NOT_YET_WRITTEN
_ENTRY_RECORD_CHANGED = ENTRY_RECORD_CHANGED
_ENTRY_ANY_RECORD_IN_STRIPE_CHANGED = ENTRY_ANY_RECORD_IN_STRIPE_CHANGED
_ENTRY_SKIPPED = ENTRY_SKIPPED
_ENTRY_OVERWRITTEN = ENTRY_OVERWRITTEN
_MAX_APPEND_ATTEMPTS = 8
_RING_SLOT_STATE_BIT_COUNT = 2


class ChangeLogRingBuffer:
    """A lock-free ring buffer in shared memory that logs which table records were written.

    Other processes read it to replicate the records or store them in a database. Positions count
    64-byte slots and never wrap.
    """

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self.last_read_table_id = 0  # set by the last `read_entry`
        self.last_read_key = b""
        self.next_read_position = 0
        self.last_appended_position = 0  # position after this process's last entry
        self._cached_head_position = 0  # cached head, to avoid reading a contended cache line
        self.ring_slot_count = (arena.size - _RING_DATA_OFFSET) // _RING_SLOT_BYTES

    @staticmethod
    def create(path: str | None = None, slot_count: int = 65_536) -> ChangeLogRingBuffer:
        """Create an empty change ring with room for `slot_count` 64-byte slots, a power of two. It
        is in anonymous shared memory if `path` is None.
        """
        if slot_count < 64 or slot_count & (slot_count - 1):
            raise ShmError(f"the change ring's size must be a power of two >= 64, not {slot_count}")
        total = _RING_DATA_OFFSET + slot_count * _RING_SLOT_BYTES
        arena = layout.allocate_shared_file(path, total)
        arena.cache_as_single_pages()
        # start at the second lap, so that unwritten slots precede every position
        arena.put_u64(_RING_HEAD_OFFSET, slot_count)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (slot_count,))
        return ChangeLogRingBuffer(arena)

    @staticmethod
    def from_shared_memory(arena: Arena) -> ChangeLogRingBuffer:
        """Return the change ring in an existing mapping, without modifying it."""
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        layout.raise_if_file_header_invalid(
            arena, _RING_DATA_OFFSET + header.sizes_and_offsets[0] * _RING_SLOT_BYTES != arena.size
        )
        return ChangeLogRingBuffer(arena)

    # -- writers ---------------------------------------------------------------------------------

    def append_change(self, table_id: int, key: bytes) -> int:
        """Add an entry to the shared change log which says that the record `key` of the table
        `table_id` was written. Return the log position after the entry.
        """
        return self._append(table_id, len(key), key)

    def mark_lock_stripe_dirty(self, table_id: int, stripe: int) -> int:
        """Log that any record in a stripe (the buckets that share one lock) may have changed.

        Return the ring position after the new entry.
        """
        return self._append(table_id, _KEY_LENGTH_MARKING_LOCK_STRIPE, stripe.to_bytes(4, "little"))

    def _append(self, table_id: int, key_length: int, key: bytes) -> int:
        size = len(key)
        if size > _MAX_KEY_BYTES:
            return self._record_lost_change()
        slot_count = change_log_entry_size_in_slots(key)
        for _attempt in range(_MAX_APPEND_ATTEMPTS):
            position = self.arena.fetch_add_u64(_RING_HEAD_OFFSET, slot_count)
            offset = self._ring_slot_offset(position)
            slot_header = self.arena.u64(offset)
            self.arena.put_u32(offset + _ENTRY_CHECKSUM_OFFSET, self._checksum(position, table_id, key_length, key))
            self.arena.put_u16(offset + _ENTRY_TABLE_ID_OFFSET, table_id)
            self.arena.put_u16(offset + _ENTRY_KEY_LENGTH_OFFSET, key_length)
            if slot_count == 1:
                self.arena.put(offset + _ENTRY_KEY_OFFSET, key)
            else:
                self._write_long_key(position, key)
            # commit point
            if slot_header >> _RING_SLOT_STATE_BIT_COUNT < position and self.arena.compare_swap_u64(
                offset, slot_header, position << _RING_SLOT_STATE_BIT_COUNT | _RING_SLOT_PUBLISHED
            ):
                self.last_appended_position = position + slot_count
                return position + slot_count
            if self.arena.u64(_RING_HEAD_OFFSET) > position + self.ring_slot_count:
                break  # this writer stalled for a whole lap and may have overwritten other entries
        return self._record_lost_change()

    def _write_long_key(self, position: int, key: bytes) -> int:
        self.arena.put(self._ring_slot_offset(position) + _ENTRY_KEY_OFFSET, key[:_KEY_BYTES_IN_FIRST_SLOT])
        copied = _KEY_BYTES_IN_FIRST_SLOT
        while copied < len(key):
            position += 1
            offset = self._ring_slot_offset(position)
            self.arena.put(offset + 8, key[copied : copied + _KEY_BYTES_IN_CONTINUATION_SLOT])
            self.arena.put_u64(offset, position << _RING_SLOT_STATE_BIT_COUNT | _RING_SLOT_CONTINUATION)
            copied += _KEY_BYTES_IN_CONTINUATION_SLOT
        return 0

    def _record_lost_change(self) -> int:
        """Record that a table write could not be entered into this change log.

        Readers see the count of lost changes increase and then reread all tables. Return the new
        end position of the log.
        """
        self.arena.add_u64(_LOST_CHANGE_COUNT_OFFSET, 1)
        self.last_appended_position = self.arena.fetch_add_u64(_RING_HEAD_OFFSET, 1) + 1
        return self.last_appended_position

    # -- readers ---------------------------------------------------------------------------------

    @property
    def head_position(self) -> int:
        """The position in the shared change log at which the next entry will be written. A reader
        that wants only future changes starts here.
        """
        return self.arena.u64(_RING_HEAD_OFFSET)

    @property
    def lost_change_count(self) -> int:
        """The number of table writes that could not be entered into this change log."""
        return self.arena.u64(_LOST_CHANGE_COUNT_OFFSET)

    def read_entry(self, position: int) -> int:
        """Read the change ring entry at `position` and return one of these codes.

        - `ENTRY_RECORD_CHANGED`: sets the attributes `last_read_table_id`, `last_read_key` and
        `next_read_position`.
        - `ENTRY_ANY_RECORD_IN_STRIPE_CHANGED`: sets the same attributes. The key is the number of a
          stripe (the buckets that share one lock) in which any record may have changed.
        - `ENTRY_SKIPPED`: sets only `next_read_position`.
        - `ENTRY_NOT_YET_WRITTEN`: no writer has published an entry there yet.
        - `ENTRY_OVERWRITTEN`: the entry has been overwritten by a newer one.
        """
        if position >= self._cached_head_position:
            self._cached_head_position = self.arena.u64(_RING_HEAD_OFFSET)
            if position >= self._cached_head_position:
                return _ENTRY_NOT_YET_WRITTEN
        offset = self._ring_slot_offset(position)
        slot_header = self.arena.u64(offset)
        if slot_header >> _RING_SLOT_STATE_BIT_COUNT != position:
            return (
                _ENTRY_OVERWRITTEN if slot_header >> _RING_SLOT_STATE_BIT_COUNT > position else _ENTRY_NOT_YET_WRITTEN
            )
        self.next_read_position = position + 1
        if slot_header & 3 != _RING_SLOT_PUBLISHED:
            return _ENTRY_SKIPPED
        table = self.arena.u16(offset + _ENTRY_TABLE_ID_OFFSET)
        length = self.arena.u16(offset + _ENTRY_KEY_LENGTH_OFFSET)
        size = 4 if length == _KEY_LENGTH_MARKING_LOCK_STRIPE else length
        if size > _MAX_KEY_BYTES:
            return _ENTRY_OVERWRITTEN
        key = self._read_key(position, size)
        if self.arena.u32(offset + _ENTRY_CHECKSUM_OFFSET) != self._checksum(position, table, length, key):
            return _ENTRY_OVERWRITTEN
        self.next_read_position = position + change_log_entry_size_in_slots(key)
        self.last_read_table_id = table
        self.last_read_key = key
        return (
            _ENTRY_ANY_RECORD_IN_STRIPE_CHANGED if length == _KEY_LENGTH_MARKING_LOCK_STRIPE else _ENTRY_RECORD_CHANGED
        )

    def skip_incomplete_entry(self, position: int) -> bool:
        """Skip a change log entry that a stalled or crashed writer reserved but never completed.

        Return True if the entry was marked as skipped. If its writer is still alive, it appends the
        entry again.
        """
        offset = self._ring_slot_offset(position)
        slot_header = self.arena.u64(offset)
        if slot_header >> _RING_SLOT_STATE_BIT_COUNT >= position:
            return False
        return self.arena.compare_swap_u64(
            offset, slot_header, position << _RING_SLOT_STATE_BIT_COUNT | _RING_SLOT_SKIPPED
        )

    def _read_key(self, position: int, size: int) -> bytes:
        key = self.arena.copy(self._ring_slot_offset(position) + _ENTRY_KEY_OFFSET, min(size, _KEY_BYTES_IN_FIRST_SLOT))
        copied = _KEY_BYTES_IN_FIRST_SLOT
        while copied < size:
            position += 1
            key += self.arena.copy(
                self._ring_slot_offset(position) + 8, min(size - copied, _KEY_BYTES_IN_CONTINUATION_SLOT)
            )
            copied += _KEY_BYTES_IN_CONTINUATION_SLOT
        return key

    def _ring_slot_offset(self, position: int) -> int:
        return _RING_DATA_OFFSET + (position & (self.ring_slot_count - 1)) * _RING_SLOT_BYTES

    def _checksum(self, position: int, table_id: int, key_length: int, key: bytes) -> int:
        return hash64(key, position << 32 | table_id << 16 | key_length) & _MASK32

    # -- reader wake-up and progress -------------------------------------------------------------

    def request_reader_wakeup(self, reader: int, cursor: int) -> bool:
        """Ask writers to wake the reader with the index `reader` when they log the next change.

        `cursor` is the reader's position. Return False, and withdraw the request, if there are
        already unread entries.
        """
        offset = self._reader_state_offset(reader)
        self.arena.put_u32(offset, 1)
        self.arena.fence()
        if self.arena.u64(_RING_HEAD_OFFSET) == cursor:
            return True
        self.arena.put_u32(offset, 0)
        return False

    def cancel_reader_wakeup(self, reader: int) -> int:
        """Cancel the request of the reader with the index `reader` to be woken by the next table write."""
        self.arena.put_u32(self._reader_state_offset(reader), 0)
        return 0

    def is_reader_sleeping(self, reader: int) -> bool:
        """Return True if a process that reads the change log has asked to be woken by the next write."""
        self.arena.fence()
        return self.arena.u32(self._reader_state_offset(reader)) != 0

    def set_processed_position(self, reader: int, position: int) -> int:
        """Record that a reader has processed all changes before `position` in this change log.

        `reader` is the index of the reading process. Depending on the reader, a change is processed
        once it has been written to the database or replicated.
        """
        self.arena.put_u64(self._reader_state_offset(reader) + _PROCESSED_POSITION_OFFSET, position)
        return 0

    def position_processed_by_reader(self, reader_index: int) -> int:
        """Return the position in this change log up to which a reader has processed all changes.

        `reader_index` is the index of the reading process. Depending on the reader, a change is
        processed once it has been written to the database or replicated.
        """
        return self.arena.u64(self._reader_state_offset(reader_index) + _PROCESSED_POSITION_OFFSET)

    def _reader_state_offset(self, reader: int) -> int:
        if reader >= _MAX_RING_READERS:
            raise ShmError(f"there is no reader {reader} of the change ring")
        return _READER_STATES_OFFSET + reader * _CACHE_LINE_BYTES


def change_log_entry_size_in_slots(key: bytes) -> int:
    """Return how many 64-byte slots the change log entry for a record key occupies."""
    size = len(key)
    return (
        1
        if size <= _KEY_BYTES_IN_FIRST_SLOT
        else 1
        + (size - _KEY_BYTES_IN_FIRST_SLOT + _KEY_BYTES_IN_CONTINUATION_SLOT - 1) // _KEY_BYTES_IN_CONTINUATION_SLOT
    )
