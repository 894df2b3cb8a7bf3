"""The peers that are down, and the surviving anycast node that takes over their duties."""

from __future__ import annotations

from collections.abc import Collection

from proxy.cluster.cluster import Cluster
from proxy.cluster.link import PeerLink


def is_looking_for_peers(cluster: Cluster, now: int) -> bool:
    """Return True in the first seconds after a start, while a missing peer may merely not have connected yet.

    A node with intact files counts as synced meanwhile, although that peer may have ended its calls.
    """
    started_at = cluster.anti_entropy.started_at
    if 0 <= started_at <= now - cluster.settings.timers.seed_node_snapshot_wait_ms:
        return False
    return not all(link.next_hop_node_id for link in cluster.link_by_peer.values())


def list_failed_peers(cluster: Cluster) -> list[int]:
    """Return the IDs of the unreachable peers; none if this node is not synced and has not seen them all."""
    failed = [link for link in cluster.link_by_peer.values() if not link.next_hop_node_id]
    if not cluster.enabled or (failed and not cluster.anti_entropy.is_synced() and not _was_seen(cluster, failed)):
        return []
    return sorted(link.peer_node_id for link in failed)


def _was_seen(cluster: Cluster, links: Collection[PeerLink]) -> bool:
    return all(cluster.membership.peers[link.peer_node_id].last_heartbeat is not None for link in links)


def find_successor(cluster: Cluster) -> int:
    """Return the node that acts for all failed ones, which is the running node with the lowest ID."""
    return min([cluster.settings.node, *(node for node, link in cluster.link_by_peer.items() if link.next_hop_node_id)])
