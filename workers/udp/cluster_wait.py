"""Holds a worker back after its start or a pause, while the peers may have changed calls without this node."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from proxy.shm.shared_cluster_state import SharedClusterState
from workers.runtime.lease_wait import must_wait_for_lease

_MAX_ANYCAST_START_DELAY_S: Final = 2.0  # the senders' retransmissions cover it


class ClusterWait:
    """Decides when a worker may begin to handle messages. They stay in its queues meanwhile."""

    def __init__(self, cluster_state: SharedClusterState, is_synced: Callable[[], bool]) -> None:
        self._cluster_state = cluster_state
        self._is_synced = is_synced
        self._sync_deadline = -inf
        self._resumed_at = -inf
        self.is_pending = False  # the worker must call `must_wait`

    def on_anycast_start(self, now: float) -> None:
        """Wait for the peers' records, because an anycast address receives traffic at once.

        With outdated records, the node would route a call a second time or reject a BYE.
        """
        self._sync_deadline = now + _MAX_ANYCAST_START_DELAY_S
        self.is_pending = True

    def on_resume(self, now: float) -> None:
        """Wait until the clusterer has confirmed that no peer has replaced this node during the worker's pause."""
        self._resumed_at = now
        self.is_pending = True

    def must_wait(self, now: float) -> bool:
        """Return True while the worker must not handle messages or timers."""
        lacks_records = now < self._sync_deadline and not self._is_synced()
        self.is_pending = lacks_records or must_wait_for_lease(self._cluster_state, self._resumed_at, now)
        return self.is_pending
