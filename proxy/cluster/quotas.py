"""Cluster-wide gateway call limits: each node holds a quota of channels and uses it locally.

A gateway that accepts 30 calls has 30 channels. One node, the leader, divides them. The other nodes
report their usage and demand, and change their quotas only when the leader assigns new ones.

- **No channel is assigned twice.** The leader adds up the channels that all nodes may
  hold, and assigns only the remainder. It assigns nothing while a reachable node has
  no leader or a different leader.
- **An unreachable node keeps its quota** for `ClusterTimers.gateway_quota_lease_ms` (the
  lease). So does a node that has lost its leader. During the lease, the two halves of
  a split cluster never exceed the limit together. Afterwards each half considers the
  other dead and reclaims its channels, except those of calls known to be active.
- **A node starts with only the channels of its active calls.** It gets more once all
  peers have responded or `ClusterTimers.peer_failure_timeout_ms` has passed. For a
  node that was never seen, an equal share is reserved until its lease expires.

If no leader is reachable, the node with the lowest ID becomes the leader. If two leaders meet, the
one with the lower ID stays leader. Messages carry state, never increments, so any of them may be
lost or duplicated. A node starts a new session whenever it chooses a leader, and an assignment is
valid for only one session.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

from proxy.cluster.cluster_outbox import ClusterOutbox
from proxy.cluster.frames import ClusterFrame
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind
from proxy.cluster.quota_leader import (
    NO_LEADER,
    GatewayUsage,
    LocalGatewayQuota,
    PeerQuotaState,
    PeersByReachability,
    QuotaAllocator,
)
from proxy.cluster.quota_messages import QuotaAssignmentMessage, QuotaReportMessage
from proxy.cluster.settings import ClusterProtocolSettings
from proxy.limits import bounds

# up to this many gateways, poll faster: a call may be waiting for a channel
_MAX_GATEWAYS_FOR_FAST_POLLING = 100
_FAST_USAGE_POLL_INTERVAL_MS = 50


class GatewayCallCounters(Protocol):
    """Interface through which the cluster code reads this node's number of active calls per
    gateway, and sets how many it may have. The workers update the counts.
    """

    def active_calls_by_gateway(self, offline_nodes: frozenset[int]) -> Mapping[bytes, GatewayUsage] | None:
        """Return this node's call counts for each gateway that has a concurrent call limit, or None
        if they are not known yet.

        `offline_nodes` are nodes that no longer route calls; their calls may still be active.
        """

    def set_quota(self, name: bytes, quota: int) -> int:
        """Set how many concurrent calls this node may send to the gateway `name`. Return the number
        of this node's active calls to that gateway.
        """


class QuotaCoordinator:
    """One node's agent for sharing each gateway's concurrent call limit across the cluster.

    An elected leader node divides the limit into per-node quotas. The other nodes report their
    usage and apply the quotas that the leader assigns.
    """

    def __init__(
        self,
        settings: ClusterProtocolSettings,
        outbox: ClusterOutbox,
        link_by_peer: dict[int, PeerLink],
        gateway_call_counters: GatewayCallCounters | None,
    ) -> None:
        self.settings = settings
        self.outbox = outbox
        self.link_by_peer = link_by_peer
        self.gateway_call_counters = gateway_call_counters
        self.leader_node_id = NO_LEADER
        self.local_quotas: dict[bytes, LocalGatewayQuota] = {}
        self.next_tick_at = -1
        self.allocator = QuotaAllocator(settings.node, outbox, link_by_peer)
        self._quota_state_by_peer = self.allocator.quota_state_by_peer
        self._leader_run_id = 0  # the leader's epoch
        self._session_id_with_leader = 0
        self._started_at = -1
        self._next_full_usage_report_at = -1  # when the next full report is due
        self._last_reachable_at_by_peer: dict[int, int] = {}  # when each peer was last reachable
        self._stopped_peers: set[int] = set()  # peers that announced that they accept no more calls

    def tick(self, now: int) -> None:
        """Run one periodic step of sharing gateway call limits among the nodes.

        It elects a leader node if necessary, reads the local channel usage and reports it. On the
        leader, it also assigns the quotas.
        """
        self.next_tick_at = now + (
            _FAST_USAGE_POLL_INTERVAL_MS
            if len(self.local_quotas) <= _MAX_GATEWAYS_FOR_FAST_POLLING
            else self.settings.timers.changed_limit_counts_interval_ms
        )
        if self.gateway_call_counters is None:
            return
        if self._started_at < 0:
            self._started_at = now
        self._last_reachable_at_by_peer.update(
            (peer, now) for peer, link in self.link_by_peer.items() if link.next_hop_node_id
        )
        self._elect_leader(now)
        if not self._poll_gateway_usage(self.gateway_call_counters, now):
            return
        is_full_report = now >= self._next_full_usage_report_at
        if is_full_report:
            self._next_full_usage_report_at = now + self.settings.timers.gateway_quota_report_interval_ms
        if self.leader_node_id == self.settings.node:
            self._assign_quotas(
                {
                    *self.local_quotas,
                    *(name for p in self._quota_state_by_peer.values() for name in p.report_by_gateway),
                },
                now,
            )
            if is_full_report:
                self.allocator.resend_unconfirmed_quotas()
        self._send_usage_reports(is_full_report)

    def _poll_gateway_usage(self, counters: GatewayCallCounters, now: int) -> bool:
        """Read how many channels of each gateway this node uses; return False if not known yet."""
        known_peers = {*self._last_reachable_at_by_peer, *self.link_by_peer}
        departed = (
            peer for peer in known_peers if peer not in self.link_by_peer or self._can_reclaim_peer_quota(peer, now)
        )
        usage_by_gateway = counters.active_calls_by_gateway(frozenset(departed))
        if usage_by_gateway is None:
            return False
        for name, usage in usage_by_gateway.items():
            local_quota = self.local_quotas.get(name)
            if local_quota is None:
                self.local_quotas[name] = local_quota = LocalGatewayQuota(usage)
                self._apply_quota(name, local_quota, 0)
            elif local_quota.gateway_usage != usage:
                local_quota.gateway_usage = usage
                local_quota.needs_report_to_leader = True
        return True

    def _apply_quota(self, gateway_name: bytes, local_quota: LocalGatewayQuota, quota: int) -> None:
        """Set this node's share of one gateway's concurrent call limit."""
        assert self.gateway_call_counters is not None
        local_quota.quota = quota
        local_quota.gateway_usage = local_quota.gateway_usage._replace(
            active_calls=self.gateway_call_counters.set_quota(gateway_name, quota), rejected_calls=0
        )
        local_quota.needs_report_to_leader = True

    # -- leader election ---------------------------------------------------------------------------

    def _elect_leader(self, now: int) -> None:
        own_node = self.settings.node
        reachable = {peer: link for peer, link in self.link_by_peer.items() if peer not in self._stopped_peers}
        direct_peers = [
            peer for peer, link in reachable.items() if link.next_hop_node_id and link.supports_gateway_quotas
        ]
        leaders = [
            p
            for p in direct_peers
            if p in self._quota_state_by_peer and self._quota_state_by_peer[p].leader_node_id == p
        ]
        current_leader = min(leaders, default=NO_LEADER)
        if self.leader_node_id not in (NO_LEADER, own_node) and self._has_lost_leader(now):
            self.leader_node_id = NO_LEADER
        if current_leader and (self.leader_node_id == NO_LEADER or current_leader < self.leader_node_id == own_node):
            self._set_leader(current_leader)
        elif (
            self.leader_node_id == NO_LEADER
            and own_node < min(direct_peers, default=own_node + 1)
            and self._is_peer_discovery_done(now)
        ):
            self._set_leader(own_node)

    def _has_lost_leader(self, now: int) -> bool:
        link = self.link_by_peer.get(self.leader_node_id)
        if link is None or self._can_reclaim_peer_quota(self.leader_node_id, now):
            return True
        # the leader has restarted and lost our state
        if link.receiver.peer_start_epoch != self._leader_run_id:
            return True
        # None if it was disabled and enabled again
        leader_state = self._quota_state_by_peer.get(self.leader_node_id)
        return (
            link.next_hop_node_id > 0
            and leader_state is not None
            and leader_state.leader_node_id != self.leader_node_id
        )

    def _is_peer_discovery_done(self, now: int) -> bool:
        """Return True if this node has waited long enough at startup to know which peers exist.

        That is the case once every peer has sent its HELLO frame or the failure timeout has passed.
        """
        links = self.link_by_peer.values()
        is_complete = all(link.next_hop_node_id and link.supports_gateway_quotas is not None for link in links)
        return is_complete or now - self._started_at >= self.settings.timers.peer_failure_timeout_ms

    def _set_leader(self, leader: int) -> None:
        is_leader = leader == self.settings.node
        self.leader_node_id = leader
        self._leader_run_id = (
            self.outbox.node_start_epoch if is_leader else self.link_by_peer[leader].receiver.peer_start_epoch
        )
        self._session_id_with_leader += 1
        self._next_full_usage_report_at = -1
        for local_quota in self.local_quotas.values():
            local_quota.last_assignment_serial = 0
        self.outbox.log_event("gateway quota leader changed", f"node {leader} assigns the quotas")

    def _can_reclaim_peer_quota(self, peer: int, now: int) -> bool:
        """Return True if a peer's share of the gateway channels can be given to other nodes.

        That is the case if the peer has announced that it accepts no more calls, or has been
        unreachable for longer than the quota lease.
        """
        if peer in self._stopped_peers:
            return True
        unreachable_ms = now - self._last_reachable_at_by_peer.get(peer, self._started_at)
        return (
            not self.link_by_peer[peer].next_hop_node_id
            and unreachable_ms >= self.settings.timers.gateway_quota_lease_ms
        )

    def _assign_quotas(self, gateway_names: Iterable[bytes], now: int) -> None:
        """Divide the call limits of the named gateways among the cluster nodes. Do nothing while
        any node's current quota is unknown.
        """
        peer_groups = PeersByReachability([], [], [])
        for node_id, link in self.link_by_peer.items():
            peer = self._quota_state_by_peer.get(node_id)
            if link.supports_gateway_quotas is False or self._can_reclaim_peer_quota(node_id, now):
                continue
            if peer is not None and peer.follows_leader(self.leader_node_id, self._leader_run_id):
                (peer_groups.reachable_peers if link.next_hop_node_id else peer_groups.unreachable_peers).append(
                    node_id
                )
            elif link.next_hop_node_id or node_id in self._last_reachable_at_by_peer:
                return
            else:
                peer_groups.never_seen_peers.append(node_id)
        self.allocator.assign_quotas(gateway_names, peer_groups, self.local_quotas, self._apply_quota)

    # -- frames ------------------------------------------------------------------------------------

    def _send_usage_reports(self, is_full_report: bool) -> None:
        """Report changes in this node's gateway channel usage to the leader, which assigns quotas.

        If `is_full_report` is True, report unchanged gateways too, and tell all other peers which
        node is the leader.
        """
        gateway_names = [
            name
            for name, local_quota in self.local_quotas.items()
            if local_quota.needs_report_to_leader or is_full_report
        ]
        for peer, link in self.link_by_peer.items():
            if peer == self.leader_node_id and (gateway_names or is_full_report):
                for start in range(0, max(1, len(gateway_names)), bounds.MAX_CLUSTER_COUNTERS_PER_FRAME):
                    self._send_usage_report(link, gateway_names[start : start + bounds.MAX_CLUSTER_COUNTERS_PER_FRAME])
            elif is_full_report:
                self._send_usage_report(link, [])
        for name in gateway_names:
            self.local_quotas[name].needs_report_to_leader = False

    def _send_usage_report(self, link: PeerLink, gateway_names: list[bytes]) -> None:
        entries = tuple(self.local_quotas[name].build_quota_report(name) for name in gateway_names)
        total = len(self.local_quotas) if link.peer_node_id == self.leader_node_id else 0
        message = QuotaReportMessage(
            self.leader_node_id, self._leader_run_id, self._session_id_with_leader, total, entries
        )
        self.outbox.send_frame(link, FrameKind.QUOTA_REPORT, 0, message.encode())

    def on_quota_report(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Store a peer's report of its gateway channel quotas and usage (a QUOTA_REPORT frame).

        If this node is the leader, it then recomputes the quotas of the reported gateways.
        """
        message = QuotaReportMessage.decode(frame.body)
        peer_state = self._quota_state_by_peer.get(link.peer_node_id)
        if peer_state is not None and message.leader_choice_serial < peer_state.quota_session_id:
            return
        if peer_state is None or message.leader_choice_serial > peer_state.quota_session_id:
            peer_state = self._quota_state_by_peer[link.peer_node_id] = PeerQuotaState(message.leader_choice_serial)
        peer_state.on_report(message)
        if self.leader_node_id == message.leader_node_id == self.settings.node:
            self._assign_quotas([gateway.gateway_name for gateway in message.gateway_reports], now)

    def on_quota_assignment(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Apply this node's new shares of the gateways' concurrent call limits, which the leader
        node has sent in a QUOTA_ASSIGNMENT frame.
        """
        message = QuotaAssignmentMessage.decode(frame.body)
        is_leader = (link.peer_node_id, frame.sender_start_epoch) == (self.leader_node_id, self._leader_run_id)
        if not is_leader or message.leader_choice_serial != self._session_id_with_leader:
            return
        for assignment in message.assignments:
            local_quota = self.local_quotas.get(assignment.gateway_name)
            if local_quota is not None and assignment.serial_number > local_quota.last_assignment_serial:
                local_quota.last_assignment_serial = assignment.serial_number
                self._apply_quota(assignment.gateway_name, local_quota, assignment.quota)
        self._send_usage_reports(False)

    def on_peer_restart(self, peer: int) -> None:
        """Discard the gateway call quotas and usage recorded for a peer that has restarted."""
        self._quota_state_by_peer.pop(peer, None)
        self._stopped_peers.discard(peer)

    def on_peer_stopped(self, peer: int) -> None:
        """Record that a peer has announced that it accepts no more calls."""
        self._stopped_peers.add(peer)
