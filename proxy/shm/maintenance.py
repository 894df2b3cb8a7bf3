"""The periodic maintenance that every shared hash table needs: freeing leaked slots, and compaction."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from proxy.errors import LockTimeout
from proxy.shm.compaction import compact_table, was_compaction_interrupted
from proxy.shm.repair import reclaim_leaked_slots
from proxy.shm.table import SharedHashTable

SLOTS_CHECKED_FOR_LEAKS_PER_TICK: Final = 1_000
_FAST_LEAK_SCANS_S: Final = 60.0
_QUIET_LEAK_SCAN_INTERVAL_S: Final = 10.0
_CROWDED_FILL_LEVEL: Final = 0.5
_NEARLY_FULL_LEVEL: Final = 0.85
# Without growth, a pass only finds the space of records that have gone.
_ROOMY_INTERVAL_S: Final = 600.0
_CROWDED_INTERVAL_S: Final = 30.0
_NEARLY_FULL_INTERVAL_S: Final = 0.9
_MAX_PAGES_SURVEYED_PER_SECOND: Final = 2_000  # limits the CPU time that a large table takes
_GROWTH_BETWEEN_PASSES: Final = 0.2  # as a fraction of the pages that the last pass left free
_MIN_WATCHED_GROWTH: Final = 0.02  # between two checks, as a fraction of the free pages
_GROWTH_WATCH_S: Final = 2.0
_MAX_PASSES_IN_A_ROW: Final = 32  # in a full table, each pass can only use the pages that the last one has released


class TableMaintenance:
    """Decides when one table is compacted. `pause` is called between chunks of work."""

    def __init__(self, table: SharedHashTable, pause: Callable[[], object]) -> None:
        self._table = table
        self._pause = pause
        self._next_leak_scan_at = self._fast_leak_scans_until = 0.0
        self._compacted_at = self._grew_at = -_ROOMY_INTERVAL_S
        self._level_after_compaction = self._last_level = table.page_fill_level

    def expect_leaks(self, now: float) -> None:
        """Search for leaked slots at the full rate for a while, because a writer may have crashed."""
        self._next_leak_scan_at, self._fast_leak_scans_until = now, now + _FAST_LEAK_SCANS_S

    def tick(self, now: float) -> int:
        """Do the maintenance of one second, and return the number of leaked slots that were freed."""
        reclaimed = 0
        if now >= self._next_leak_scan_at:
            if reclaimed := reclaim_leaked_slots(self._table, SLOTS_CHECKED_FOR_LEAKS_PER_TICK):
                self.expect_leaks(now)
            if now > self._fast_leak_scans_until:
                self._next_leak_scan_at = now + _QUIET_LEAK_SCAN_INTERVAL_S
        self.compact_if_due(now)
        return reclaimed

    def is_growing(self, now: float) -> bool:
        """Return True while the table may fill up between two ticks, so `compact_if_due` should run more often."""
        return now - self._grew_at < _GROWTH_WATCH_S

    def compact_if_due(self, now: float) -> None:
        """Compact the table if it is running out of pages, or has not been compacted for long."""
        table, level = self._table, self._table.page_fill_level
        if level > self._last_level + _MIN_WATCHED_GROWTH * (1 - level):
            self._grew_at = now
        self._last_level = level
        if now - self._compacted_at < self._interval_s(level) and not was_compaction_interrupted(table):
            return
        with suppress(LockTimeout):  # the next tick tries again
            for _ in range(_MAX_PASSES_IN_A_ROW):
                if not compact_table(table, self._pause):
                    break
            self._compacted_at = now
            self._level_after_compaction = self._last_level = table.page_fill_level

    def _interval_s(self, level: float) -> float:
        if level < _CROWDED_FILL_LEVEL:
            return _ROOMY_INTERVAL_S
        shortest_s = self._table.slabs.page_count / _MAX_PAGES_SURVEYED_PER_SECOND
        if level - self._level_after_compaction > _GROWTH_BETWEEN_PASSES * (1 - self._level_after_compaction):
            return shortest_s
        return max(shortest_s, _NEARLY_FULL_INTERVAL_S if level >= _NEARLY_FULL_LEVEL else _CROWDED_INTERVAL_S)
