"""Holds a process back after a pause, until the clusterer has confirmed that this node still has its leases.

An anycast node has no lease, but waits in the same way for its peers' changes (workers/clusterer/anycast_duties.py).

A process that has kept running ignores the deadline, because the clusterer revokes a lease itself. Otherwise a slow or
restarting clusterer would stop the service.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.cluster.lease.timing import LEASE_MS
from proxy.shm.shared_cluster_state import SharedClusterState

_MAX_WAIT_S: Final = 4.0  # for a clusterer that does not run either
_POLL_INTERVAL_MS: Final = 20

PeriodicTick = Callable[[float, int], int]


def must_wait_for_lease(cluster_state: SharedClusterState, resumed_at: float, now: float) -> bool:
    """Return True if a process whose pause ended at `resumed_at` must not act yet. The times are monotonic seconds."""
    return now < resumed_at + _MAX_WAIT_S and 0 < cluster_state.lease_deadline_ms() < now * 1_000


def wait_for_lease_after_pauses(cluster_state: SharedClusterState | None, tick: PeriodicTick) -> PeriodicTick:
    """Return a function that runs the `tick` of a periodic loop, except while it must wait for the lease."""
    if cluster_state is None:
        return tick
    due_at, resumed_at = float("inf"), -_MAX_WAIT_S

    def tick_with_lease(now: float, wall_ms: int) -> int:
        nonlocal due_at, resumed_at
        if now > due_at + LEASE_MS / 1_000:
            resumed_at = now
        wait_ms = _POLL_INTERVAL_MS if must_wait_for_lease(cluster_state, resumed_at, now) else tick(now, wall_ms)
        due_at = now + wait_ms / 1_000
        return wait_ms

    return tick_with_lease
