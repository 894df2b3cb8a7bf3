"""A hash table in shared memory that stays consistent if any process dies at any instruction.

A record is written completely into a free slot and then linked with one store. It is never changed
in place, except for its `next` link.

**Writers** hold the robust lock of the record's stripe and, for a few stores, the lock of one free
list; never two locks of the same kind. No memory is allocated and nothing is logged or awaited
under these locks. Slot allocation skips a locked list and tries the next of the four; only as a
last resort does it wait, for at most 20 ms. Freeing tries the lock 200 times and then leaves the
slot to the scavenger, the periodic task that frees leaked slots.

**Readers** take no lock. They load the stripe's epoch, walk the chain, copy the record and load the
epoch again. An unchanged epoch means that no slot of the stripe was freed meanwhile, so the copy is
consistent. Otherwise they retry, and after 100 attempts they take the lock. The epoch has no "write
in progress" value, so a dead or stalled writer cannot block a reader. Every reference and length is
validated before use, so corrupt data never causes a crash.

The steps of a write, and the recovery if the writer is killed after each:

1. Lock the stripe. The next writer gets `EOWNERDEAD`, verifies the chains and recounts them.
2. Compare the CAS token. Recovery is as for step 1.
3. Lock a free list; store hash, generation and state = claimed. The list is rebuilt from the slot
states, and the scavenger frees the slot.
4. Advance the list head and unlock the list. The scavenger frees the slot.
5. Store lengths, gauge, expiry, key, payload, checksum, next and state = live. The record is still
invisible, and the scavenger frees the slot.
6. Point the bucket head or the predecessor at the new slot. This is the commit.
7. Update the counts. The stripe repair recounts them.
8. Increment the epoch. The scavenger frees the old slot, which is live but unlinked.
9. Lock the old slot's free list; store next and state = free. The list is rebuilt.
10. Make the old slot the list head; unlock the list and the stripe. Nothing is left to repair.

A delete omits steps 3 to 5. A free list grows by claiming a page word (compare-and-swap), linking
the page's slots and setting the list head. After a crash in between, the list is rebuilt from the
slot states.

The last slot of a list is reserved for a record that replaces one of the same size, so a full table
still accepts every refresh. A record takes a larger slot if its own size has no slot or page left.
Compaction (`compaction.py`) moves records together and releases the pages that become empty. Otherwise
the sizes of past records would keep the pages from today's. A moved record gets a new CAS token.

The state word is authoritative: a slot belongs on its page's free list if and only if it is free,
so a list can always be rebuilt exactly. A slot that is neither free nor in the chain of its hash,
checked under the stripe's lock, is leaked. The scavenger (`repair.reclaim_leaked_slots`, run by the
timekeeper) frees it, and also recovers abandoned locks that no other process has touched.
"""

from __future__ import annotations

import cython

from proxy.errors import TableFull
from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.chains import HashChains

if not cython.compiled:
    from proxy.shm.little_endian import get_u32

_MASK32 = 0xFFFFFFFF  # Cython would compile a literal this large to a Python int
_SLOT_LIVE = layout.SLOT_STATE_LIVE
_MAX_CHAIN_LENGTH = layout.MAX_CHAIN_LENGTH
_SLOT_NEXT_LINK_OFFSET = layout.SLOT_NEXT_LINK_OFFSET
_SLOT_STATE_OFFSET = layout.SLOT_STATE_OFFSET
_SLOT_CHECKSUM_OFFSET = layout.SLOT_CHECKSUM_OFFSET
_PAYLOAD_LENGTH_OFFSET = layout.PAYLOAD_LENGTH_OFFSET
_SLOT_STATISTICS_VALUE_OFFSET = layout.SLOT_STATISTICS_VALUE_OFFSET
_KEY_LENGTH_OFFSET = layout.KEY_LENGTH_OFFSET
_SLOT_EXPIRY_OFFSET = layout.SLOT_EXPIRY_OFFSET
_SLOT_HEADER_BYTES = layout.SLOT_HEADER_BYTES
_CACHE_LINE_BYTES = layout.CACHE_LINE_BYTES
_PAGE_BYTES = layout.PAGE_BYTES
# Offsets in a stripe's cache line, after its lock.
_STRIPE_CHANGE_COUNT_OFFSET = layout.LOCK_BYTES
_STRIPE_RECORD_COUNT_OFFSET = layout.LOCK_BYTES + 4
_STATISTICS_SUM_OFFSET_IN_STRIPE = layout.LOCK_BYTES + 8
# Offsets of the table's words in the file header, after the page hint.
_RECORD_COUNT_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 8
_RECOVERED_LOCK_COUNT_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 16
_RECOVERED_SLOT_COUNT_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 24
_CORRUPT_CHAIN = 1  # sentinel: never a valid slot offset
_MAX_LOCK_FREE_READ_ATTEMPTS = 100
_PREFETCH_BYTES_PER_RECORD = 7 * _CACHE_LINE_BYTES  # bytes prefetched per record; enough for most
_MIN_FILL_LEVEL_FOR_ESTIMATE = 0.7  # below it, the pages may be mostly empty, because compaction is rare
_BUCKETS_PER_PREFETCH = 96  # buckets prefetched together


