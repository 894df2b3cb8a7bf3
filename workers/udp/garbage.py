"""Collects the reference cycles that a policy leaves behind, and ends a worker that is out of memory.

Python's own schedule does not suit a worker. It counts allocations minus deallocations, so under steady load the young
generation grows to hold every transaction. And a full collection stops the worker for as long as it visits them.
"""

from __future__ import annotations

import gc
import mmap
import time
from collections.abc import Callable
from typing import Final

from proxy.errors import OutOfMemory
from workers.system import heap_slices, memory

_MIB: Final = 1 << 20
# Python itself collects the young objects if they pile up between two ticks, but never the old ones.
_AUTOMATIC_THRESHOLDS: Final = (2_000, 1 << 30, 1 << 30)
_YOUNG_INTERVAL_S: Final = 0.015  # of CPU time, so that a worker under light load skips most ticks
_SLICE_CPU_SHARE: Final = 0.005  # while slices find little garbage
_REWARDING_GARBAGE_SHARE: Final = 0.05  # of a slice; above it, the next slice follows at once
_MAX_SLICE_TIME_S: Final = 0.003  # per tick

MAX_TRANSACTIONS_WHEN_QUIET: Final = 1_000
_GROWTH_BETWEEN_FULL_COLLECTIONS: Final = 1.25
_RESERVE_BYTES: Final = 2 * _MIB  # for the last log line
_MIN_FREE_BYTES: Final = 6 * _MIB  # Python's allocator requests 1 MiB at a time
_OUT_OF_MEMORY_MESSAGE: Final = (
    "the worker is out of memory: check what the policy stores, or raise [workers] memory_mb"
)


class CycleCollector:
    """Collects garbage in short steps. Objects that exist at its creation are never collected."""

    def __init__(self, cpu_time: Callable[[], float] = time.thread_time) -> None:
        self._cpu_time = cpu_time
        self._next_young_at = self._next_slice_at = 0.0  # in CPU time
        gc.freeze()
        self.is_incremental = heap_slices.locate_old_generation()
        gc.set_threshold(*_AUTOMATIC_THRESHOLDS)
        gc.enable()

    def tick(self, _now: float) -> None:
        """Collect the young objects, and some of the old ones. Call this many times a second."""
        if self._cpu_time() < self._next_young_at:
            return
        gc.collect(1)
        started_at = self._cpu_time()
        self._next_young_at = started_at + _YOUNG_INTERVAL_S
        if started_at < self._next_slice_at:
            return
        slice_started_at = started_at
        while slice_started_at - started_at < _MAX_SLICE_TIME_S:
            object_count = heap_slices.rejuvenate_oldest_objects()
            freed, now = gc.collect(1), self._cpu_time()
            if freed <= object_count * _REWARDING_GARBAGE_SHARE:
                self._next_slice_at = now + (now - slice_started_at) / _SLICE_CPU_SHARE
                return
            slice_started_at = now


class MemoryGuard:
    """Runs full collections, for cycles that fit into no slice, and detects that the memory is exhausted."""

    def __init__(
        self, limit_mb: int, is_incremental: bool, used_bytes: Callable[[], int] = memory.private_bytes
    ) -> None:
        self._limit = limit_mb * _MIB
        self._is_incremental = is_incremental
        self._used_bytes = used_bytes
        self._used_at_start = self._used_after_collection = used_bytes()
        self._memory_error_count = 0

    def check(self, transaction_count: int, memory_error_count: int) -> None:
        """Collect all garbage if that is cheap or urgent. Raise OutOfMemory if only a new worker would help.

        `memory_error_count` is the total of the policy's MemoryErrors.
        """
        has_failed, self._memory_error_count = memory_error_count > self._memory_error_count, memory_error_count
        used = self._used_bytes()
        baseline = self._used_after_collection = min(used, self._used_after_collection)
        is_urgent = used > (baseline + self._limit) / 2 or self._is_exhausted(used, has_failed)
        is_useful = used > baseline * _GROWTH_BETWEEN_FULL_COLLECTIONS
        can_wait = self._is_incremental and transaction_count > MAX_TRANSACTIONS_WHEN_QUIET
        if not is_urgent and (can_wait or not is_useful):
            return
        gc.collect()
        memory.release_free_memory(0)
        used = self._used_after_collection = self._used_bytes()
        if self._is_exhausted(used, has_failed):
            raise OutOfMemory(_OUT_OF_MEMORY_MESSAGE)

    def _is_exhausted(self, used: int, has_failed: bool) -> bool:
        # If most of the memory is free, one request has asked for too much, and a new worker would fail too.
        has_grown = used - self._used_at_start > max(0, self._limit - self._used_at_start) / 3
        return has_grown and (has_failed or self._limit - used < _MIN_FREE_BYTES)


def run_with_memory_reserve(serve: Callable[[], int], limit_mb: int) -> int:
    """Call `serve`. If it fails for lack of memory before `MemoryGuard` has noticed, raise OutOfMemory."""
    reserve = mmap.mmap(-1, _RESERVE_BYTES, mmap.MAP_PRIVATE)  # counts against the limit, but is never touched
    try:
        return serve()
    except (MemoryError, SystemError):  # the latter if Python could not even allocate a frame
        reserve.close()
        if limit_mb * _MIB - memory.private_bytes() < _RESERVE_BYTES + _MIN_FREE_BYTES:
            raise OutOfMemory(_OUT_OF_MEMORY_MESSAGE) from None
        raise
