"""Lookup, validation and repair of the hash chains in a shared table.

Buckets are grouped into stripes; a stripe consists of every 1024th bucket. Each stripe has one
robust lock, its record counts, and a change counter (epoch) by which lock-free readers detect a
concurrent write.
"""

from __future__ import annotations

from proxy.errors import ShmError
from proxy.shm import layout
from proxy.shm.arena import Arena, hash64
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.slabs import SlabAllocator

_MASK32 = 0xFFFFFFFF  # Cython would compile a literal this large to a Python int
_SLOT_LIVE = layout.SLOT_STATE_LIVE
_MAX_CHAIN_LENGTH = layout.MAX_CHAIN_LENGTH
_SLOT_GENERATION_OFFSET = layout.SLOT_GENERATION_OFFSET
_SLOT_NEXT_LINK_OFFSET = layout.SLOT_NEXT_LINK_OFFSET
_SLOT_STATE_OFFSET = layout.SLOT_STATE_OFFSET
_SLOT_CHECKSUM_OFFSET = layout.SLOT_CHECKSUM_OFFSET
_SLOT_HASH_OFFSET = layout.SLOT_HASH_OFFSET
_PAYLOAD_LENGTH_OFFSET = layout.PAYLOAD_LENGTH_OFFSET
_SLOT_STATISTICS_VALUE_OFFSET = layout.SLOT_STATISTICS_VALUE_OFFSET
_KEY_LENGTH_OFFSET = layout.KEY_LENGTH_OFFSET
_SLOT_HEADER_BYTES = layout.SLOT_HEADER_BYTES
_CACHE_LINE_BYTES = layout.CACHE_LINE_BYTES
# Offsets in a stripe's cache line, after its lock.
_STRIPE_CHANGE_COUNT_OFFSET = layout.LOCK_BYTES
_STRIPE_RECORD_COUNT_OFFSET = layout.LOCK_BYTES + 4
_STRIPE_GAUGE_SUM_OFFSET = layout.LOCK_BYTES + 8
# Offsets of the table's words in the file header, after the page hint.
_RECORD_COUNT_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 8
_REPAIR_COUNT_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 16
_CORRUPT_CHAIN_SENTINEL = 1  # sentinel: never a valid slot offset