class SharedHashTable(HashChains):
    """A crash-safe hash table in shared memory that maps byte keys to byte payloads."""

    FILE_TYPE_TAG = b"table"

    def __init__(self, arena: Arena, geometry: tuple[int, ...], seed: int) -> None:
        super().__init__(arena, geometry, seed)
        self.crash_recovery_result: layout.TableRecoveryResult | None = None
        self.leaked_slot_scan_cursor = 0
        # CAS token of the record written by the last commit
        self.cas_token_of_last_written_record = 0
        self.cas_token_of_last_read_record = 0  # CAS token of the record returned by the last `read`

    # -- records ---------------------------------------------------------------------------------

    def read_with_cas_token(self, key: bytes) -> tuple[bytes | None, int]:
        """Return a record's payload and CAS token, or (None, 0) if the key is absent.

        The CAS (compare-and-swap) token is a number that changes whenever the record is written.
        Pass it to `commit`, which uses it to detect a concurrent change.
        """
        return self.read(key), self.cas_token_of_last_read_record

    def read(self, key: bytes) -> bytes | None:
        """Return the payload stored under a key, or None if it is absent.

        This also sets `cas_token_of_last_read_record` to a number that changes whenever the record
        is written. `commit` needs that number to detect a concurrent change.
        """
        hash32 = self.hash_key(key)
        epoch_at = self.stripe_lock_offset(hash32) + _STRIPE_CHANGE_COUNT_OFFSET
        for _attempt in range(_MAX_LOCK_FREE_READ_ATTEMPTS):
            epoch = self.arena.u32(epoch_at)
            offset = self._find_slot(key, hash32)
            if offset == 0:
                if self.arena.is_unchanged(epoch_at, epoch):
                    self.cas_token_of_last_read_record = 0
                    return None
                continue
            if offset == _CORRUPT_CHAIN:
                continue
            key_length = len(key)
            length = self.arena.u32(offset + _PAYLOAD_LENGTH_OFFSET)
            if (
                offset - self.slabs.pages_offset
            ) % _PAGE_BYTES + _SLOT_HEADER_BYTES + key_length + length > _PAGE_BYTES:
                continue
            payload = self.arena.copy(offset + _SLOT_HEADER_BYTES + key_length, length)
            self.cas_token_of_last_read_record = self._cas_token_of_record(offset)
            if self.arena.is_unchanged(epoch_at, epoch):
                return payload
        return self._read_locked(key, hash32)

    def prefetch(self, keys: list[bytes]) -> int:
        """Prefetch the records of `keys` into the CPU cache, without waiting.

        Memory last written by another core is slow to read; this lets the loads overlap.
        """
        for key in keys:
            hash32 = self.hash_key(key)
            self.arena.prefetch(self.stripe_lock_offset(hash32), _CACHE_LINE_BYTES)
            self.arena.prefetch(self.bucket_head_offset(hash32), 4)
        for key in keys:
            head = self.arena.u32(self.bucket_head_offset(self.hash_key(key)))
            self._prefetch_record(head, _PREFETCH_BYTES_PER_RECORD)
        return 0

    def prefetch_buckets(self, first_bucket: int, end_bucket: int, bytes_per_record: int) -> bytes:
        """Prefetch the records of the next few hash buckets of a table scan into the CPU cache.

        The batch starts at `first_bucket` and ends before `end_bucket` at the latest. For each
        bucket, the first `bytes_per_record` bytes of its first record are prefetched; most buckets
        have no second record. Without this, a scan would wait for one cache miss per record.

        Return the buckets' chain heads as packed u32 values, where 0 means an empty bucket.
        """
        count = min(end_bucket - first_bucket, _BUCKETS_PER_PREFETCH)
        heads = self.arena.copy(self.bucket_head_offset(first_bucket), 4 * count)
        for index in range(count):
            self._prefetch_record(get_u32(heads, 4 * index), bytes_per_record)
        return heads

    def _prefetch_record(self, reference: int, record_bytes: int) -> int:
        """Prefetch the header and the first `record_bytes` bytes of a record into the CPU cache.
        `reference` is the link to the record's slot, or 0 for none.
        """
        offset = reference << 5
        if offset != 0 and offset + _SLOT_EXPIRY_OFFSET + record_bytes <= self.arena.size:
            self.arena.prefetch(offset, 1)
            self.arena.prefetch(offset + _SLOT_EXPIRY_OFFSET, record_bytes)
        return 0

    def commit(self, key: bytes, cas_token: int, payload: bytes | None, expires_at: int, item_count: int) -> bool:
        """Write a record, provided that no other process has changed it since it was read.

        Return False without writing if it has changed. If TableFull or LockTimeout is raised, the
        table is unchanged.

        Args:
            key: The record's key.
            cas_token: The number from `read_with_cas_token`, or 0 to insert a new record.
            payload: The new content, or None to delete the record.
            expires_at: The expiry time. Its unit depends on the table.
            item_count: What the record adds to `total_item_count`, such as its number of bindings.
        """
        hash32 = self.hash_key(key)
        stripe_offset = self.stripe_lock_offset(hash32)
        self.lock_stripe(hash32 & self.lock_stripe_mask)
        try:
            return self._commit_locked(key, hash32, cas_token, payload, expires_at, item_count)
        finally:
            self.arena.unlock(stripe_offset)

    def expires_at(self, key: bytes) -> int:
        """Return a record's expiry time, or 0 if the key is absent. The unit depends on the table,
        for example Unix seconds or milliseconds.
        """
        for row in self._read_bucket(self.hash_key(key) & self.bucket_mask, False, 0):
            if row[0] == key:
                expires_at: int = row[2]
                return expires_at
        return 0

    def scan(self, cursor: int, limit: int) -> tuple[list[tuple[bytes, bytes]], int]:
        """Return the next batch of about `limit` (key, payload) records and the next cursor.

        Pass cursor 0 to start a scan. A returned cursor of 0 means that the scan is complete.
        """
        records: list[tuple[bytes, bytes]] = []
        bucket = cursor
        end = min(bucket + 16 * limit + 64, self.bucket_mask + 1)
        while bucket < end and len(records) < limit:
            heads = self.prefetch_buckets(bucket, end, _PREFETCH_BYTES_PER_RECORD)
            for offset in range(0, len(heads), 4):
                if get_u32(heads, offset):
                    if len(records) >= limit:
                        break
                    for row in self._read_bucket(bucket, False, 0):
                        records.append((row[0], row[1]))
                bucket += 1
        return records, 0 if bucket > self.bucket_mask else bucket

    def scan_bucket(self, bucket: int) -> list[tuple[bytes, bytes]]:
        """Return (key, payload) for all records in one bucket."""
        return [(row[0], row[1]) for row in self._read_bucket(bucket, False, 0)]

    def records_in_lock_stripe(self, stripe: int) -> list[tuple[bytes, bytes]]:
        """Return (key, payload) for all records in a stripe (the buckets that share one lock).

        This is needed when the change log reports that any record of the stripe may have changed.
        """
        records: list[tuple[bytes, bytes]] = []
        for bucket in range(stripe, self.bucket_mask + 1, self.lock_stripe_mask + 1):
            for row in self._read_bucket(bucket, False, 0):
                records.append((row[0], row[1]))
        return records

    def scan_expired(self, now: int, cursor: int, limit: int) -> tuple[list[bytes], int]:
        """Return the next batch of keys whose records have expired by `now`, and the next cursor.

        Pass cursor 0 to start a scan. A returned cursor of 0 means that the scan is complete.
        """
        keys: list[bytes] = []
        bucket = cursor
        end = min(bucket + 64 * limit + 1024, self.bucket_mask + 1)
        while bucket < end and len(keys) < limit:
            heads = self.prefetch_buckets(bucket, end, _CACHE_LINE_BYTES)
            for offset in range(0, len(heads), 4):
                if get_u32(heads, offset) and self._may_hold_expired_record(bucket, now):
                    if len(keys) >= limit:
                        break
                    for row in self._read_bucket(bucket, True, now):
                        keys.append(row[0])
                bucket += 1
        self.prefetch(keys)  # the calling code reads or deletes these records next
        return keys, 0 if bucket > self.bucket_mask else bucket

    # -- statistics ------------------------------------------------------------------------------

    @property
    def count(self) -> int:
        """The number of records in the table."""
        return self._sum_stripe_record_counts()

    @property
    def approximate_count(self) -> int:
        """`count` from one cache line instead of a thousand. After a crash it is inexact until the next recount."""
        return self.arena.u64(_RECORD_COUNT_OFFSET)

    @property
    def is_below_capacity(self) -> bool:
        """True if the record count allows another record. Cheaper than `count`, but inexact after a crash."""
        return self.arena.u64(_RECORD_COUNT_OFFSET) < self.capacity

    @property
    def total_item_count(self) -> int:
        """The sum over all records of a per-record count that is kept for statistics.

        What is counted depends on the table. In the location table it is the live bindings.
        """
        lines = range(
            self.lock_stripes_offset,
            self.lock_stripes_offset + (self.lock_stripe_mask + 1) * _CACHE_LINE_BYTES,
            _CACHE_LINE_BYTES,
        )
        return sum(self.arena.u64(line + _STATISTICS_SUM_OFFSET_IN_STRIPE) for line in lines)

    @property
    def used_bytes(self) -> int:
        """The number of bytes in use: the file size minus the memory pages not yet allocated."""
        return self.slabs.pages_offset + self.slabs.count_assigned_pages() * layout.PAGE_BYTES

    @property
    def live_record_count(self) -> int:
        """The number of records, without the tombstones that give way to new records. Inexact after a crash."""
        return self.arena.u64(_RECORD_COUNT_OFFSET) if self.is_below_capacity else self.count

    @property
    def page_fill_level(self) -> float:
        """The fraction of the table's pages that are in use."""
        return min(1.0, float(self.slabs.count_assigned_pages()) / (self.slabs.page_count - 1))

    @property
    def fill_level(self) -> float:
        """The used fraction of whichever runs out first, records or pages. At 1, new records do not fit."""
        return max(float(self.live_record_count) / self.capacity, self.page_fill_level)

    @property
    def usable_capacity(self) -> int:
        """The number of records that fit, which is less than `capacity` if they are larger than expected."""
        page_fill_level = self.page_fill_level
        if page_fill_level < _MIN_FILL_LEVEL_FOR_ESTIMATE:
            return self.capacity
        return min(self.capacity, int(self.count / page_fill_level))

    @property
    def rejected_write_count(self) -> int:
        """The number of writes that have found the table full."""
        return self.arena.u64(layout.REJECTED_WRITES_OFFSET)

    @property
    def file_size_bytes(self) -> int:
        """The size of the file in bytes."""
        return self.arena.size

    @property
    def lock_recovery_count(self) -> int:
        """The number of locks recovered from processes that died holding them."""
        return self.arena.u64(_RECOVERED_LOCK_COUNT_OFFSET)

    @property
    def reclaimed_leaked_slot_count(self) -> int:
        """The number of record slots that crashed writers leaked and the periodic cleanup freed."""
        return self.arena.u64(_RECOVERED_SLOT_COUNT_OFFSET)

    def close(self, is_clean_shutdown: bool = False) -> None:
        """Unmap the table. `is_clean_shutdown` marks the file as cleanly closed, and may be True
        only if all other processes have already closed it.
        """
        if is_clean_shutdown:
            layout.set_clean_shutdown_flag(self.arena, True)
        self.arena.close()

    # -- internals -------------------------------------------------------------------------------

    def _read_locked(self, key: bytes, hash32: int) -> bytes | None:
        """Read a record while holding the lock of its bucket.

        This is the fallback when lock-free reads keep conflicting with writers or find corrupt
        data.
        """
        stripe_offset = self.stripe_lock_offset(hash32)
        self.lock_stripe(hash32 & self.lock_stripe_mask)
        try:
            offset = self._find_slot_locked(key, hash32)
            if offset != 0 and not self.is_valid_record(offset, hash32 & self.bucket_mask):
                self.remove_corrupt_records_in_stripe(hash32 & self.lock_stripe_mask)
                offset = self._find_slot_locked(key, hash32)
            self.cas_token_of_last_read_record = self._cas_token_of_record(offset) if offset else 0
            if offset == 0:
                return None
            return self.arena.copy(
                offset + _SLOT_HEADER_BYTES + len(key), self.arena.u32(offset + _PAYLOAD_LENGTH_OFFSET)
            )
        finally:
            self.arena.unlock(stripe_offset)

    def _commit_locked(
        self, key: bytes, hash32: int, cas_token: int, payload: bytes | None, expires_at: int, gauge_value: int
    ) -> bool:
        offset = self._find_slot_locked(key, hash32)
        link_offset = self._offset_of_link_to_found_slot
        if offset == 0:
            if cas_token != 0:
                return False
            if payload is None:
                return True
            self._raise_if_full()
            new_slot = self._write_slot(key, hash32, payload, expires_at, gauge_value, 0)
            link_offset = self.bucket_head_offset(hash32)
            self.arena.put_u32(new_slot + _SLOT_NEXT_LINK_OFFSET, self.arena.u32(link_offset))
            self.arena.put_u32(new_slot + _SLOT_STATE_OFFSET, _SLOT_LIVE)
            self.arena.put_u32(link_offset, new_slot >> 5)  # commit point of an insert
            self.cas_token_of_last_written_record = self._cas_token_of_record(new_slot)
            if self.change_ring is not None:
                self.ring_position_of_last_write = self.change_ring.append_change(self.table_id_in_change_ring, key)
            self._update_counts(hash32, 1, gauge_value)
            return True
        if self._cas_token_of_record(offset) != cas_token:
            return False
        old_gauge_value = self.arena.u32(offset + _SLOT_STATISTICS_VALUE_OFFSET)
        next_link = self.arena.u32(offset + _SLOT_NEXT_LINK_OFFSET)
        if payload is None:
            self.arena.put_u32(link_offset, next_link)  # commit point of a delete
            if self.change_ring is not None:
                self.ring_position_of_last_write = self.change_ring.append_change(self.table_id_in_change_ring, key)
            self._update_counts(hash32, -1, -old_gauge_value)
        else:
            old_size = self.slabs.slot_size_at_offset(offset)
            new_slot = self._write_slot(key, hash32, payload, expires_at, gauge_value, old_size)
            self.arena.put_u32(new_slot + _SLOT_NEXT_LINK_OFFSET, next_link)
            self.arena.put_u32(new_slot + _SLOT_STATE_OFFSET, _SLOT_LIVE)
            self.arena.put_u32(link_offset, new_slot >> 5)  # commit point of a replacement
            self.cas_token_of_last_written_record = self._cas_token_of_record(new_slot)
            if self.change_ring is not None:
                self.ring_position_of_last_write = self.change_ring.append_change(self.table_id_in_change_ring, key)
            if gauge_value != old_gauge_value:
                self._update_counts(hash32, 0, gauge_value - old_gauge_value)
        self.free_unlinked_slot(offset, hash32)
        return True

    def _raise_if_full(self) -> int:
        """Raise TableFull if no record can be added.

        The record count is approximate and may drift after a crash, so the records are recounted
        before the table is declared full.
        """
        if self.arena.u64(_RECORD_COUNT_OFFSET) >= self.capacity:
            self.recount_records()
            if self.arena.u64(_RECORD_COUNT_OFFSET) >= self.capacity:
                self.arena.add_u64(layout.REJECTED_WRITES_OFFSET, 1)
                raise TableFull(f"{self.arena.path} holds its {self.capacity} records")
        if self._chain_steps_walked >= _MAX_CHAIN_LENGTH - 1:
            raise TableFull(f"{self.arena.path} has a bucket of {_MAX_CHAIN_LENGTH} records")
        return 0

    def _write_slot(
        self, key: bytes, hash32: int, payload: bytes, expires_at: int, gauge_value: int, replaced_slot_size: int
    ) -> int:
        """Write a record into a newly allocated slot and return the slot's offset.

        The slot is not in a hash chain yet, so readers cannot see the record.

        `gauge_value` is what the record adds to `total_item_count`. `replaced_slot_size` is the
        slot size of the record that this one replaces, or 0 for a new key.
        """
        key_length = len(key)
        length = len(payload)
        offset = self.slabs.allocate_slot(_SLOT_HEADER_BYTES + key_length + length, hash32, replaced_slot_size)
        self.arena.put_u32(offset + _PAYLOAD_LENGTH_OFFSET, length)
        self.arena.put_u32(offset + _SLOT_STATISTICS_VALUE_OFFSET, gauge_value)
        self.arena.put_u32(offset + _KEY_LENGTH_OFFSET, key_length)
        self.arena.put_u64(offset + _SLOT_EXPIRY_OFFSET, expires_at)
        self.arena.put(offset + _SLOT_HEADER_BYTES, key)
        self.arena.put(offset + _SLOT_HEADER_BYTES + key_length, payload)
        self.arena.put_u32(offset + _SLOT_CHECKSUM_OFFSET, self.compute_record_checksum(offset, key_length + length))
        return offset

    def _update_counts(self, hash32: int, record_delta: int, gauge_delta: int) -> int:
        stripe_offset = self.stripe_lock_offset(hash32)
        if record_delta != 0:
            count = self.arena.u32(stripe_offset + _STRIPE_RECORD_COUNT_OFFSET) + record_delta
            # negative only after corruption
            self.arena.put_u32(stripe_offset + _STRIPE_RECORD_COUNT_OFFSET, count & _MASK32)
            self.arena.add_u64(_RECORD_COUNT_OFFSET, record_delta)
        self.arena.add_unshared_u64(stripe_offset + _STATISTICS_SUM_OFFSET_IN_STRIPE, gauge_delta)
        return 0

    def free_unlinked_slot(self, offset: int, hash32: int) -> bool:
        """Free the slot of a record that has been replaced or deleted.

        The stripe's change counter (epoch) is incremented first, so that a lock-free reader that
        was copying the record retries. The stripe lock must be held.
        """
        self.advance_epoch(hash32)
        return self.slabs.free_slot(offset)

    def _read_bucket(self, bucket: int, only_expired: bool, now: int) -> list[tuple[bytes, bytes, int]]:
        epoch_at = self.stripe_lock_offset(bucket) + _STRIPE_CHANGE_COUNT_OFFSET
        for _attempt in range(_MAX_LOCK_FREE_READ_ATTEMPTS):
            epoch = self.arena.u32(epoch_at)
            rows = self._walk_chain(bucket, only_expired, now)
            if rows is not None and self.arena.is_unchanged(epoch_at, epoch):
                return rows
        self.lock_stripe(bucket & self.lock_stripe_mask)
        try:
            rows = self._walk_chain(bucket, only_expired, now)
            if rows is None:
                self.remove_corrupt_records_in_stripe(bucket & self.lock_stripe_mask)
                rows = self._walk_chain(bucket, only_expired, now)
            return rows or []
        finally:
            self.arena.unlock(self.stripe_lock_offset(bucket))

    def _may_hold_expired_record(self, bucket: int, now: int) -> bool:
        """Return True if a bucket may hold an expired record; a quick check without a lock.

        A concurrent change may be missed, but the next check finds it.
        """
        offset = self.slabs.read_slot_pointer(self.bucket_head_offset(bucket))
        steps = 0
        while offset != 0:
            if (
                steps == _MAX_CHAIN_LENGTH
                or self.slabs.slot_size_at_offset(offset) == 0
                or self.arena.u64(offset + _SLOT_EXPIRY_OFFSET) <= now
            ):
                return True
            steps += 1
            offset = self.slabs.read_slot_pointer(offset + _SLOT_NEXT_LINK_OFFSET)
        return False

    def _walk_chain(self, bucket: int, only_expired: bool, now: int) -> list[tuple[bytes, bytes, int]] | None:
        rows: list[tuple[bytes, bytes, int]] = []
        offset = self.slabs.read_slot_pointer(self.bucket_head_offset(bucket))
        steps = 0
        while offset != 0:
            size = self.slabs.slot_size_at_offset(offset)
            key_length = self.arena.u32(offset + _KEY_LENGTH_OFFSET) if size else 0
            length = self.arena.u32(offset + _PAYLOAD_LENGTH_OFFSET) if size else 0
            if steps == _MAX_CHAIN_LENGTH or _SLOT_HEADER_BYTES + key_length + length > size:
                return None
            if not only_expired or self.arena.u64(offset + _SLOT_EXPIRY_OFFSET) <= now:
                key = self.arena.copy(offset + _SLOT_HEADER_BYTES, key_length)
                payload = b"" if only_expired else self.arena.copy(offset + _SLOT_HEADER_BYTES + key_length, length)
                rows.append((key, payload, self.arena.u64(offset + _SLOT_EXPIRY_OFFSET)))
            steps += 1
            offset = self.slabs.read_slot_pointer(offset + _SLOT_NEXT_LINK_OFFSET)
        return rows
