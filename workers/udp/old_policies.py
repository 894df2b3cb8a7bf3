"""Frees the memory of the policies that reloads have replaced, without a long pause."""

from __future__ import annotations

import gc
from typing import Final

from workers.system import memory
from workers.udp.garbage import MAX_TRANSACTIONS_WHEN_QUIET, CycleCollector
from workers.udp.policy_versions import PolicyVersions

_TICKS_BETWEEN_SEARCHES: Final = 10  # while a replaced policy is still referenced


class OldPolicyCollector:
    """Starts sweeps of the old objects after a reload, because a quiet worker would reach them only late.

    A finished request in a cycle, such as that of a saved exception, keeps a replaced policy loaded. Once the policy is
    unloaded, its classes and local modules are cycles themselves.
    """

    def __init__(self, policies: PolicyVersions, collector: CycleCollector) -> None:
        self._policies, self._collector = policies, collector
        self._released_count = policies.unloaded_count
        self._counts_at_sweep = len(policies.replaced), policies.unloaded_count
        self._tick_count = 0

    def tick(self, transaction_count: int) -> None:
        """Take the next step, if there is an old policy. Call this once a second."""
        policies, collector = self._policies, self._collector
        is_quiet = transaction_count <= MAX_TRANSACTIONS_WHEN_QUIET
        self._tick_count += 1
        has_unloaded = policies.unloaded_count > self._released_count
        counts = len(policies.replaced), policies.unloaded_count
        if counts != self._counts_at_sweep:
            self._counts_at_sweep = counts
            collector.start_sweep()
        is_behind = policies.unloaded_count > self._released_count + 1  # reloads come faster than sweeps end
        if collector.is_sweeping and not (is_behind and is_quiet):
            return
        if has_unloaded and (is_quiet or not collector.is_incremental):
            self._released_count = policies.unloaded_count
            if policies.unloaded_definitions or not collector.is_incremental:  # a cycle that fits into no slice
                gc.collect()
                policies.unloaded_definitions.clear()  # a library may refer to the rest
            memory.release_free_memory()
        elif policies.replaced and self._tick_count % _TICKS_BETWEEN_SEARCHES == 0:
            if collector.is_incremental:
                collector.start_sweep()
            elif is_quiet:
                gc.collect()
