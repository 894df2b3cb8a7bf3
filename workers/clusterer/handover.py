"""Decision whether an impaired node should hand its traffic over to a healthier peer.

keepalived and Pacemaker see only the local health check. If that check failed on every impaired
node, a fault that affects all nodes would make them all give up the virtual IP. The nodes therefore
compare the severity of their faults. A node hands over only if a peer is healthier.
"""

from __future__ import annotations

from typing import Final

import orjson

from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import ClusterFrame
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind
from workers.clusterer.lease.keeper import LeaseKeeper
from workers.clusterer.lease.status import list_ineligible_peers
from workers.clusterer.topology import ClusterTopology
from workers.runtime.child import ChildProcessContext
from workers.runtime.health_problems import HealthProblemSeverity, list_health_problems, worst_severity

FAILOVER_DELAY_MS: Final = 3_000  # time for a peer to notice a fault that both nodes have
PEER_TAKEOVER_TIMEOUT_MS: Final = 10_000  # time for a peer to take the virtual IP
_PEER_HEALTH_REPORT_TTL_MS: Final = 3_000  # an impaired node repeats its severity every second
FAILOVER_RETRY_DELAY_MS: Final = 600_000  # delay after a handover that no peer accepted


def _local_problem_severity(process_context: ChildProcessContext) -> HealthProblemSeverity:
    """Return the severity of this node's worst fault, which is compared with the peers' to decide on a failover."""
    tables, config = process_context.tables, process_context.config
    storage = orjson.loads(tables.storage_status.read() or b"{}") if config.needs_storage_process else {}
    if tables.worker_table.is_stopping:
        return HealthProblemSeverity.STOPPING
    if storage.get("away") and config.auth.enabled:  # only cached credentials still work
        return HealthProblemSeverity.NO_SERVICE
    return worst_severity(list_health_problems(storage, tables.periodic_task_runs))


class FailoverDecider:
    """Decides when this impaired node should fail over to a healthier peer. The decision is
    withdrawn if no peer takes over.
    """

    def __init__(self) -> None:
        self._failover_due_at: int | None = None  # None while no peer is healthier
        self._peer_takeover_deadline = 0

    def choose_failover_target_node(
        self, local_fault_severity: int, severity_by_peer: dict[int, int], is_peer_active: bool | None, now: int
    ) -> int:
        """Return the ID of the healthier peer that should take over from this node, or 0 for none.

        Args:
            local_fault_severity: The severity of this node's worst fault, a
                `HealthProblemSeverity`.
            severity_by_peer: The severities of the reachable, synchronised peers, by node ID.
            is_peer_active: Whether a peer has the virtual IP. None if that is unknown because no
                sharing tag is tied to a virtual IP.
            now: Monotonic time in milliseconds.
        """
        severity, healthiest_node = min(
            ((peer_severity, node) for node, peer_severity in severity_by_peer.items()),
            default=(local_fault_severity, 0),
        )
        if severity >= local_fault_severity or local_fault_severity == HealthProblemSeverity.STOPPING:
            self._failover_due_at = None
            return 0
        if self._failover_due_at is None:
            self._failover_due_at = now + FAILOVER_DELAY_MS
        if is_peer_active is not False:
            self._failover_due_at = min(self._failover_due_at, now + FAILOVER_DELAY_MS)
        if is_peer_active is not False or now < self._failover_due_at:
            self._peer_takeover_deadline = max(now, self._failover_due_at) + PEER_TAKEOVER_TIMEOUT_MS
        if now >= self._peer_takeover_deadline:  # the peer's keepalived may be stopped
            self._failover_due_at = now + FAILOVER_RETRY_DELAY_MS
        return healthiest_node if now >= self._failover_due_at else 0


class NodeHealthGossip:
    """Exchanges the severity of local faults with the peer nodes, to decide whether to fail over.

    Only an impaired node sends HEALTH frames, so a peer that sends none, such as one of an earlier
    version, counts as healthy. Only the main cluster, `[cluster]`, takes part, because additional
    clusters span other sites.
    """

    def __init__(self, topology: ClusterTopology, lease_keeper: LeaseKeeper | None = None) -> None:
        self._lease_keeper = lease_keeper
        self._process_context, self._clusters_by_id = topology.process_context, topology.clusters
        self._failover_decider = FailoverDecider()
        self._takeover_node_id = 0
        self._severity_and_expiry_by_peer: dict[int, tuple[int, int]] = {}  # by node ID: severity and its expiry
        topology.cluster_created_callbacks.append(self._subscribe_to_health_frames)

    def _subscribe_to_health_frames(self, cluster: Cluster) -> None:
        cluster.register_frame_handler(FrameKind.HEALTH, self._on_health_frame)

    def _on_health_frame(self, link: PeerLink, frame: ClusterFrame, now: int, _wall: int) -> None:
        if frame.body:
            self._severity_and_expiry_by_peer[link.peer_node_id] = (frame.body[0], now + _PEER_HEALTH_REPORT_TTL_MS)

    def tick(self, now: int) -> int:
        """Send the severity of this node's faults, if it has any, to its peers, and decide on a
        failover. Return the ID of the healthier peer that should take over, or 0 if this node keeps
        serving.
        """
        settings = self._process_context.config.cluster
        cluster = self._clusters_by_id.get(settings.id)
        if cluster is None:
            return 0
        local_severity_level, peers = _local_problem_severity(self._process_context), {}
        for node, link in cluster.link_by_peer.items():
            if local_severity_level:
                cluster.outbox.send_frame(link, FrameKind.HEALTH, 0, bytes((local_severity_level,)))
            heartbeat = cluster.membership.peers[node].last_heartbeat
            if link.next_hop_node_id and heartbeat is not None and heartbeat.has_completed_initial_sync:
                severity, expires_at = self._severity_and_expiry_by_peer.get(node, (0, 0))
                peers[node] = severity if now < expires_at else HealthProblemSeverity.NONE
        for node in () if self._lease_keeper is None else list_ineligible_peers(self._lease_keeper):
            peers.pop(node, None)
        virtual_ip_tags = [name for name, tag in settings.tags.items() if tag.address is not None]
        is_peer_active = all(cluster.sharing_tags.get(name).active_node in peers for name in virtual_ip_tags)
        successor = self._failover_decider.choose_failover_target_node(
            local_severity_level, peers, is_peer_active if virtual_ip_tags else None, now
        )
        if successor and not self._takeover_node_id:
            self._process_context.log.warning("handing over to a healthier node", node=successor)
        elif self._takeover_node_id and not successor:
            self._process_context.log.notice("no longer handing over")
        self._takeover_node_id = successor
        return successor
