"""Shared memory storage for a policy's key-value table. Each record key consists of the table name,
a zero byte and the policy's key.
"""

from __future__ import annotations

from proxy.shm import layout
from proxy.shm.attach import FileBackedHashTable

_EVICTION_SAMPLE_SIZE = 8  # records sampled to choose one for eviction
_MAX_BUCKETS_SEARCHED = 32_768  # for one tombstone to evict
MAX_TIMESTAMP = 0xFFFF_FFFF_FFFF_FFFF
_MAX_CHAIN_LENGTH = layout.MAX_CHAIN_LENGTH
_SLOT_NEXT_LINK_OFFSET = layout.SLOT_NEXT_LINK_OFFSET
_SLOT_STATISTICS_VALUE_OFFSET = layout.SLOT_STATISTICS_VALUE_OFFSET


class SharedKeyValueStore(FileBackedHashTable):
    """The shared memory table that stores the records of a policy's key-value table.

    Expiry times are in Unix ms. For this table, `total_item_count` reports the number of keys that
    have a value.
    """

    FILE_TYPE_TAG = b"script"
    EXPECTED_BYTES_PER_RECORD = 300  # larger records reduce the capacity

    @property
    def live_record_count(self) -> int:
        """The number of keys that have a value."""
        return self.total_item_count

    def next_tombstone_bucket(self, start: int, count: int) -> int:
        """Return the first of `count` buckets from `start` on that seems to hold a tombstone, or -1.

        The search wraps around at the last bucket, and takes no lock.
        """
        for bucket in range(start, start + count):
            offset = self.slabs.read_slot_pointer(self.bucket_head_offset(bucket))
            for _step in range(_MAX_CHAIN_LENGTH):
                if self.slabs.slot_size_at_offset(offset) == 0:
                    break
                if self.arena.u32(offset + _SLOT_STATISTICS_VALUE_OFFSET) == 0:
                    return bucket & self.bucket_mask
                offset = self.slabs.read_slot_pointer(offset + _SLOT_NEXT_LINK_OFFSET)
        return -1

    def find_tombstone_bucket(self, key_to_insert: bytes) -> int:
        """Return a bucket with a tombstone that could make room for `key_to_insert`, or -1 if none is near."""
        if self.count == self.total_item_count:
            return -1
        start = self.hash_key(key_to_insert) & self.bucket_mask
        return self.next_tombstone_bucket(start, min(self.bucket_mask + 1, _MAX_BUCKETS_SEARCHED))

    def evict_soonest_expiring(self, key_to_insert: bytes) -> bool:
        """Make room for `key_to_insert` in a full table by evicting a record that expires soon.

        A few records are sampled, starting at the key's hash bucket, and the one that expires first
        is deleted. Return False if none was evicted.
        """
        keys, _ = self.scan_expired(
            MAX_TIMESTAMP, self.hash_key(key_to_insert) & self.bucket_mask, _EVICTION_SAMPLE_SIZE
        )
        if not keys:
            keys, _ = self.scan_expired(MAX_TIMESTAMP, 0, _EVICTION_SAMPLE_SIZE)
        if not keys:
            return False
        soonest = min([(self.expires_at(key), key) for key in keys])[1]
        cas_token = self.read_with_cas_token(soonest)[1]
        return cas_token != 0 and self.commit(soonest, cas_token, None, 0, 0)
