"""Limit on the part of the location table that tombstone-only records may occupy.

Tombstones stay until every node has them, so they accumulate while a node is down. Live
registrations have priority. If there are too many tombstones or the table is nearly full, those
that every node has are deleted first, then the oldest. A node that was down may then bring such a
binding back until it expires.
"""

from __future__ import annotations

from proxy.errors import LockTimeout
from proxy.registrar.record import binding_count, highest_version, units_of
from proxy.shm.layout import NOBODY
from proxy.shm.table import Table

SHARE = 4  # tombstone-only records may fill 1/4 of the table
LAST = 16  # and none may remain once the last 1/16 is in use


def is_crowded(table: Table) -> bool:
    """Return True if a location table has more tombstone-only records than allowed."""
    return surplus(table) > 0


def surplus(table: Table) -> int:
    """Return how many tombstone-only records must be deleted; 0 or less means none."""
    graves = table.units // NOBODY
    most = table.capacity // SHARE
    room = table.capacity - table.capacity // LAST - table.count
    return max(graves - most, -room)


class TombstoneCollector:
    """Incremental collector of tombstones: one scan finds the age cutoff, the next deletes."""

    def __init__(self, table: Table) -> None:
        self.table = table
        self.forgotten = 0  # deleted tombstones that some node may lack
        self._cursor = 0
        self._before = 0  # tombstones with lower versions are deleted
        self._versions: list[int] = []  # versions of the tombstones kept in the current scan

    @property
    def under_way(self) -> bool:
        """True while a scan of the table is in progress."""
        return self._cursor != 0

    def tick(self, settled: int, limit: int) -> int:
        """Scan about `limit` records and return the number of records deleted.

        `settled` is the version below which every node has all changes.
        """
        table = self.table
        if not is_crowded(table) or table.units < NOBODY:
            self._cursor = self._before = 0
            self._versions.clear()
            return 0
        rows, self._cursor = table.scan(self._cursor, limit)
        removed = 0
        for key, payload in rows:
            count = binding_count(payload)
            if count > 0 and units_of(payload, count) == NOBODY:
                version = highest_version(payload, count)
                if version >= max(settled, self._before):
                    self._versions.append(version)
                elif self._remove(key, payload):
                    removed += 1
                    self.forgotten += version >= settled
        if self._cursor == 0:
            self._before = self._oldest(surplus(table))
        return removed

    def _remove(self, key: bytes, seen: bytes) -> bool:
        payload, stamp = self.table.snapshot(key)
        try:
            return payload == seen and self.table.commit(key, stamp, None, 0, 0)
        except LockTimeout:  # the next scan retries
            return False

    def _oldest(self, count: int) -> int:
        """Return the version cutoff that covers the `count` oldest tombstones scanned."""
        versions, self._versions = sorted(self._versions), []
        if count <= 0 or not versions:
            return 0
        return versions[min(count, len(versions)) - 1] + 1
