"""A table in which another writer changes a record between a read and a write."""

from __future__ import annotations

from collections.abc import Callable

from proxy.shm.attach import FileTable


class RacingTable(FileTable):
    """A table that simulates another worker committing between a read and a commit."""

    FILE_KIND = b"location"
    overtake: Callable[[], object] | None = None
    times = 0

    def read(self, key: bytes) -> bytes | None:
        found = super().read(key)
        if self.times and self.overtake is not None:
            overtake, self.overtake = self.overtake, None
            overtake()
            self.overtake = overtake
            self.times -= 1
        return found
