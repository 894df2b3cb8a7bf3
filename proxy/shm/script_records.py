"""Shared memory storage for a policy's key-value table. Each record key consists of the table name,
a zero byte and the policy's key.
"""

from __future__ import annotations

from typing import Final

from proxy.shm.attach import FileBackedHashTable

_EVICTION_SAMPLE_SIZE: Final = 8  # records sampled to choose one for eviction
MAX_TIMESTAMP: Final = 0xFFFF_FFFF_FFFF_FFFF


class SharedKeyValueStore(FileBackedHashTable):
    """The shared memory table that stores the records of a policy's key-value table.

    Expiry times are in Unix ms. For this table, `total_item_count` reports the number of keys that
    have a value.
    """

    FILE_TYPE_TAG = b"script"
    EXPECTED_BYTES_PER_RECORD = 300  # larger records reduce the capacity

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
        soonest = min(keys, key=self.expires_at)
        cas_token = self.read_with_cas_token(soonest)[1]
        return cas_token != 0 and self.commit(soonest, cas_token, None, 0, 0)
