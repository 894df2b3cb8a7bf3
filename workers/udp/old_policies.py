"""Frees the memory of the policies that reloads have replaced, without a long pause."""

from __future__ import annotations

import gc
from typing import Final

from workers.system import memory
from workers.udp.garbage import MAX_TRANSACTIONS_WHEN_QUIET, CycleCollector
from workers.udp.policy_versions import PolicyVersions

_TICKS_PER_FULL_COLLECTION: Final = 10  # without slices


class OldPolicyCollector:
    """Starts sweeps of the old objects after a reload, because a quiet worker would reach them only late.

    A finished request in a cycle, such as that of a saved exception, keeps a replaced policy loaded. Once the policy is
    unloaded, its classes and local modules are cycles themselves.
    """

    def __init__(self, policies: PolicyVersions, collector: CycleCollector) -> None:
        self._policies, self._collector = policies, collector
        self._swept_count = self._released_count = policies.unloaded_count
        self._tick_count = 0

    def tick(self, transaction_count: int) -> None:
        """Take the next step, if there is an old policy. Call this once a second."""
        policies, collector = self._policies, self._collector
        is_quiet = transaction_count <= MAX_TRANSACTIONS_WHEN_QUIET
        self._tick_count += 1
        if policies.unloaded_count > self._swept_count:
            self._swept_count = policies.unloaded_count
            collector.start_sweep()
        if collector.is_sweeping:
            return
        if self._swept_count > self._released_count and (is_quiet or not collector.is_incremental):
            self._released_count = self._swept_count
            if policies.unloaded_definitions or not collector.is_incremental:  # a cycle that fits into no slice
                gc.collect()
                policies.unloaded_definitions.clear()  # a library may refer to the rest
            memory.release_free_memory()
        elif policies.replaced and collector.is_incremental:
            collector.start_sweep()
        elif policies.replaced and is_quiet and self._tick_count % _TICKS_PER_FULL_COLLECTION == 0:
            gc.collect()
