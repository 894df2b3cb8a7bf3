"""Tells the workers up to which position of the change ring the reachable peers have this node's changes."""

from __future__ import annotations

from collections import deque
from typing import Final

from proxy.cluster.cluster import Cluster
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_CLUSTER
from workers.clusterer.store import ReplicatedTableStore
from workers.clusterer.topology import ClusterTopology

_MAX_CHECKPOINTS: Final = 1_000  # a later one stands in for those that are dropped


class _ClusterProgress:
    """Translates the backlog positions that one cluster's peers acknowledge into positions of the change ring."""

    def __init__(self, cluster: Cluster, store: ReplicatedTableStore) -> None:
        self._cluster, self._store = cluster, store
        self._checkpoints: deque[tuple[int, int]] = deque(maxlen=_MAX_CHECKPOINTS)  # in the backlog and in the ring
        self._read_position = self._acked_position = 0

    def advance(self) -> int:
        """Return the ring position up to which all changes are acknowledged."""
        checkpoints, position = self._checkpoints, self._store.position_in_change_log
        if position != self._read_position:
            self._read_position = position
            checkpoints.append((self._cluster.replication.backlog_of_local_changes.next_change_position, position))
        while checkpoints and is_acked(self._cluster, checkpoints[0][0]):
            self._acked_position = checkpoints.popleft()[1]
        return self._acked_position


class AckedPositionPublisher:
    """Publishes the position for `NewBindingWait`, in the layouts that have it."""

    def __init__(self, topology: ClusterTopology) -> None:
        self._ring = topology.process_context.tables.change_ring
        self._clusters: list[_ClusterProgress] = []
        settings = topology.process_context.config.cluster
        if settings.anycast or any(each.homes for each in settings.clusters):  # a reload may add the other homes
            topology.cluster_created_callbacks.append(self._on_cluster_created)

    def _on_cluster_created(self, cluster: Cluster) -> None:
        store = cluster.replication.replicated_tables
        if isinstance(store, ReplicatedTableStore):
            self._clusters.append(_ClusterProgress(cluster, store))

    def publish(self) -> None:
        """Update the position. Call this after reading changes or receiving frames."""
        if self._clusters:
            position = min(map(_ClusterProgress.advance, self._clusters))
            self._ring.set_processed_position(CHANGE_LOG_READER_ID_FOR_CLUSTER, position)


def is_acked(cluster: Cluster, backlog_position: int) -> bool:
    """Return True if every reachable peer has acknowledged the local changes before a position of the backlog."""
    return all(
        link.sender.acked_backlog_position >= backlog_position
        for link in cluster.link_by_peer.values()
        if link.next_hop_node_id and link.sender.is_sending_changes
    )
