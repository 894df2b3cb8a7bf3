"""When a table need not be swept: while nothing in it has changed, and nothing there is due."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.shm.earliest import NEVER, earliest

if TYPE_CHECKING:
    from proxy.shm.table import Table
    from workers.runtime.child import Child

BUCKETS: Final = 4_096  # looked at in a stretch


class Rest:
    """What is known of one table whose changes are noted in the change ring (R10)."""

    def __init__(self, child: Child, table: Table) -> None:
        self._child = child
        self._table = table
        self._head = -1  # of the ring, when the table was found changed last
        self._due_at = -1  # when its first record is; -1: unknown

    def is_over(self, now: int) -> bool:
        """Whether a sweep at `now`, in the unit of the table, may find anything."""
        head = self._child.tables.changes.head
        if head != self._head:
            self._head, self._due_at = head, -1
            return True
        if self._due_at < 0:
            self._due_at = self._first()
        return now >= self._due_at

    def _first(self) -> int:
        first, cursor = NEVER, -1
        while cursor:
            found, cursor = earliest(self._table, max(cursor, 0), BUCKETS)
            first = min(first, found)
            self._child.pause()
        return first
