"""The leader node's part in dividing gateway call limits: it tracks each peer's usage and assigns quotas.

An assignment is a quota with a serial number. The leader counts a node as holding the larger of its
last report and any later assignment, so an assignment that is in flight or lost can never push the
cluster over the gateway's limit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from proxy.cluster.cluster_outbox import ClusterOutbox
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind
from proxy.cluster.quota_division import NodeChannelUsage, divide_available_channels_among_nodes
from proxy.cluster.quota_messages import GatewayQuotaReport, QuotaAssignment, QuotaAssignmentMessage, QuotaReportMessage
from proxy.limits import bounds

NO_LEADER = 0


class GatewayUsage(NamedTuple):
    """One node's usage of a gateway that has a concurrent call limit."""

    max_calls: int
    active_calls: int  # active calls that this node routed to the gateway
    rejected_calls: int = 0  # calls that found no free channel since the last poll
    # calls still active that were routed by nodes that are gone
    active_calls_of_down_nodes: int = 0


@dataclass(slots=True)
class LocalGatewayQuota:
    """This node's share of one gateway's concurrent call limit, and how much of it is in use."""

    gateway_usage: GatewayUsage
    quota: int = 0
    last_assignment_serial: int = 0  # serial number of the last assignment applied
    needs_report_to_leader: bool = True

    def build_quota_report(self, gateway_name: bytes) -> GatewayQuotaReport:
        """Build the report of this node's concurrent call quota and usage for the gateway `gateway_name`.

        The leader node, which divides a gateway's channels, gets the same kind of report from each
        peer.
        """
        limit, calls, rejected, orphaned = self.gateway_usage
        return GatewayQuotaReport(
            gateway_name, self.last_assignment_serial, limit, NodeChannelUsage(self.quota, calls, rejected), orphaned
        )


@dataclass(slots=True)
class PeerQuotaState:
    """The leader node's view of one peer's gateway quotas and usage.

    The leader is the node that divides the gateways' call limits among the nodes. This object holds
    the usage that the peer has reported, and the quotas assigned to the peer since it last chose a
    leader.
    """

    quota_session_id: int
    leader_node_id: int = NO_LEADER
    leader_start_epoch: int = 0
    gateway_count: int = 0
    report_by_gateway: dict[bytes, GatewayQuotaReport] = field(default_factory=dict)
    assignment_by_gateway: dict[bytes, QuotaAssignment] = field(default_factory=dict)

    def on_report(self, message: QuotaReportMessage) -> None:
        """Store a peer's report of its call quota and active calls for each gateway. An entry is
        ignored if it refers to an older quota assignment than the stored entry does.
        """
        self.leader_node_id = message.leader_node_id
        self.leader_start_epoch = message.leader_process_start_epoch
        self.gateway_count = max(self.gateway_count, message.gateway_count)
        for gateway in message.gateway_reports:
            previous = self.report_by_gateway.get(gateway.gateway_name)
            if previous is None and len(self.report_by_gateway) >= bounds.MAX_GATEWAYS:
                continue
            if previous is None or previous.last_assignment_serial <= gateway.last_assignment_serial:
                self.report_by_gateway[gateway.gateway_name] = gateway

    def follows_leader(self, leader: int, epoch: int) -> bool:
        """Return True if the peer accepts `leader` as its leader and has reported all its gateways.

        The leader is the node that assigns gateway quotas. `epoch` identifies the leader's current
        process run, and must match the epoch that the peer knows.
        """
        is_same_leader = (self.leader_node_id, self.leader_start_epoch) == (leader, epoch)
        return is_same_leader and len(self.report_by_gateway) >= min(self.gateway_count, bounds.MAX_GATEWAYS)

    def has_unconfirmed_quota(self, gateway_name: bytes) -> bool:
        """Return True if the peer has not yet confirmed the channel quota last assigned to it for a gateway."""
        assignment = self.assignment_by_gateway.get(gateway_name)
        return (
            assignment is not None
            and self.report_by_gateway[gateway_name].last_assignment_serial < assignment.serial_number
        )

    def reserved_channels(self, gateway_name: bytes) -> int:
        """Return the number of a gateway's channels that the peer uses or is allowed to use."""
        report = self.report_by_gateway.get(gateway_name)
        if report is None:
            return 0
        return max(
            report.channel_demand.reserved_channels,
            self.assignment_by_gateway[gateway_name].quota if self.has_unconfirmed_quota(gateway_name) else 0,
        )


class PeersByReachability(NamedTuple):
    """The cluster peers, grouped by whether the leader node can reach them to change quotas.

    The leader uses the groups when it divides a gateway's channels among the nodes.
    """

    reachable_peers: list[int]  # reachable and following this leader
    unreachable_peers: list[int]  # unreachable followers whose lease has not expired
    never_seen_peers: list[int]  # not seen since this node started


