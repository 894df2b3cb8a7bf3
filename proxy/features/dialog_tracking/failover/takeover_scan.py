"""The one scan of the dialog table with which a worker finds the calls that it has to take over."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from proxy.core.call_jobs import CallJob
from proxy.core.context import WorkerContext
from proxy.core.job_priority import Priority
from proxy.dialog.encoding.inactive_records import scan_inactive_records
from proxy.shm.dialog_table import DialogTable

_RECORDS_PER_SLICE: Final = 500

Rows = list[tuple[bytes, bytes]]  # dialog keys with their records
RowHandler = Callable[[Rows], None]


class TakeoverScan(CallJob):
    """Passes each slice of the table to all `handlers`. The worker routes messages between the slices.

    Without `includes_answered`, most calls in progress are skipped without being copied.
    """

    def __init__(
        self,
        worker: WorkerContext,
        table: DialogTable,
        handlers: Sequence[RowHandler],
        includes_answered: bool = False,
        on_done: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(worker)
        self._scan = table.scan if includes_answered else partial(scan_inactive_records, table)
        self._handlers = handlers
        self._on_done = on_done

    def priority(self) -> Priority:
        """Return a priority above that of moves, because callers wait for these calls."""
        return Priority.LOCAL

    async def run(self) -> None:
        """Scan the table once."""
        cursor = handled_count = 0
        while True:
            rows, cursor = self._scan(cursor, _RECORDS_PER_SLICE)
            for handle_rows in self._handlers:
                handle_rows(rows)
            if not cursor:
                return
            handled_count += len(rows)
            if handled_count >= _RECORDS_PER_SLICE:  # empty buckets cost next to nothing
                handled_count = 0
                await self.sleep(0)

    def on_finished(self) -> None:
        """Call `on_done`, even if a handler has failed."""
        if self._on_done is not None:
            self._on_done()
