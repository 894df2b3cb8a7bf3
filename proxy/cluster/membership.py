"""Cluster membership: which peers are up, and the next hop to each of them.

Each heartbeat lists the nodes whose heartbeats the sender receives. A route is usable only if both
ends receive each other's heartbeats, so a one-way link is not mistaken for a working one.
"""

from __future__ import annotations

from dataclasses import dataclass

from proxy.cluster.messages import ClusterHeartbeat

NO_NEXT_HOP = 0
NEVER_SEEN_TIMESTAMP = -(10**12)
# how far ahead a clock may have been before it was corrected
_MAX_LEAD_BEFORE_CLOCK_CORRECTION_MS = 3_600_000
DEFAULT_NODE_PRIORITY = 50  # default node priority, as in OpenSIPS' clusterer table


@dataclass(slots=True)
class Peer:
    """What this node knows about another cluster node: its last heartbeat, when that arrived, and
    how far its clock is from ours.
    """

    node_id: int
    last_seen_at: int = NEVER_SEEN_TIMESTAMP
    last_heartbeat: ClusterHeartbeat | None = None
    clock_offset_ms: int = 0  # the peer's clock minus ours, including the network delay


class Membership:
    """This node's record of which cluster peers are up and through which node each can be reached."""

    def __init__(
        self, local_node_id: int, peers: tuple[int, ...], failure_timeout_ms: int, allows_relay_via_peers: bool
    ) -> None:
        self.local_node_id = local_node_id
        self.failure_timeout_ms = failure_timeout_ms
        self.allows_relay_via_peers = allows_relay_via_peers
        self.peers: dict[int, Peer] = {}
        self.set_peers(peers, {})

    def set_peers(self, peers: tuple[int, ...], priorities: dict[int, int]) -> None:
        """Replace the list of cluster peers. If several peers can relay frames to a node, the one
        with the lowest value in `priorities` is chosen.
        """
        old_peers = self.peers
        order = sorted(peers, key=lambda peer: (priorities.get(peer, DEFAULT_NODE_PRIORITY), peer))
        self.peers = {peer: old_peers.get(peer) or Peer(peer) for peer in order}

    def on_heartbeat(self, node: int, heartbeat: ClusterHeartbeat, now: int, wall_ms: int) -> None:
        """Record a heartbeat received directly from a peer."""
        peer = self.peers[node]
        peer.last_seen_at = now
        peer.last_heartbeat = heartbeat
        peer.clock_offset_ms = heartbeat.wall_clock_ms - wall_ms

    def mark_down(self, node: int) -> None:
        """Mark a peer as down because it has announced its shutdown (a cluster BYE frame)."""
        self.peers[node].last_seen_at = NEVER_SEEN_TIMESTAMP

    def is_peer_alive(self, node: int, now: int) -> bool:
        """Return True if a peer's heartbeat arrived within the failure timeout."""
        peer = self.peers.get(node)
        return peer is not None and now - peer.last_seen_at < self.failure_timeout_ms

    def has_two_way_link(self, node: int, now: int) -> bool:
        """Return True if this node and the peer receive each other's heartbeats."""
        heartbeat = self.peers[node].last_heartbeat if self.is_peer_alive(node, now) else None
        return heartbeat is not None and any(peer == self.local_node_id for peer, _ in heartbeat.live_peers)

    def list_live_peers(self, now: int) -> tuple[tuple[int, bool], ...]:
        """Return the peers whose heartbeats this node receives, for inclusion in its own heartbeat.

        Each entry is the peer's node ID and a flag that is True if the peer also receives this
        node's heartbeats.
        """
        return tuple((node, self.has_two_way_link(node, now)) for node in self.peers if self.is_peer_alive(node, now))

    def next_hop_node_id(self, node: int, now: int) -> int:
        """Return the ID of the node to which a frame for `node` is sent: `node` itself or a
        relaying peer, or 0 if it is unreachable.
        """
        if node not in self.peers:
            return NO_NEXT_HOP
        if self.has_two_way_link(node, now):
            return node
        if not self.allows_relay_via_peers:
            return NO_NEXT_HOP
        for node_id, peer in self.peers.items():
            if (
                node_id != node
                and self.has_two_way_link(node_id, now)
                and _can_peer_relay_to(peer.last_heartbeat, node)
            ):
                return node_id
        return NO_NEXT_HOP

    def is_peer_enabled(self, node: int) -> bool:
        """Return False if a peer's last heartbeat says that it is disabled."""
        last_heartbeat = self.peers[node].last_heartbeat
        return last_heartbeat is None or last_heartbeat.is_node_enabled

    def future_timestamp_tolerance_ms(self, node: int, default_tolerance_ms: int) -> int:
        """Return how many milliseconds ahead of the local clock a peer's record timestamp may be.

        The result is `default_tolerance_ms` if the peer's clock is unknown or is now more than that
        far ahead. Otherwise a higher limit applies, because the peer may have written records
        before its clock was corrected. Those records keep their future timestamps, and rejecting
        them would block all later changes from that peer.
        """
        peer = self.peers[node]
        is_clock_plausible = peer.last_heartbeat is not None and peer.clock_offset_ms <= default_tolerance_ms
        return (
            max(default_tolerance_ms, _MAX_LEAD_BEFORE_CLOCK_CORRECTION_MS)
            if is_clock_plausible
            else default_tolerance_ms
        )

    def worst_clock_offset_ms(self, node: int) -> int:
        """Return how far the clock of `node` is from the local clock, in milliseconds.

        If `node` is not a known peer, return the largest offset of any peer.
        """
        peer = self.peers.get(node)
        if peer is not None:
            return abs(peer.clock_offset_ms)
        return max((abs(item.clock_offset_ms) for item in self.peers.values()), default=0)


def _can_peer_relay_to(heartbeat: ClusterHeartbeat | None, node: int) -> bool:
    """Return True if the sender of a heartbeat is enabled and can relay frames to `node`."""
    if heartbeat is None or not heartbeat.is_node_enabled:
        return False
    return any(neighbour == node and is_two_way for neighbour, is_two_way in heartbeat.live_peers)
