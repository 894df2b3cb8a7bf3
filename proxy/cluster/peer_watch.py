"""Detects peers that may have newer dialog state, and aligns the clocks for dialog timers.

A node cannot tell whether an unreachable peer has crashed or is still handling calls behind a
broken link. It therefore waits a while for that peer before it relies on its own dialog state. The
wait does not run out while the node is itself isolated.
"""

from __future__ import annotations

from collections import deque
from typing import Final
from zlib import crc32

from proxy.cluster.cluster import Cluster
from proxy.cluster.link import PeerLink, ReplicationLinkState
from proxy.cluster.membership import NEVER_SEEN_TIMESTAMP
from proxy.cluster.messages import MAX_STEADY_CLOCK_MS
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC, PEERS_RESYNC_PENDING

# A peer normally confirms that its changes have reached every node. It cannot while another node is
# down, so its backlog is assumed to have arrived after this time.
_PEER_CATCH_UP_TIMEOUT_MS: Final = 10_000
# in heartbeat intervals; the virtual IP may move before the peer counts as down
_INTERVALS_UNTIL_HEARTBEAT_IS_LATE: Final = 2.5
_REQUIRED_CLOCK_LAG_SAMPLES: Final = 3  # consecutive heartbeats that must show the same difference
_MAX_CLOCK_LAG_JITTER_MS: Final = 50
_CLOCK_CORRECTION_THRESHOLD_MS: Final = 250


