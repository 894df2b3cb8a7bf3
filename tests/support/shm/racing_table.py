"""A table in which another writer changes a record between a read and a write."""

from __future__ import annotations

from collections.abc import Callable

from proxy.shm.attach import FileBackedHashTable


class RacingTable(FileBackedHashTable):
    """A table that simulates another worker committing between a read and a commit."""

    FILE_TYPE_TAG = b"location"
    competing_write: Callable[[], object] | None = None
    race_count = 0

    def read(self, key: bytes) -> bytes | None:
        payload = super().read(key)
        if self.race_count and self.competing_write is not None:
            write, self.competing_write = self.competing_write, None
            write()
            self.competing_write = write
            self.race_count -= 1
        return payload
