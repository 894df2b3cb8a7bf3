"""Explains why a peer is unreachable, if the cause is its key or its name."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from workers.clusterer.topology import ClusterTopology

_EVIDENCE_TTL_MS: Final = 8_000  # a rejected node retries every few seconds


class LinkDiagnosis:
    """Attributes the failed handshakes of the cluster bus to peers."""

    def __init__(self, topology: ClusterTopology) -> None:
        self._topology = topology
        self._rejections: dict[int, tuple[str, int]] = {}  # by node: the fault and its expiry
        self._wrong_key_count = self._wrong_key_until = 0

    def is_running(self, node: int, now: int) -> bool:
        """Return True if a peer has accepted a connection, or if a handshake with it has recently been rejected."""
        return now < self._rejections.get(node, ("", 0))[1] or self._topology.peer_connections.is_connected(node)

    def find_faults(
        self, rejected_hosts: Collection[str], rejecting_peers: Collection[int], now: int
    ) -> dict[int, str]:
        """Record the rejections since the last call. Return the known faults by node, as predicates of a sentence."""
        topology, until = self._topology, now + _EVIDENCE_TTL_MS
        for node, address in topology.peer_addresses.items():
            if node in rejecting_peers:
                self._rejections[node] = "rejects this node's key or address: correct its peers and peer_keys", until
            elif address.host in rejected_hosts:
                self._rejections[node] = "has another key than this node expects: correct [cluster] peer_keys", until
        # ZeroMQ does not say who has sent a handshake that cannot be decrypted.
        if (count := topology.peer_connections.traffic_counters["wrong_keys"]) != self._wrong_key_count:
            self._wrong_key_count, self._wrong_key_until = count, until
        faults = {}
        links = (link for cluster in topology.clusters.values() for link in cluster.link_by_peer.values())
        for node in (link.peer_node_id for link in links if not link.next_hop_node_id):
            rejection, expires_at = self._rejections.get(node, ("", 0))
            if node not in topology.peer_addresses:
                faults[node] = "has a host name that does not resolve"
            elif now < expires_at:
                faults[node] = rejection
            elif now < self._wrong_key_until:
                faults[node] = "seems to connect with a wrong key: compare key_file, peer_keys and insecure"
        return faults
