"""Digest replay protection: the nonce counts (`nc`) seen for each nonce (RFC 7616 §3.4).

The table has a fixed number of buckets, each with a robust lock and ten slots. A nonce belongs to
one bucket. When the bucket is full, its oldest nonce is evicted and the bucket records that nonce's
issue time. An unknown nonce that is at least as old is treated as expired, and the phone gets a new
one.

If the clock is set back, all new nonces look older than the stored ones, and authentication would
fail until the clock caught up. Entries more than a minute in the future are therefore discarded.

The file `nonces.table` has a header with its creation time, followed by buckets of 512 bytes. A
bucket starts with a cache line that holds the lock, the issue time of the newest evicted nonce (u64
ms) and the number of nonces evicted while still valid (u64). Ten slots of 40 bytes follow:

- 0: u64 serial (0: free); stored last for a new nonce and cleared first for an old one
- 8: u64 issue time in ms
- 16: u32 highest `nc` used
- 20: u32 time of that use, in seconds
- 24: u64 window: bit n is set if nc - 1 - n was used; all ones while `nc` is being raised
- 32: u64 hash of the request that used that `nc`, to recognise its retransmissions

The stores are ordered so that a crash can only make a nonce look more used than it was. The phone
is then challenged once more.
"""

from __future__ import annotations

from typing import NamedTuple

from proxy.shm import layout
from proxy.shm.arena import Arena

FILE_TYPE_TAG = b"nonces"
FILE_LAYOUT_DESCRIPTION = "set 512: lock forgotten_ms evicted; 10 places 40: serial issued_ms nc used_s window twin"
SLOTS_PER_BUCKET = 10
NONCE_ACCEPTED = 0
NONCE_REPLAYED = 1
NONCE_TOO_OLD = 2
NONCE_ACCEPTED_WITH_EVICTION = 3  # accepted, and a valid nonce in the same bucket was evicted
RETRANSMISSION_WINDOW_S = 32  # RFC 3261 §17: no request is retransmitted for longer than 64*T1

_BUCKETS_OFFSET = layout.HEADER_BYTES
_BUCKET_BYTES = 512
_NEWEST_EVICTED_ISSUE_TIME_OFFSET = layout.LOCK_BYTES
_EVICTION_COUNT_OFFSET = layout.LOCK_BYTES + 8
_BUCKET_SLOTS_OFFSET = layout.CACHE_LINE_BYTES
_SLOT_BYTES = 40
_SLOTS_PER_BUCKET = SLOTS_PER_BUCKET
# Field offsets within a slot.
_ISSUE_TIME_OFFSET = 8
_HIGHEST_NC_OFFSET = 16
_LAST_USE_TIME_OFFSET = 20
_USED_NC_BITMAP_OFFSET = 24  # bit n: nc - 1 - n was seen
_REQUEST_HASH_OFFSET = 32  # hash of the whole request that used the highest nonce count
# creation time of the table, in the header
_CREATION_TIME_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET
_MASK64 = 0xFFFFFFFFFFFFFFFF
_MASK32 = 0xFFFFFFFF
_U64_ONE = 1
_MAX_CLOCK_SKEW_S = 12  # a peer's nonce that is dated further ahead than this is rejected as stale
# a nonce is usually used within this time after it was issued
_TYPICAL_NONCE_AGE_AT_FIRST_USE_S = 2
_RETRANSMISSION_WINDOW_S = RETRANSMISSION_WINDOW_S
_NONCE_ACCEPTED = NONCE_ACCEPTED
_NONCE_REPLAYED = NONCE_REPLAYED
_NONCE_TOO_OLD = NONCE_TOO_OLD
_NONCE_ACCEPTED_WITH_EVICTION = NONCE_ACCEPTED_WITH_EVICTION


class NonceUsage(NamedTuple):
    """The nonce counts (`nc`) that have been used with one digest nonce, in a form that can be sent to another node."""

    serial: int
    issued_ms: int
    highest_nonce_count: int
    used_nc_bitmap: int


