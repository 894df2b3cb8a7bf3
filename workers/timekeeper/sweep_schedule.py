"""Decides when a shared table must be scanned for expired records. The scan is skipped while
nothing has changed and no record has reached its expiry time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.shm.earliest_expiry import NO_EXPIRY, scan_for_earliest_record_expiry

if TYPE_CHECKING:
    from proxy.shm.table import SharedHashTable
    from workers.runtime.child import ChildProcessContext

HASH_BUCKETS_PER_SCAN_CHUNK: Final = 4_096  # hash buckets scanned per chunk


class ExpirySweepSchedule:
    """The schedule that decides whether a table must be scanned for expired records.

    A scan is needed only if the earliest known expiry time has come, or if a table has changed
    since the last check. Changes show in the change ring, the shared log of table writes (rule R10
    in ARCHITECTURE.md).
    """

    def __init__(self, process_context: ChildProcessContext, table: SharedHashTable) -> None:
        self._process_context = process_context
        self._table_to_sweep = table
        self._change_log_position_at_last_check = -1  # change ring position at the last check
        self._earliest_expiry_at = -1  # earliest record deadline; -1 if unknown

    def is_sweep_needed(self, now: int) -> bool:
        """Return True if the table may contain expired records and should be scanned.

        `now` must be in the same time unit as the table's expiry times.
        """
        head = self._process_context.tables.change_ring.head_position
        if head != self._change_log_position_at_last_check:
            self._change_log_position_at_last_check, self._earliest_expiry_at = head, -1
            return True
        if self._earliest_expiry_at < 0:
            self._earliest_expiry_at = self._scan_for_earliest_expiry()
        return now >= self._earliest_expiry_at

    def _scan_for_earliest_expiry(self) -> int:
        earliest, cursor = NO_EXPIRY, -1
        while cursor:
            chunk_earliest, cursor = scan_for_earliest_record_expiry(
                self._table_to_sweep, max(cursor, 0), HASH_BUCKETS_PER_SCAN_CHUNK
            )
            earliest = min(earliest, chunk_earliest)
            self._process_context.heartbeat_and_yield_cpu()
        return earliest