class QuotaAllocator:
    """Divides each gateway's concurrent call limit among the cluster nodes; runs on the leader node."""

    def __init__(self, local_node_id: int, outbox: ClusterOutbox, link_by_peer: dict[int, PeerLink]) -> None:
        self.local_node_id = local_node_id
        self.outbox = outbox
        self.link_by_peer = link_by_peer
        self.quota_state_by_peer: dict[int, PeerQuotaState] = {}

    def assign_quotas(
        self,
        gateway_names: Iterable[bytes],
        peer_groups: PeersByReachability,
        local_quotas: dict[bytes, LocalGatewayQuota],
        apply_local_quota: Callable[[bytes, LocalGatewayQuota, int], None],
    ) -> None:
        """Divide the concurrent call limits of the named gateways among the cluster nodes again.

        Changed quotas are sent to the peers.

        Args:
            gateway_names: The gateways whose limits are divided.
            peer_groups: The peers, grouped by whether this node can reach them.
            local_quotas: This node's current share of each limit, by gateway name.
            apply_local_quota: The callback that applies a new share on this node.
        """
        assignments_by_peer: dict[int, list[QuotaAssignment]] = {}
        for name in sorted(gateway_names):
            for peer, quota in self._recompute_gateway_quotas(
                name, peer_groups, local_quotas.get(name), apply_local_quota
            ).items():
                serial = self.quota_state_by_peer[peer].report_by_gateway[name].last_assignment_serial + 1
                assignment = self.quota_state_by_peer[peer].assignment_by_gateway[name] = QuotaAssignment(
                    name, serial, quota
                )
                assignments_by_peer.setdefault(peer, []).append(assignment)
        for peer, assignments in assignments_by_peer.items():
            self._send_assignments(peer, assignments)

    def _recompute_gateway_quotas(
        self,
        gateway_name: bytes,
        peer_groups: PeersByReachability,
        local_quota: LocalGatewayQuota | None,
        apply_local_quota: Callable[[bytes, LocalGatewayQuota, int], None],
    ) -> dict[int, int]:
        """Divide one gateway's concurrent call limit among the nodes again.

        Return the changed quotas by peer ID. Nothing changes while a reachable peer has not
        confirmed its previous quota.

        `local_quota` is this node's current share, or None if it has none for this gateway. A
        change to it is applied at once with the callback `apply_local_quota`.
        """
        peer_reports = {
            p: self.quota_state_by_peer[p].report_by_gateway[gateway_name]
            for p in peer_groups.reachable_peers
            if gateway_name in self.quota_state_by_peer[p].report_by_gateway
        }
        if any(self.quota_state_by_peer[peer].has_unconfirmed_quota(gateway_name) for peer in peer_reports):
            return {}
        reports = (
            peer_reports
            if local_quota is None
            else {**peer_reports, self.local_node_id: local_quota.build_quota_report(gateway_name)}
        )
        if not reports:
            return {}
        limit = min(report.max_calls for report in reports.values())
        channels = limit - max(report.active_calls_of_down_nodes for report in reports.values())
        channels -= sum(
            self.quota_state_by_peer[peer].reserved_channels(gateway_name) for peer in peer_groups.unreachable_peers
        )
        channels -= sum(self._evenly_split_quota(limit, peer) for peer in peer_groups.never_seen_peers)
        quotas = divide_available_channels_among_nodes(
            max(0, channels), [report.channel_demand for report in reports.values()]
        )
        quota_by_peer = dict(zip(reports, quotas, strict=True))
        changed = {peer: quota for peer, quota in quota_by_peer.items() if quota != reports[peer].channel_demand.quota}
        new_local_quota = changed.pop(self.local_node_id, None)
        if local_quota is None or new_local_quota is None:
            return changed
        releases_channels = new_local_quota < local_quota.quota
        apply_local_quota(gateway_name, local_quota, new_local_quota)
        if not releases_channels:
            return changed
        return self._recompute_gateway_quotas(gateway_name, peer_groups, local_quota, apply_local_quota)

    def _evenly_split_quota(self, limit: int, peer: int) -> int:
        """Return the share of a gateway's concurrent call `limit` that `peer` gets if it is split
        evenly among all nodes.
        """
        nodes = sorted([self.local_node_id, *self.link_by_peer])
        return len(range(nodes.index(peer), limit, len(nodes)))

    def resend_unconfirmed_quotas(self) -> None:
        """Send again the gateway channel quotas that peers have not confirmed yet."""
        for node_id, peer in self.quota_state_by_peer.items():
            if node_id in self.link_by_peer and (
                unconfirmed := [*filter(peer.has_unconfirmed_quota, peer.assignment_by_gateway)]
            ):
                self._send_assignments(node_id, [peer.assignment_by_gateway[name] for name in unconfirmed])

    def _send_assignments(self, peer: int, assignments: list[QuotaAssignment]) -> None:
        session = self.quota_state_by_peer[peer].quota_session_id
        for start in range(0, len(assignments), bounds.MAX_CLUSTER_COUNTERS_PER_FRAME):
            body = QuotaAssignmentMessage(
                session, tuple(assignments[start : start + bounds.MAX_CLUSTER_COUNTERS_PER_FRAME])
            )
            self.outbox.send_frame(self.link_by_peer[peer], FrameKind.QUOTA_ASSIGNMENT, 0, body.encode())