class NonceTable:
    """The shared table of used nonce counts, for digest replay protection."""

    def __init__(self, arena: Arena, bucket_count: int, lifetime_ms: int) -> None:
        self.arena = arena
        self.bucket_index_mask = bucket_count - 1
        self.lifetime_ms = lifetime_ms
        self.table_created_at_ms = arena.u64(_CREATION_TIME_OFFSET)
        arena.lock_wait_ns = 2_000_000

    @staticmethod
    def create(path: str | None, nonces: int, lifetime_ms: int, now_ms: int) -> NonceTable:
        """Create an empty replay protection table with room for at least `nonces` digest nonces.

        Nonces issued before `now_ms` are treated as already used. The table is in anonymous shared
        memory if `path` is None.
        """
        bucket_count = 1
        while bucket_count * SLOTS_PER_BUCKET < nonces:
            bucket_count *= 2
        size = _BUCKETS_OFFSET + bucket_count * _BUCKET_BYTES
        arena = layout.allocate_shared_file(path, size)
        arena.cache_as_single_pages()
        arena.put_u64(_CREATION_TIME_OFFSET, now_ms)
        for index in range(bucket_count):
            arena.init_lock(_BUCKETS_OFFSET + index * _BUCKET_BYTES)
        layout.write_file_header(
            arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (bucket_count, lifetime_ms), created_at=now_ms // 1000
        )
        return NonceTable(arena, bucket_count, lifetime_ms)

    @staticmethod
    def open_and_recover(path: str) -> NonceTable:
        """Open an existing nonce table exclusively and reinitialise its locks."""
        table = NonceTable.from_shared_memory(Arena.open_exclusive(path))
        for index in range(table.bucket_index_mask + 1):
            table.arena.init_lock(_BUCKETS_OFFSET + index * _BUCKET_BYTES)
        return table

    @staticmethod
    def from_shared_memory(arena: Arena) -> NonceTable:
        """Return the nonce table in an existing mapping, without modifying it."""
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        bucket_count = header.sizes_and_offsets[0]
        layout.raise_if_file_header_invalid(
            arena,
            bucket_count < 1
            or bucket_count & (bucket_count - 1) != 0
            or _BUCKETS_OFFSET + bucket_count * _BUCKET_BYTES != arena.size,
        )
        return NonceTable(arena, bucket_count, header.sizes_and_offsets[1])

    def check_and_record_nonce_count(
        self, nonce_serial: int, issued_at_ms: int, nonce_count: int, request_hash: int, now_s: int
    ) -> int:
        """Record that a request has used a nonce with this nonce count, to detect replays.

        Return `NONCE_ACCEPTED` on success, or `NONCE_ACCEPTED_WITH_EVICTION` if success required
        evicting another nonce. `NONCE_REPLAYED` means that this count was used before.
        `NONCE_TOO_OLD` means that the nonce is too old for the table to tell, so the phone needs a
        new one. A retransmission, recognised by `request_hash`, is accepted for 64*T1.
        """
        if issued_at_ms < self.table_created_at_ms and issued_at_ms < self._clamp_table_creation_time_ms(now_s):
            return _NONCE_TOO_OLD
        bucket_offset = self._bucket_offset_for_serial(nonce_serial)
        self._lock_bucket(bucket_offset)
        try:
            verdict = self._record_use_locked(
                bucket_offset, nonce_serial, issued_at_ms, nonce_count, request_hash, now_s
            )
            if verdict == _NONCE_TOO_OLD:
                self._drop_future_dated_nonces(bucket_offset, now_s)
                return self._record_use_locked(
                    bucket_offset, nonce_serial, issued_at_ms, nonce_count, request_hash, now_s
                )
            return verdict
        finally:
            self.arena.unlock(bucket_offset)

    def get_used_nonce_counts(self, nonce_serial_number: int) -> NonceUsage | None:
        """Return the usage state of a nonce, or None if it is not in the table."""
        bucket_offset = self._bucket_offset_for_serial(nonce_serial_number)
        self._lock_bucket(bucket_offset)
        try:
            offset = self._find_nonce_slot(bucket_offset, nonce_serial_number)
            if offset == 0:
                return None
            issued_ms, window = (
                self.arena.u64(offset + _ISSUE_TIME_OFFSET),
                self.arena.u64(offset + _USED_NC_BITMAP_OFFSET),
            )
            return NonceUsage(nonce_serial_number, issued_ms, self.arena.u32(offset + _HIGHEST_NC_OFFSET), window)
        finally:
            self.arena.unlock(bucket_offset)

    @property
    def capacity(self) -> int:
        """The maximum number of nonces that the table can hold."""
        return (self.bucket_index_mask + 1) * SLOTS_PER_BUCKET

    @property
    def occupied_slot_count(self) -> int:
        """The number of occupied slots, including those of expired nonces."""
        count = 0
        for index in range(self.bucket_index_mask + 1):
            first_slot = _BUCKETS_OFFSET + index * _BUCKET_BYTES + _BUCKET_SLOTS_OFFSET
            slot_offsets = range(first_slot, first_slot + SLOTS_PER_BUCKET * _SLOT_BYTES, _SLOT_BYTES)
            count += sum(self.arena.u64(offset) != 0 for offset in slot_offsets)
        return count

    @property
    def evicted_nonce_count(self) -> int:
        """The number of nonces that were evicted while still valid."""
        offsets = range(_BUCKETS_OFFSET, _BUCKETS_OFFSET + (self.bucket_index_mask + 1) * _BUCKET_BYTES, _BUCKET_BYTES)
        return sum(self.arena.u64(offset + _EVICTION_COUNT_OFFSET) for offset in offsets)

    def close(self) -> None:
        """Unmap the nonce table's shared memory."""
        self.arena.close()

    def _clamp_table_creation_time_ms(self, now_s: int) -> int:
        """Return the time in ms at which the nonce table was created.

        If that time is in the future because the clock was set back, it is moved to just before
        now. Otherwise all new nonces would look older than the table and be rejected.
        """
        if self.arena.u64(_CREATION_TIME_OFFSET) >= (now_s + 1) * 1000:
            self.arena.put_u64(_CREATION_TIME_OFFSET, (now_s - _TYPICAL_NONCE_AGE_AT_FIRST_USE_S) * 1000)
        self.table_created_at_ms = self.arena.u64(_CREATION_TIME_OFFSET)
        return self.table_created_at_ms

    # -- internals, called with the bucket's lock held ---------------------------------------------

    def _bucket_offset_for_serial(self, serial: int) -> int:
        return _BUCKETS_OFFSET + (serial & self.bucket_index_mask) * _BUCKET_BYTES

    def _lock_bucket(self, bucket_offset: int) -> int:
        if self.arena.lock(bucket_offset):
            # no repair needed: a crash can only overcount uses
            self.arena.mark_consistent(bucket_offset)
        return 0

    def _find_nonce_slot(self, bucket_offset: int, serial: int) -> int:
        offset = bucket_offset + _BUCKET_SLOTS_OFFSET
        for _ in range(_SLOTS_PER_BUCKET):
            if self.arena.u64(offset) == serial:
                return offset
            offset += _SLOT_BYTES
        return 0

    def _record_use_locked(
        self, bucket_offset: int, serial: int, issued_ms: int, nc: int, request_hash: int, now_s: int
    ) -> int:
        offset = self._find_nonce_slot(bucket_offset, serial)
        if offset == 0:
            return self._record_first_use(bucket_offset, serial, issued_ms, nc, request_hash, now_s)
        highest_nc = self.arena.u32(offset + _HIGHEST_NC_OFFSET)
        if nc > highest_nc:
            self._advance_nc(offset, highest_nc, nc)
        elif nc == highest_nc:
            is_same_request = self.arena.u64(offset + _REQUEST_HASH_OFFSET) == request_hash
            is_recent = now_s <= self.arena.u32(offset + _LAST_USE_TIME_OFFSET) + _RETRANSMISSION_WINDOW_S
            return _NONCE_ACCEPTED if is_same_request and is_recent else _NONCE_REPLAYED
        else:
            window_bit = highest_nc - nc - 1
            window = self.arena.u64(offset + _USED_NC_BITMAP_OFFSET)
            if window_bit > 63 or (window >> window_bit) & 1:
                return _NONCE_REPLAYED
            self.arena.put_u64(offset + _USED_NC_BITMAP_OFFSET, window | _U64_ONE << window_bit)
            return _NONCE_ACCEPTED
        self.arena.put_u32(offset + _LAST_USE_TIME_OFFSET, now_s & _MASK32)
        self.arena.put_u64(offset + _REQUEST_HASH_OFFSET, request_hash)
        return _NONCE_ACCEPTED

    def _advance_nc(self, offset: int, previous_nc: int, nc: int) -> int:
        """Record `nc` as the highest nonce count that has been used with a digest nonce.

        If the process crashes midway, all lower counts are left marked as used, so that no replay
        becomes possible.
        """
        nc_step = nc - previous_nc
        window = self.arena.u64(offset + _USED_NC_BITMAP_OFFSET)
        new_window = (window << nc_step) & _MASK64 if nc_step < 64 else 0
        if nc_step <= 64:
            new_window |= _U64_ONE << (nc_step - 1)
        self.arena.put_u64(offset + _REQUEST_HASH_OFFSET, 0)
        self.arena.put_u64(offset + _USED_NC_BITMAP_OFFSET, _MASK64)
        self.arena.put_u32(offset + _HIGHEST_NC_OFFSET, nc)
        self.arena.put_u64(offset + _USED_NC_BITMAP_OFFSET, new_window)
        return 0

    def _record_first_use(
        self, bucket_offset: int, serial: int, issued_ms: int, nc: int, request_hash: int, now_s: int
    ) -> int:
        if issued_ms <= self.arena.u64(bucket_offset + _NEWEST_EVICTED_ISSUE_TIME_OFFSET):
            return _NONCE_TOO_OLD
        offset = self._free_or_oldest_slot(bucket_offset)
        is_eviction = self.arena.u64(offset) != 0
        if is_eviction:
            old_issued_ms = self.arena.u64(offset + _ISSUE_TIME_OFFSET)
            if old_issued_ms >= issued_ms:  # the new nonce would be the one evicted
                return _NONCE_TOO_OLD
            # always later than the previous value
            self.arena.put_u64(bucket_offset + _NEWEST_EVICTED_ISSUE_TIME_OFFSET, old_issued_ms)
            self.arena.put_u64(offset, 0)  # evicts the old nonce
            # an expired nonce does not count
            is_eviction = old_issued_ms + self.lifetime_ms > now_s * 1000
            if is_eviction:
                self.arena.put_u64(
                    bucket_offset + _EVICTION_COUNT_OFFSET, self.arena.u64(bucket_offset + _EVICTION_COUNT_OFFSET) + 1
                )
        self.arena.put_u64(offset + _ISSUE_TIME_OFFSET, issued_ms)
        self.arena.put_u32(offset + _HIGHEST_NC_OFFSET, nc)
        self.arena.put_u32(offset + _LAST_USE_TIME_OFFSET, now_s & _MASK32)
        self.arena.put_u64(offset + _USED_NC_BITMAP_OFFSET, 0)
        self.arena.put_u64(offset + _REQUEST_HASH_OFFSET, request_hash)
        self.arena.put_u64(offset, serial)  # commit point
        return _NONCE_ACCEPTED_WITH_EVICTION if is_eviction else _NONCE_ACCEPTED

    def _drop_future_dated_nonces(self, bucket_offset: int, now_s: int) -> None:
        latest_ms = (now_s + _MAX_CLOCK_SKEW_S) * 1000
        if self.arena.u64(bucket_offset + _NEWEST_EVICTED_ISSUE_TIME_OFFSET) > latest_ms:
            self.arena.put_u64(bucket_offset + _NEWEST_EVICTED_ISSUE_TIME_OFFSET, 0)
        for index in range(_SLOTS_PER_BUCKET):
            offset = bucket_offset + _BUCKET_SLOTS_OFFSET + index * _SLOT_BYTES
            if self.arena.u64(offset + _ISSUE_TIME_OFFSET) > latest_ms:
                self.arena.put_u64(offset, 0)

    def _free_or_oldest_slot(self, bucket_offset: int) -> int:
        """Return the offset of a free slot in the hash bucket at `bucket_offset`.

        If the bucket is full, return the offset of the slot that holds its oldest nonce.
        """
        oldest = offset = bucket_offset + _BUCKET_SLOTS_OFFSET
        for _ in range(_SLOTS_PER_BUCKET):
            if self.arena.u64(offset) == 0:
                return offset
            if self.arena.u64(offset + _ISSUE_TIME_OFFSET) < self.arena.u64(oldest + _ISSUE_TIME_OFFSET):
                oldest = offset
            offset += _SLOT_BYTES
        return oldest
