"""Latency, failures and restarts of each task, which all processes update without a lock.

The rows start at offset 4096. A row is claimed by compare-and-swap on the hash of its name. Every process that uses it
then writes the same name, so a crash between the two steps heals itself.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection
from typing import Final

from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.named_integers import hash_name

FILE_TYPE_TAG: Final = b"tasks"
FILE_LAYOUT_DESCRIPTION: Final = "rows of hash u64, name 120 bytes, restarts u64, sum u64, 8 failures, 14 buckets"
FAILURE_REASONS: Final = ("exception", "timeout", "queue_full", "too_large", "crash")
BUCKET_BOUNDS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_NAME, _RESTARTS, _SUM_US, _FAILURES, _BUCKETS, _ROW_BYTES = 8, 128, 136, 144, 208, 320
_NAME_BYTES: Final = _RESTARTS - _NAME


class TaskStatisticsRow:
    """The statistics of one task."""

    def __init__(self, arena: Arena, offset: int) -> None:
        self._arena = arena
        self._offset = offset

    def record_duration(self, seconds: float) -> None:
        """Count a call that has ended, successfully or not."""
        self._arena.add_u64(self._offset + _BUCKETS + 8 * bisect_left(BUCKET_BOUNDS_S, seconds), 1)
        self._arena.add_u64(self._offset + _SUM_US, int(seconds * 1e6))

    def record_failure(self, reason: str) -> None:
        """Count a failed call."""
        self._arena.add_u64(self._offset + _FAILURES + 8 * FAILURE_REASONS.index(reason), 1)

    def record_restart(self) -> None:
        """Count a process that crashed or had to be replaced."""
        self._arena.add_u64(self._offset + _RESTARTS, 1)

    @property
    def restarts(self) -> int:
        """The number of replaced processes."""
        return self._arena.u64(self._offset + _RESTARTS)

    @property
    def total_seconds(self) -> float:
        """The sum of all calls' durations."""
        return self._arena.u64(self._offset + _SUM_US) / 1e6

    @property
    def failures(self) -> dict[str, int]:
        """The number of failed calls, by reason."""
        return {name: self._arena.u64(self._offset + _FAILURES + 8 * i) for i, name in enumerate(FAILURE_REASONS)}

    @property
    def buckets(self) -> list[int]:
        """The number of calls for each of `BUCKET_BOUNDS_S`, and then of slower ones; not cumulative."""
        return [self._arena.u64(self._offset + _BUCKETS + 8 * i) for i in range(len(BUCKET_BOUNDS_S) + 1)]


class TaskStatistics:
    """A shared file with one row per task name."""

    def __init__(self, arena: Arena, capacity: int) -> None:
        self.arena = arena
        self._offsets = range(layout.HEADER_BYTES, layout.HEADER_BYTES + capacity * _ROW_BYTES, _ROW_BYTES)

    @staticmethod
    def create(path: str | None, capacity: int) -> TaskStatistics:
        """Create an empty table for `capacity` tasks."""
        arena = layout.allocate_shared_file(path, layout.HEADER_BYTES + capacity * _ROW_BYTES)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (capacity,))
        return TaskStatistics(arena, capacity)

    @staticmethod
    def from_shared_memory(arena: Arena) -> TaskStatistics:
        """Attach to an existing table, without modifying it."""
        capacity = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION).sizes_and_offsets[0]
        layout.raise_if_file_header_invalid(arena, arena.size < layout.HEADER_BYTES + capacity * _ROW_BYTES)
        return TaskStatistics(arena, capacity)

    def claim_row(self, name: str, names_in_use: Collection[str] = ()) -> TaskStatisticsRow:
        """Return a task's row. In a full table, a new task takes the row of one that is not in `names_in_use`."""
        arena, wanted = self.arena, hash_name(name.encode())
        while wanted not in (hashes := [arena.u64(offset) for offset in self._offsets]):
            victim = min({*hashes} - {hash_name(each.encode()) for each in names_in_use})  # 0 is a free row
            offset = self._offsets[hashes.index(victim)]
            if victim:  # first, so that a crash cannot leave the old counts under the new name
                arena.zero(offset + _RESTARTS, _ROW_BYTES - _RESTARTS)
            arena.compare_swap_u64(offset, victim, wanted)
        offset = self._offsets[hashes.index(wanted)]
        arena.put(offset + _NAME, name.encode()[:_NAME_BYTES].ljust(_NAME_BYTES, b"\0"))
        return TaskStatisticsRow(arena, offset)

    def rows(self) -> dict[str, TaskStatisticsRow]:
        """Return all rows in use, by task name."""
        names = {offset: self.arena.copy(offset + _NAME, _NAME_BYTES).rstrip(b"\0") for offset in self._offsets}
        return {name.decode(errors="ignore"): TaskStatisticsRow(self.arena, at) for at, name in names.items() if name}
