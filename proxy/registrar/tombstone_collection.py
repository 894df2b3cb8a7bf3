"""Deletion of tombstones when they take up too much of the location table.

A tombstone marks a removed binding. It normally stays until every node has received it, so
tombstones accumulate while a node is down.

Live registrations have priority, so tombstones are deleted if there are too many or the table is
nearly full. The tombstones that every node has received are deleted first, and then the oldest. If
a node that was down has missed a deleted tombstone, it may restore the removed binding, which then
stays until it expires.
"""

from __future__ import annotations

from proxy.errors import LockTimeout
from proxy.registrar.record import binding_count, count_bindings_without_tombstones, highest_replication_version
from proxy.shm.layout import COUNT_INCREMENT_PER_UNREGISTERED_AOR
from proxy.shm.table import SharedHashTable

_TABLE_RECORDS_PER_ALLOWED_TOMBSTONE = 4  # tombstone-only records may fill 1/4 of the table
_TABLE_RECORDS_PER_RECORD_KEPT_FREE = 16  # no such record may remain once the last 1/16 is in use


def has_excess_tombstones(table: SharedHashTable) -> bool:
    """Return True if too many location records hold nothing but markers of removed bindings."""
    return _count_excess_tombstones(table) > 0


def _count_excess_tombstones(table: SharedHashTable) -> int:
    """Return how many tombstone-only records must be deleted from the location table.

    The result is 0 or negative if these records are within their limit and the table has enough
    free space.
    """
    tombstone_count = table.total_item_count // COUNT_INCREMENT_PER_UNREGISTERED_AOR
    capacity = table.usable_capacity
    max_tombstones = capacity // _TABLE_RECORDS_PER_ALLOWED_TOMBSTONE
    free_records = capacity - capacity // _TABLE_RECORDS_PER_RECORD_KEPT_FREE - table.count
    return max(tombstone_count - max_tombstones, -free_records)


class TombstoneCollector:
    """Incremental deletion of excess tombstones (removal markers) from the location table.

    A first scan of the table determines how old a tombstone must be to be deleted. A second scan
    deletes the tombstones that are at least that old.
    """

    def __init__(self, table: SharedHashTable) -> None:
        self.table = table
        self.deleted_before_replication_count = 0  # deleted tombstones that some node may lack
        self._scan_cursor = 0
        self._delete_below_version = 0  # tombstones with lower versions are deleted
        # versions of the tombstones kept in the current scan
        self._scanned_versions: list[int] = []

    @property
    def is_scanning(self) -> bool:
        """True while a scan of the table is in progress."""
        return self._scan_cursor != 0

    def delete_excess_in_next_batch(self, fully_replicated_version: int, records_to_scan: int) -> int:
        """Scan about `records_to_scan` location records, and delete excess tombstones (removal markers).

        Return the number of records deleted. `fully_replicated_version` is the version below which
        every node has all changes.
        """
        table = self.table
        if not has_excess_tombstones(table) or table.total_item_count < COUNT_INCREMENT_PER_UNREGISTERED_AOR:
            self._scan_cursor = self._delete_below_version = 0
            self._scanned_versions.clear()
            return 0
        rows, self._scan_cursor = table.scan(self._scan_cursor, records_to_scan)
        removed = 0
        for key, payload in rows:
            count = binding_count(payload)
            if count > 0 and count_bindings_without_tombstones(payload, count) == COUNT_INCREMENT_PER_UNREGISTERED_AOR:
                version = highest_replication_version(payload, count)
                if version >= max(fully_replicated_version, self._delete_below_version):
                    self._scanned_versions.append(version)
                elif self._remove_if_unchanged(key, payload):
                    removed += 1
                    self.deleted_before_replication_count += version >= fully_replicated_version
        if self._scan_cursor == 0:
            self._delete_below_version = self._cutoff_version_to_delete_oldest(_count_excess_tombstones(table))
        return removed

    def _remove_if_unchanged(self, key: bytes, scanned_payload: bytes) -> bool:
        payload, cas_token = self.table.read_with_cas_token(key)
        try:
            return payload == scanned_payload and self.table.commit(key, cas_token, None, 0, 0)
        except LockTimeout:  # the next scan retries
            return False

    def _cutoff_version_to_delete_oldest(self, count: int) -> int:
        """Return the cutoff version for deleting the `count` oldest tombstones of the last scan.

        Tombstones with a version below the cutoff are to be deleted. The result is 0 if there is
        nothing to delete.
        """
        versions, self._scanned_versions = sorted(self._scanned_versions), []
        if count <= 0 or not versions:
            return 0
        return versions[min(count, len(versions)) - 1] + 1
