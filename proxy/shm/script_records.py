"""Shared storage for a policy's script table, keyed by table name, a zero byte and the key."""

from __future__ import annotations

from typing import Final

from proxy.shm.attach import FileTable

NEIGHBOURS: Final = 8  # records sampled to choose one for eviction
EVER: Final = 0xFFFF_FFFF_FFFF_FFFF


class ScriptRecords(FileTable):
    """Shared storage of a script table. Units count records with a value; expiry is in Unix ms."""

    KIND = b"script"
    BYTES = 300  # larger records reduce the capacity

    def make_room(self, key: bytes) -> bool:
        """Evict the record near `key` that expires soonest; return False if none was evicted."""
        keys, _ = self.due(EVER, self.hash_of(key) & self.bucket_mask, NEIGHBOURS)
        if not keys:
            keys, _ = self.due(EVER, 0, NEIGHBOURS)
        if not keys:
            return False
        soonest = min(keys, key=self.expires_at)
        stamp = self.snapshot(soonest)[1]
        return stamp != 0 and self.commit(soonest, stamp, None, 0, 0)