class HashChains:
    """Lookup and repair of the hash chains that hold the records of a shared memory table.

    Buckets are grouped into stripes, each with one lock. Methods take no lock unless their
    docstring says so.
    """

    def __init__(self, arena: Arena, geometry: tuple[int, ...], hash_seed: int) -> None:
        (self.capacity, buckets, stripes, pages, stripes_at, lists_at, table_at, buckets_at) = geometry[:8]
        self.arena = arena
        self.bucket_mask = buckets - 1
        self.lock_stripe_mask = stripes - 1
        self.lock_stripes_offset = stripes_at
        self.buckets_offset = buckets_at
        self.hash_seed = hash_seed
        self.slabs = SlabAllocator(arena, lists_at, table_at, geometry[8], pages)
        self.change_ring: ChangeLogRingBuffer | None = None
        self.table_id_in_change_ring = 0
        self.ring_position_of_last_write = 0
        self._offset_of_link_to_found_slot = 0
        self._chain_steps_walked = 0

    def enable_change_log(self, ring: ChangeLogRingBuffer, table_id: int) -> None:
        """Log every future write to this table in the change ring `ring`.

        `ring_position_of_last_write` then holds the ring position of the latest write.
        """
        self.change_ring = ring
        self.table_id_in_change_ring = table_id

    def hash_key(self, key: bytes) -> int:
        """Return the seeded 32-bit hash of a record key, which selects its bucket and its lock."""
        return hash64(key, self.hash_seed) & _MASK32

    def stripe_lock_offset(self, hash32: int) -> int:
        """Return the shared memory offset of the lock that protects the hash bucket for `hash32`."""
        return self.lock_stripes_offset + (hash32 & self.lock_stripe_mask) * _CACHE_LINE_BYTES

    def bucket_head_offset(self, hash32: int) -> int:
        """Return the shared memory offset of the head of the hash chain for the key hash `hash32`."""
        return self.buckets_offset + (hash32 & self.bucket_mask) * 4

    def next_used_bucket(self, start: int, end: int) -> int:
        """Return the first bucket in `range(start, end)` that has a record; else `end`."""
        while start < end and not self.slabs.read_slot_pointer(self.bucket_head_offset(start)):
            start += 1
        return start

    def lock_stripe(self, stripe: int) -> int:
        """Lock a stripe (a group of buckets that share one lock), or raise LockTimeout.

        If the previous holder of the lock has crashed, the stripe is repaired first.
        """
        offset = self.lock_stripes_offset + stripe * _CACHE_LINE_BYTES
        if self.arena.lock(offset):
            self.recover_abandoned_stripe_lock(stripe)
        return 0

    def recover_abandoned_stripe_lock(self, stripe: int) -> int:
        """Repair the buckets of a lock stripe after the process that held its lock has crashed.

        The lock is then marked as consistent, so that it can be used again.
        """
        self.remove_corrupt_records_in_stripe(stripe)
        self.arena.mark_consistent(self.lock_stripes_offset + stripe * _CACHE_LINE_BYTES)
        self.arena.add_u64(_REPAIR_COUNT_OFFSET, 1)
        return 0

    def _find_slot(self, key: bytes, hash32: int) -> int:
        """Return the slot offset of a key, 0 if absent, or `_CORRUPT_CHAIN_SENTINEL` if the chain is corrupt."""
        link_offset = self.bucket_head_offset(hash32)
        key_length = len(key)
        steps = 0
        offset = self.slabs.read_slot_pointer(link_offset)
        while offset != 0:
            if steps == _MAX_CHAIN_LENGTH or self.slabs.slot_size_at_offset(offset) == 0:
                return _CORRUPT_CHAIN_SENTINEL
            if (
                self.arena.u32(offset + _SLOT_HASH_OFFSET) == hash32
                and self.arena.u32(offset + _KEY_LENGTH_OFFSET) == key_length
                and self.arena.equals(offset + _SLOT_HEADER_BYTES, key)
            ):
                break
            steps += 1
            link_offset = offset + _SLOT_NEXT_LINK_OFFSET
            offset = self.slabs.read_slot_pointer(link_offset)
        self._offset_of_link_to_found_slot = link_offset
        self._chain_steps_walked = steps
        return offset

    def _find_slot_locked(self, key: bytes, hash32: int) -> int:
        offset = self._find_slot(key, hash32)
        if offset == _CORRUPT_CHAIN_SENTINEL:
            self.remove_corrupt_records_in_stripe(hash32 & self.lock_stripe_mask)
            offset = self._find_slot(key, hash32)
            if offset == _CORRUPT_CHAIN_SENTINEL:
                raise ShmError(f"{self.arena.path}: a bucket is damaged beyond repair")
        return offset

    def find_link_to_slot(self, offset: int, hash32: int) -> int:
        """Return the offset of the link that leads to a slot in the chain of `hash32`, or 0 if there is none."""
        link_offset = self.bucket_head_offset(hash32)
        for _step in range(_MAX_CHAIN_LENGTH + 1):
            linked_slot = self.slabs.read_slot_pointer(link_offset)
            if linked_slot == offset:
                return link_offset
            if self.slabs.slot_size_at_offset(linked_slot) == 0:
                break
            link_offset = linked_slot + _SLOT_NEXT_LINK_OFFSET
        return 0

    def advance_epoch(self, hash32: int) -> int:
        """Make the lock-free readers of a stripe retry, before one of its slots is freed. Needs the stripe's lock."""
        epoch_at = self.stripe_lock_offset(hash32) + _STRIPE_CHANGE_COUNT_OFFSET
        self.arena.put_u32(epoch_at, (self.arena.u32(epoch_at) + 1) & _MASK32)
        return 0

    def _cas_token_of_record(self, offset: int) -> int:
        cas_token = self.arena.u32(offset + _SLOT_GENERATION_OFFSET)
        return cas_token << 32 | offset >> 5

    def read_slot_key(self, offset: int) -> bytes:
        """Return the key of the record in the slot at `offset`."""
        return self.arena.copy(offset + _SLOT_HEADER_BYTES, self.arena.u32(offset + _KEY_LENGTH_OFFSET))

    def compute_record_checksum(self, offset: int, length: int) -> int:
        """Compute the checksum of the record at `offset`; `length` covers key and payload."""
        return (
            self.arena.hash_range(
                offset + _SLOT_HASH_OFFSET, _SLOT_HEADER_BYTES - _SLOT_HASH_OFFSET + length, self.hash_seed
            )
            & _MASK32
        )

    def is_valid_record(self, offset: int, bucket: int) -> bool:
        """Return True if the slot at `offset` is in use and holds an undamaged record that belongs
        in the hash bucket `bucket`.
        """
        size = self.slabs.slot_size_at_offset(offset)
        if size == 0 or self.arena.u32(offset + _SLOT_STATE_OFFSET) != _SLOT_LIVE:
            return False
        key_length = self.arena.u32(offset + _KEY_LENGTH_OFFSET)
        length = self.arena.u32(offset + _PAYLOAD_LENGTH_OFFSET)
        if _SLOT_HEADER_BYTES + key_length + length > size:
            return False
        if self.arena.u32(offset + _SLOT_HASH_OFFSET) & self.bucket_mask != bucket:
            return False
        return self.arena.u32(offset + _SLOT_CHECKSUM_OFFSET) == self.compute_record_checksum(
            offset, key_length + length
        )

    def remove_corrupt_records_in_stripe(self, stripe: int) -> int:
        """Remove corrupt records from a stripe (the buckets that share one lock).

        The stripe's record counts are then recomputed. The stripe's lock must be held.
        """
        stripe_offset = self.lock_stripes_offset + stripe * _CACHE_LINE_BYTES
        records = 0
        gauge_sum = 0
        self.advance_epoch(stripe)
        for bucket in range(stripe, self.bucket_mask + 1, self.lock_stripe_mask + 1):
            if self.arena.u32(self.bucket_head_offset(bucket)) == 0:
                continue  # most buckets of a sparse table are empty
            self.repair_chain(bucket)
            offset = self.slabs.read_slot_pointer(self.bucket_head_offset(bucket))
            while offset != 0:
                records += 1
                gauge_sum += self.arena.u32(offset + _SLOT_STATISTICS_VALUE_OFFSET)
                offset = self.slabs.read_slot_pointer(offset + _SLOT_NEXT_LINK_OFFSET)
        self.arena.put_u32(stripe_offset + _STRIPE_RECORD_COUNT_OFFSET, records)
        self.arena.put_u64(stripe_offset + _STRIPE_GAUGE_SUM_OFFSET, gauge_sum)
        if self.change_ring is not None:  # records were dropped, or a crashed writer logged nothing
            self.change_ring.mark_lock_stripe_dirty(self.table_id_in_change_ring, stripe)
        return 0

    def repair_chain(self, bucket: int) -> int:
        """Remove corrupt records from one bucket's hash chain and return how many were dropped.

        If a link is broken, the rest of the chain is cut off.
        """
        link_offset = self.bucket_head_offset(bucket)
        steps = 0
        dropped = 0
        offset = self.slabs.read_slot_pointer(link_offset)
        while offset != 0:
            if self.is_valid_record(offset, bucket):
                link_offset = offset + _SLOT_NEXT_LINK_OFFSET
            else:
                next_link = (
                    self.arena.u32(offset + _SLOT_NEXT_LINK_OFFSET) if self.slabs.slot_size_at_offset(offset) else 0
                )
                self.arena.put_u32(link_offset, next_link)
                dropped += 1
            steps += 1
            if steps > 2 * _MAX_CHAIN_LENGTH:
                self.arena.put_u32(self.bucket_head_offset(bucket), 0)
                return dropped + 1
            offset = self.slabs.read_slot_pointer(link_offset)
        return dropped

    def recount_records(self) -> int:
        """Correct the table's approximate record count, which can drift after a crash.

        It is set to the sum of the exact counts that are kept with each lock.
        """
        self.arena.put_u64(_RECORD_COUNT_OFFSET, self._sum_stripe_record_counts())
        return 0

    def _sum_stripe_record_counts(self) -> int:
        total = 0
        for stripe in range(self.lock_stripe_mask + 1):
            total += self.arena.u32(self.lock_stripes_offset + stripe * _CACHE_LINE_BYTES + _STRIPE_RECORD_COUNT_OFFSET)
        return total
