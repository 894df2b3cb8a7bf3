"""Finds the time up to which the CDR file has all of this node's CDRs, from the calls that still lack theirs."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from proxy.dialog.billing.outage import Outage
from proxy.dialog.billing.pending_cdrs import find_earliest_cdr_end_ms
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.shm.batch_scan import iter_batches
from proxy.shm.dialog_table import DialogTable

_MIN_INTERVAL_S: Final = 2.0
_CPU_SHARE: Final = 0.005  # a large dialog table is scanned less often
_DIALOGS_PER_BATCH: Final = 200
_UNRECORDED_END_MS: Final = 1_000  # a worker may be about to store the end of a call


class DialogScan:
    """A periodic scan of the dialog table. A dialog is removed only after its CDR is written."""

    def __init__(self, table: DialogTable, after_batch: Callable[[], None]) -> None:
        self._table = table
        self._after_batch = after_batch
        self._next_scan_at = float("-inf")
        self.written_until_ms = 0  # at the last scan, the file had every CDR that ends earlier

    def run_if_due(self, now: float, now_ms: int) -> None:
        """Scan the table, unless the last scan is too recent."""
        if now < self._next_scan_at:
            return
        table, started_at = self._table, time.thread_time()
        outage, until_ms = Outage(table), now_ms - _UNRECORDED_END_MS
        for records in iter_batches(table.scan, _DIALOGS_PER_BATCH) if table.count else ():
            for key, record in records:
                until_ms = min(until_ms, find_earliest_cdr_end_ms(key, record, outage, now_ms))
            self._after_batch()
        self.written_until_ms = max(until_ms, 1)
        self._next_scan_at = now + max(_MIN_INTERVAL_S, (time.thread_time() - started_at) / _CPU_SHARE)

    def are_all_cdrs_written(self) -> bool:
        """Return True if the table has no call that is in progress or waits for its CDR."""
        batches = iter_batches(self._table.scan, _DIALOGS_PER_BATCH)
        return all(is_dialog_tombstone(record) for batch in batches for _, record in batch)
