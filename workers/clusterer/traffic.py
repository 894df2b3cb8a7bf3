"""Tells the clusterer that the workers have received SIP messages."""

from __future__ import annotations

from workers.runtime.child import ChildProcessContext


class TrafficSensor:
    """Watches the totals of some counters."""

    def __init__(self, context: ChildProcessContext, *counters: int) -> None:
        self._context = context
        self._counters = counters
        self._total: int | None = None

    def has_new_messages(self) -> bool:
        """Return True if the counters have grown since the last call."""
        previous = self._total
        self._total = sum(map(self._context.tables.process_table.counter_total, self._counters))
        return previous is not None and self._total > previous
