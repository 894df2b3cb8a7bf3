"""Decides whether an anycast node may serve, and for which failed peers it acts."""

from __future__ import annotations

from proxy.cluster.cluster import Cluster
from proxy.shm.shared_cluster_state import SharedClusterState
from workers.clusterer.failed_peers import find_successor, is_looking_for_peers, list_failed_peers


class AnycastDuties:
    """The counterpart of the lease for a node whose address never moves.

    A node that is paused loses its links, and its peers act for it. When it resumes, their silence says nothing about
    them, and its records are outdated. Until the links are back, it therefore acts for no further peer. It also lets
    the lease deadline pass, which holds back the processes that were paused too (workers/runtime/lease_wait.py).
    """

    def __init__(self, cluster_state: SharedClusterState) -> None:
        self._cluster_state = cluster_state
        self._ran_at: int | None = None
        self._resumed_at = 0
        # The peers that were reachable before the last pause and are not back yet, with their clock offsets then.
        self._awaited_peers: dict[int, int] = {}

    def update(self, cluster: Cluster, now: int) -> None:
        """Notice a pause and its end. Call this first in each iteration of the main loop."""
        # The last heartbeat can be a quarter of the timeout old when a pause begins. A shorter pause breaks no link.
        min_pause_ms = cluster.settings.timers.peer_failure_timeout_ms * 3 // 4
        if self._ran_at is not None and now - self._ran_at > min_pause_ms:
            self._resumed_at = now
            for node, link in cluster.link_by_peer.items():
                if link.next_hop_node_id:
                    self._awaited_peers.setdefault(node, cluster.membership.peers[node].clock_offset_ms)
        self._ran_at = now
        for node in [node for node in self._awaited_peers if not self._is_awaited(cluster, node, now)]:
            del self._awaited_peers[node]
        if not self._awaited_peers:
            self._cluster_state.set_lease_deadline_ms(now + min_pause_ms)

    def _is_awaited(self, cluster: Cluster, node: int, now: int) -> bool:
        """Return True until the changes that a peer has made during the pause have arrived, or it counts as failed."""
        link = cluster.link_by_peer.get(node)
        if link is None or now >= self._resumed_at + cluster.settings.timers.peer_failure_timeout_ms:
            return False
        peer = cluster.membership.peers[node]
        queued_ms = self._awaited_peers[node] - peer.clock_offset_ms  # the offset includes the delay of a heartbeat
        if peer.last_heartbeat is None or peer.last_seen_at - queued_ms < self._resumed_at:
            return True
        has_changes = link.receiver.applied_change_position >= peer.last_heartbeat.change_stream_end_position
        return not (has_changes and cluster.membership.has_two_way_link(node, now) and link.next_hop_node_id)

    def list_peers_to_adopt(self, cluster: Cluster, now: int) -> list[int] | None:
        """Return the IDs of the failed peers that this node must act for, or None while it cannot know."""
        if self._awaited_peers or is_looking_for_peers(cluster, now):
            return None
        return list_failed_peers(cluster) if find_successor(cluster) == cluster.settings.node else []