class DialogReplicationMonitor:
    """Tracker of whether a peer node may have dialog updates that this node has not received."""

    def __init__(self, cluster: Cluster, lost_peer_wait_ms: int) -> None:
        self.cluster = cluster
        self.lost_peer_wait_ms = lost_peer_wait_ms
        # by peer: the start epoch for which we have all its changes
        self._synced_start_epoch_by_peer: dict[int, int] = {}
        # by peer: when it reconnected, by our clock and by its own
        self._reconnect_times_by_peer: dict[int, tuple[int, int]] = {}
        # by peer whose changes may be missing: when the wait for them began
        self._wait_start_by_peer: dict[int, int] = {}
        self._clock_lag_samples: deque[tuple[int, int]] = deque(maxlen=_REQUIRED_CLOCK_LAG_SAMPLES)

    @property
    def cluster_membership_hash(self) -> int:
        """A hash of the peers' node IDs, used to detect a change in the cluster's membership."""
        return crc32(repr(sorted(self.cluster.link_by_peer)).encode())

    @property
    def has_all_peer_changes(self) -> bool:
        """True if this node had received all replicated changes from all peers when
        `evaluate_sync_state` was last called.
        """
        links = self.cluster.link_by_peer.values()
        return len(links) > 0 and all(map(self._is_caught_up_with_peer, links))

    def is_any_peer_heartbeat_late(self, now: int) -> bool:
        """Return True if a peer's heartbeats are overdue although it has not been declared down yet.

        The lease fails over sooner than that, so a peer's silence since such a takeover counts too.
        """
        cluster = self.cluster
        late_before = now - _INTERVALS_UNTIL_HEARTBEAT_IS_LATE * cluster.settings.timers.heartbeat_interval_ms
        late_before = max(late_before, cluster.lone_takeover_at)
        return self.lost_peer_wait_ms > 0 and any(
            link.next_hop_node_id == link.peer_node_id
            and NEVER_SEEN_TIMESTAMP < cluster.membership.peers[link.peer_node_id].last_seen_at < late_before
            for link in cluster.link_by_peer.values()
        )

    def evaluate_sync_state(self, now: int, is_isolated: bool) -> int:
        """Return `PEERS_RESYNC_PENDING` while a peer is unreachable or still catching up, and else `PEERS_IN_SYNC`.

        Call this every second. The wait for an unreachable peer ends after `lost_peer_wait_ms`, also if the peer has
        come and gone without delivering its changes. One that is back gets the time to deliver them.
        """
        is_waiting = False
        for node, link in self.cluster.link_by_peer.items():
            self._update_catch_up_state(link, now)
            if self._is_caught_up_with_peer(link) if link.next_hop_node_id else self._has_shut_down_cleanly(link):
                self._wait_start_by_peer.pop(node, None)
                continue
            if is_isolated or node not in self._wait_start_by_peer:
                self._wait_start_by_peer[node] = now
            is_delivering = bool(link.next_hop_node_id) and not link.replication_stall_reason
            is_waiting = is_waiting or is_delivering or now < self._wait_start_by_peer[node] + self.lost_peer_wait_ms
        return PEERS_RESYNC_PENDING if is_waiting and self.lost_peer_wait_ms else PEERS_IN_SYNC

    def _is_caught_up_with_peer(self, link: PeerLink) -> bool:
        is_following = link.receiver.state == ReplicationLinkState.FOLLOWING
        return (
            is_following and self._synced_start_epoch_by_peer.get(link.peer_node_id) == link.receiver.peer_start_epoch
        )

    def _has_shut_down_cleanly(self, link: PeerLink) -> bool:
        """Return True if a peer has shut down cleanly, after sending all its changes."""
        peer = self.cluster.membership.peers[link.peer_node_id]
        return peer.last_heartbeat is not None and peer.last_seen_at == NEVER_SEEN_TIMESTAMP

    def _update_catch_up_state(self, link: PeerLink, now: int) -> None:
        """Mark a reconnected peer as caught up once this node has received all changes that the
        peer made while it was unreachable.

        Without a confirmation from the peer, this is assumed after `_PEER_CATCH_UP_TIMEOUT_MS`.
        """
        if self._is_caught_up_with_peer(link):
            return
        self._synced_start_epoch_by_peer.pop(link.peer_node_id, None)
        if link.receiver.state != ReplicationLinkState.FOLLOWING:
            self._reconnect_times_by_peer.pop(link.peer_node_id, None)
            return
        last_heartbeat = self.cluster.membership.peers[link.peer_node_id].last_heartbeat
        reconnected_at, peer_since = self._reconnect_times_by_peer.setdefault(
            link.peer_node_id, (now, last_heartbeat.wall_clock_ms if last_heartbeat else 0)
        )
        is_direct = last_heartbeat is not None and link.next_hop_node_id == link.peer_node_id
        is_confirmed = (
            is_direct and last_heartbeat is not None and last_heartbeat.fully_replicated_until_ms >= peer_since
        )
        if is_confirmed or now - reconnected_at >= _PEER_CATCH_UP_TIMEOUT_MS:
            self._synced_start_epoch_by_peer[link.peer_node_id] = link.receiver.peer_start_epoch
            del self._reconnect_times_by_peer[link.peer_node_id]

    def clock_offset_to_cluster_ms(self, sharing_tag: str, now: int) -> int:
        """Return the correction in ms that aligns this node's dialog clock with the cluster's.

        The result is negative if this node is ahead, and 0 if no correction is needed. Call this
        every second.

        The dialog clock drives dialog timers and ignores wall clock steps (the "steady clock" of
        proxy/dialog/billing/clock_steps.py). All nodes follow the clock of the node that is active for
        `sharing_tag`. Without a tag, they follow the running node with the lowest ID.
        """
        cluster, membership = self.cluster, self.cluster.membership
        live_nodes = [node for node, _ in membership.list_live_peers(now)]
        leader = min([cluster.settings.node, *live_nodes])
        if sharing_tag in cluster.sharing_tags.names:
            leader = cluster.sharing_tags.get(sharing_tag).active_node
        peer = membership.peers[leader] if leader in live_nodes else None
        if peer is None or peer.last_heartbeat is None or not cluster.dialog_clock_minus_monotonic_ms:
            self._clock_lag_samples.clear()
            return 0
        peer_clock_ms = peer.last_heartbeat.steady_clock_ms or min(
            peer.last_heartbeat.wall_clock_ms, MAX_STEADY_CLOCK_MS
        )
        sample = (peer.last_seen_at, peer_clock_ms - peer.last_seen_at - cluster.dialog_clock_minus_monotonic_ms)
        if sample not in self._clock_lag_samples:
            self._clock_lag_samples.append(sample)
        lags = [lag for _, lag in self._clock_lag_samples]
        is_stable = len(lags) == _REQUIRED_CLOCK_LAG_SAMPLES and max(lags) - min(lags) <= _MAX_CLOCK_LAG_JITTER_MS
        if not is_stable or abs(max(lags)) < _CLOCK_CORRECTION_THRESHOLD_MS:
            return 0
        self._clock_lag_samples.clear()
        return max(lags)  # the sample with the shortest network delay
