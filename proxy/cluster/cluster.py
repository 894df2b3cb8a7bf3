"""The cluster replication protocol of one node, without I/O (rule R14 in ARCHITECTURE.md).

It uses no sockets, clocks or tables directly. The caller's loop must:

1. Call `Cluster.on_frame` for each received frame.
2. Call `Cluster.tick`.
3. Send the frames that `Cluster.drain_outbox` returns.
4. Wait for a frame, an entry in the change ring, or the time that `Cluster.tick` returned.

`now` is the monotonic clock and `wall_ms` the wall clock, both in milliseconds.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from proxy.cluster.anti_entropy import AntiEntropy
from proxy.cluster.cluster_outbox import ClusterOutbox
from proxy.cluster.counts import ClusterCallAndRateCounts
from proxy.cluster.frames import ClusterFrame, decode_frame
from proxy.cluster.link import PeerLink, ReplicationLinkEvent, ReplicationLinkState
from proxy.cluster.membership import NEVER_SEEN_TIMESTAMP, Membership
from proxy.cluster.messages import CallAndRateCountsMessage, ClusterHeartbeat, FrameKind
from proxy.cluster.quotas import GatewayCallCounters, QuotaCoordinator
from proxy.cluster.replication import Replication
from proxy.cluster.settings import ClusterProtocolSettings
from proxy.cluster.sharing_tags import SharingTags
from proxy.cluster.store import ReplicatedTables
from proxy.errors import BadClusterFrame, UnsupportedPeerVersion
from proxy.limits import bounds
from proxy.releases import describe_unsupported_version
from proxy.versions.hlc import HybridClock

FrameHandler = Callable[[PeerLink, ClusterFrame, int, int], None]
_HOUSEKEEPING_INTERVAL_MS = 1_000
# the heartbeat fields that describe the node's state
_HEARTBEAT_NODE_STATE_SLICE = slice(
    *map(ClusterHeartbeat._fields.index, ("has_completed_initial_sync", "steady_clock_ms"))
)
_LINK_CHECK_INTERVAL_MS = 50  # interval for checking links and snapshots while there is activity
# The most common frames, which trigger no link check. The heartbeat handler schedules one if
# needed.
_FRAME_KINDS_WITHOUT_LINK_CHECK = (FrameKind.DATA, FrameKind.ACK, FrameKind.HEARTBEAT, FrameKind.LEASE)


class Cluster:
    """This node's side of the replication protocol with the peers of one cluster.

    It handles heartbeats, record replication, snapshots, sharing tags and shared counts. It does no
    I/O: frames and the time are passed in, and frames to send are returned.
    """

    def __init__(
        self,
        settings: ClusterProtocolSettings,
        store: ReplicatedTables,
        clock: HybridClock,
        epoch: int,
        has_complete_copy: bool = False,
        channel_counters: GatewayCallCounters | None = None,
    ) -> None:
        timers = settings.timers
        self.settings = settings
        self.outbox = ClusterOutbox(settings, epoch)
        self.membership = Membership(
            settings.node, settings.peers, timers.peer_failure_timeout_ms, settings.allows_relay_via_peers
        )
        self.link_by_peer = {p: PeerLink(p, timers, settings.send_window_frames) for p in sorted(settings.peers)}
        self.sharing_tags = SharingTags(settings.node, settings.tags, settings.max_clock_lead_ms)
        self.profile_and_rate_limit_counts = ClusterCallAndRateCounts(timers.received_limit_count_ttl_ms)
        self.replication = Replication(settings, store, clock, self.outbox, self.membership, self.link_by_peer)
        self.anti_entropy = AntiEntropy(
            settings, self.replication, self.outbox, self.membership, self.link_by_peer, has_complete_copy
        )
        self.quota_coordinator = QuotaCoordinator(settings, self.outbox, self.link_by_peer, channel_counters)
        self.replication.this_node_supports_gateway_quotas = channel_counters is not None
        self.enabled = True
        # see proxy/dialog/billing/clock_steps.py; 0 without dialogs
        self.dialog_clock_minus_monotonic_ms = 0
        self.lone_takeover_at = NEVER_SEEN_TIMESTAMP  # when this node last took a lease after its peers were silent
        self.is_idle = False  # at the last check, only heartbeats were due
        self._heartbeat_sequence = 0
        self._usage_report_sequence = 0
        self._next_link_check_at = self._next_heartbeat_at = -1
        # Heartbeat interval while idle. At least four heartbeats fit into the failure timeout.
        self._idle_heartbeat_interval_ms = max(
            timers.heartbeat_interval_ms,
            min(3 * timers.heartbeat_interval_ms // 2, timers.peer_failure_timeout_ms // 4),
        )
        # extra delay of the next heartbeat, to coincide with a peer's
        self._delay_to_match_peer_heartbeat_ms = 0
        self._next_usage_report_at = self._next_full_usage_report_at = -1
        self._next_housekeeping_at = -1
        self._frame_handlers = self._build_frame_handlers()

    def _build_frame_handlers(self) -> dict[int, FrameHandler]:
        """Return the method that handles each type of cluster message, keyed by `FrameKind`."""
        return {
            FrameKind.HELLO: self.replication.on_hello,
            FrameKind.WELCOME: self.replication.on_welcome,
            FrameKind.DATA: self.replication.on_change_batch,
            FrameKind.ACK: self.replication.on_ack,
            FrameKind.SNAPSHOT_REQUEST: self.anti_entropy.on_snapshot_request,
            FrameKind.SNAPSHOT_DEFERRED: self.anti_entropy.on_snapshot_deferred,
            FrameKind.SNAPSHOT: self.anti_entropy.on_snapshot,
            FrameKind.SNAPSHOT_END: self.anti_entropy.on_snapshot_end,
            FrameKind.SNAPSHOT_ACK: self.anti_entropy.on_snapshot_ack,
            FrameKind.HEARTBEAT: self._on_heartbeat,
            FrameKind.COUNTS: self._on_usage_counts_report,
            FrameKind.BYE: self._on_peer_shutdown,
            FrameKind.QUOTA_REPORT: self.quota_coordinator.on_quota_report,
            FrameKind.QUOTA_ASSIGNMENT: self.quota_coordinator.on_quota_assignment,
        }

    def register_frame_handler(self, kind: FrameKind, handler: FrameHandler) -> None:
        """Register `handler` to be called for each received cluster message of the type `kind`."""
        self._frame_handlers[kind] = handler

    # -- frames in, frames out ---------------------------------------------------------------------

    def on_frame(self, data: bytes, now: int, wall_ms: int) -> None:
        """Process one frame (cluster protocol message) received from another node. An invalid frame
        is counted and ignored.
        """
        try:
            frame = decode_frame(data)
            self._dispatch_frame(frame, now, wall_ms)
        except BadClusterFrame as error:
            self.outbox.counters["bad_frames"] += 1
            self.outbox.log_event("bad frame", str(error))

    def _dispatch_frame(self, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        link = self.link_by_peer.get(frame.sender_node_id)
        if frame.cluster_id != self.settings.cluster or link is None:
            raise BadClusterFrame(f"unexpected sender: node {frame.sender_node_id} in cluster {frame.cluster_id}")
        if frame.destination_node_id != self.settings.node:
            self._relay_frame(frame, now)
            return
        handler = self._frame_handlers.get(frame.kind)
        if handler is None:
            self.outbox.counters["unknown_frames"] += 1
        elif not self._check_peer_epoch(link, frame):
            self.outbox.counters["stale_frames"] += 1
        elif link.unsupported_version and frame.kind not in (FrameKind.HEARTBEAT, FrameKind.BYE):
            return
        elif self.enabled or frame.kind in (FrameKind.HEARTBEAT, FrameKind.LEASE):
            link.unanswered_request_count = 0
            if frame.kind not in _FRAME_KINDS_WITHOUT_LINK_CHECK:
                self._next_link_check_at = -1
            try:
                handler(link, frame, now, wall_ms)
            except UnsupportedPeerVersion as error:
                self._reject_old_peer(link, str(error))

    def _reject_old_peer(self, link: PeerLink, version: str) -> None:
        """Stop all exchange with a peer of an unsupported release, until that peer restarts."""
        if not link.unsupported_version:
            link.unsupported_version = version
            self._next_link_check_at = -1
            self.outbox.log_event("node rejected", f"node {link.peer_node_id} {describe_unsupported_version(version)}")

    def _relay_frame(self, frame: ClusterFrame, now: int) -> None:
        """Forward a cluster frame between two peers that have no direct link to each other. A frame
        is relayed at most once.
        """
        can_relay = frame.destination_node_id in self.link_by_peer and frame.kind not in (
            FrameKind.HEARTBEAT,
            FrameKind.LEASE,
            FrameKind.BYE,
        )
        if not can_relay or frame.relay_hop_count or not self.settings.allows_relay_via_peers:
            raise BadClusterFrame(f"the frame is addressed to node {frame.destination_node_id}")
        if self.enabled and self.membership.has_two_way_link(frame.destination_node_id, now):
            self.outbox.queue_relayed_frame(frame)

    def _check_peer_epoch(self, link: PeerLink, frame: ClusterFrame) -> bool:
        """Return False if the frame is from an earlier epoch (process run) of the peer.

        A frame with a higher epoch resets the link, because the peer has restarted.
        """
        if frame.sender_start_epoch < link.receiver.peer_start_epoch:
            return False
        if frame.sender_start_epoch > link.receiver.peer_start_epoch:
            self._on_peer_restart(link, frame.sender_start_epoch)
        return True

    def _on_peer_restart(self, link: PeerLink, epoch: int) -> None:
        receiver = link.receiver
        receiver.peer_start_epoch = epoch
        receiver.applied_change_position = 0
        receiver.hello_retry_at = 0
        receiver.rejected_future_record_version = 0
        receiver.handle_event(ReplicationLinkEvent.PEER_RESTARTED)
        link.unsupported_version = ""
        link.sender.stop_sending()
        link.is_ack_pending = link.needs_retransmission = False
        self.anti_entropy.abort_snapshots_with_peer(link.peer_node_id)
        self.quota_coordinator.on_peer_restart(link.peer_node_id)
        # the peer has lost the counts sent earlier
        self._next_usage_report_at = self._next_full_usage_report_at = -1

    def drain_outbox(self) -> list[tuple[int, int, bytes]]:
        """Return the cluster frames that are waiting to be sent, and empty the queue. Each item is
        (ID of the next-hop node, heartbeat or data channel, encoded frame).
        """
        for link in self.link_by_peer.values():
            self.replication.send_pending_ack(link)
        self.anti_entropy.send_pending_snapshot_ack()
        outbox, self.outbox.frames_to_send = self.outbox.frames_to_send, []
        return outbox

    def drain_log_events(self) -> list[tuple[str, str]]:
        """Return the cluster events that are waiting to be logged, and empty their queue."""
        events, self.outbox.events_to_log = self.outbox.events_to_log, []
        return events

    # -- timers ------------------------------------------------------------------------------------

    def tick(self, now: int, wall_ms: int) -> int:
        """Run the cluster protocol's timers that are due, such as heartbeats and retransmissions.
        Return the time by which this method must be called again.
        """
        is_link_check_due = now >= self._next_link_check_at
        if is_link_check_due:
            for link in self.link_by_peer.values():
                self._check_link(link, now, wall_ms)
            self.replication.disable_tables_unsupported_by_peers(now)
        has_more = self.replication.process_local_changes(now, wall_ms)
        if is_link_check_due:
            has_snapshot_work = self.enabled and self.anti_entropy.tick(now)
            self._next_link_check_at = now if has_snapshot_work else self._next_link_check_time(now)
            has_more |= has_snapshot_work
        if now >= self._next_heartbeat_at:
            self._send_heartbeat(now, wall_ms)
        if now >= self._next_usage_report_at:
            self._send_usage_counts_report(now)
        if now >= self.quota_coordinator.next_tick_at:
            self.quota_coordinator.tick(now)
        return now if has_more else self.next_deadline()

    def _next_link_check_time(self, now: int) -> int:
        """Return the time at which the peer links and snapshot transfers must be checked next.

        A received frame can trigger an earlier check.
        """
        self.is_idle = self._is_replication_idle()
        if not self.is_idle:
            return now + _LINK_CHECK_INTERVAL_MS
        peer_deadlines = [p.last_seen_at + self.membership.failure_timeout_ms for p in self.membership.peers.values()]
        deadlines = [deadline for deadline in peer_deadlines if deadline > now]
        deadlines += [link.receiver.next_resync_at for link in self.link_by_peer.values() if link.next_hop_node_id]
        return max(now + _LINK_CHECK_INTERVAL_MS, min(deadlines, default=now + _HOUSEKEEPING_INTERVAL_MS))

    def _is_replication_idle(self) -> bool:
        """Return True if replication is idle, so that only heartbeats must be sent for now."""
        return (
            self.anti_entropy.is_idle
            and self.replication.are_checksums_current
            and not self.quota_coordinator.local_quotas
            and all(link.is_idle for link in self.link_by_peer.values())
        )

    def next_deadline(self) -> int:
        """Return the monotonic time in milliseconds at which `tick` must next run. The result is
        -1, meaning at once, if changes are ready to be sent to peers.

        Call this after `on_frame`. A later change to a local record can require an earlier wake-up.
        """
        if self.replication.has_sendable_changes():
            return -1
        # quotas are processed together with counts
        return min(self._next_link_check_at, self._next_heartbeat_at, self._next_usage_report_at)

    def _check_link(self, link: PeerLink, now: int, wall_ms: int) -> None:
        """Update the route to a peer, which is direct or through another node.

        If the peer has become reachable or unreachable, its replication link is started or stopped.
        """
        is_enabled = (
            self.enabled and self.membership.is_peer_enabled(link.peer_node_id) and not link.unsupported_version
        )
        hop = self.membership.next_hop_node_id(link.peer_node_id, now) if is_enabled else 0
        if hop != link.next_hop_node_id:
            self.outbox.log_event("next hop", f"node {link.peer_node_id} is reached via {hop or 'no route'}")
            link.hello_wait_started_at = now
        link.next_hop_node_id = hop
        receiver = link.receiver
        if hop and receiver.state == ReplicationLinkState.DOWN:
            receiver.handle_event(ReplicationLinkEvent.PEER_REACHABLE)
            receiver.hello_retry_at = link.unanswered_request_count = 0
            # the peer has not received our counts
            self._next_usage_report_at = self._next_full_usage_report_at = -1
            self.outbox.log_event("node up", f"node {link.peer_node_id}")
        elif not hop and receiver.state != ReplicationLinkState.DOWN:
            receiver.handle_event(ReplicationLinkEvent.PEER_UNREACHABLE)
            link.sender.stop_sending()
            self.anti_entropy.abort_snapshots_with_peer(link.peer_node_id)
            self.outbox.log_event("node down", f"node {link.peer_node_id}")
        if hop:
            self.replication.send_hello(link, now, wall_ms)
            self.replication.resend_welcome_frame(link, now)

    # -- heartbeats --------------------------------------------------------------------------------

    def _send_heartbeat(self, now: int, wall_ms: int) -> None:
        interval_ms = self._idle_heartbeat_interval_ms if self.is_idle else self.settings.timers.heartbeat_interval_ms
        self._next_heartbeat_at = now + interval_ms + self._delay_to_match_peer_heartbeat_ms
        self._delay_to_match_peer_heartbeat_ms = 0
        self._heartbeat_sequence += 1
        heartbeat = ClusterHeartbeat(
            wall_ms,
            self.replication.fully_replicated_until_ms,
            self.replication.checksums_of_records.root_digest,
            self.replication.backlog_of_local_changes.next_change_position,
            self.anti_entropy.has_completed_initial_sync,
            self.settings.is_seed_node,
            self.anti_entropy.count_peers_awaiting_snapshot(now),
            self.enabled,
            self.membership.list_live_peers(now),
            tuple(self.sharing_tags.tag_states_for_heartbeat()),
            self.dialog_clock_minus_monotonic_ms and self.dialog_clock_minus_monotonic_ms + now,
        )
        self.outbox.send_heartbeat(tuple(self.link_by_peer), self._heartbeat_sequence, heartbeat.encode())

    def _on_heartbeat(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        heartbeat = ClusterHeartbeat.decode(frame.body)
        previous = self.membership.peers[link.peer_node_id].last_heartbeat
        if previous is None or heartbeat[_HEARTBEAT_NODE_STATE_SLICE] != previous[_HEARTBEAT_NODE_STATE_SLICE]:
            self._next_link_check_at = -1
        if not self.membership.is_peer_alive(link.peer_node_id, now):
            # the peer may not have noticed the outage, so its state can be unchanged
            self._next_link_check_at = -1
            self._next_heartbeat_at = now  # confirm two-way connectivity at once
        elif (
            self.is_idle
            and self._next_heartbeat_at - now
            < self._idle_heartbeat_interval_ms - self.settings.timers.heartbeat_interval_ms // 2
        ):
            # align our heartbeats with the peer's to save a wake-up
            self._next_heartbeat_at = self._next_usage_report_at = now
            self._delay_to_match_peer_heartbeat_ms = self.settings.timers.heartbeat_interval_ms // 8
        self.membership.on_heartbeat(link.peer_node_id, heartbeat, now, wall_ms)
        if self.enabled:
            self.anti_entropy.on_peer_root_checksum(link, heartbeat.checksum_of_all_records, now)
        if self.is_idle and self._next_link_check_at > now:
            # restart the failure timeout
            self._next_link_check_at = self._next_link_check_time(now)
        lead_ms = self.membership.future_timestamp_tolerance_ms(link.peer_node_id, self.settings.max_clock_lead_ms)
        for name, epoch, active_node in heartbeat.sharing_tags:
            if self.sharing_tags.on_peer_tag_state(name, epoch, active_node, wall_ms, lead_ms):
                text = f"{name} is held by {active_node or 'no node'} since {epoch}"
                self.outbox.log_event("sharing tag changed", text)

    def _on_peer_shutdown(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        self.membership.mark_down(link.peer_node_id)
        self.profile_and_rate_limit_counts.drop_node_counts(link.peer_node_id)
        if frame.body[:1] == b"\1":
            self.quota_coordinator.on_peer_stopped(link.peer_node_id)

    def announce_shutdown(self, has_stopped_routing_calls: bool = False) -> None:
        """Tell all peers that this node is shutting down, with a cluster BYE frame (not a SIP BYE).

        The peers then need not wait for the heartbeat timeout. `has_stopped_routing_calls` is True
        if no worker is left that could route a call to a gateway.
        """
        self.outbox.send_shutdown_notice(tuple(self.link_by_peer), bytes((has_stopped_routing_calls,)))

    # -- tags, counts, administration --------------------------------------------------------------

    def activate_sharing_tag(self, name: str, now: int, wall_ms: int) -> int:
        """Make this node active for a sharing tag (clusterer_shtag_set_active)."""
        epoch = self.sharing_tags.activate(name, wall_ms)
        self._announce_sharing_tag_change(now, f"{name} is active here since {epoch}")
        return epoch

    def deactivate_sharing_tag(self, name: str, now: int, wall_ms: int) -> int:
        """Make this node backup for a sharing tag.

        Return the tag's epoch, a number that increases with every change of the tag's state.
        """
        epoch = self.sharing_tags.deactivate(name, wall_ms)
        self._announce_sharing_tag_change(now, f"{name} is backup here since {epoch}")
        return epoch

    def _announce_sharing_tag_change(self, now: int, log_text: str) -> None:
        self.outbox.log_event("sharing tag changed", log_text)
        self._next_heartbeat_at = now  # announce it at the next tick

    def _send_usage_counts_report(self, now: int) -> None:
        timers = self.settings.timers
        self._next_usage_report_at = now + timers.changed_limit_counts_interval_ms
        if self.is_idle and not self.profile_and_rate_limit_counts.local_counts:
            # send counts and heartbeat in one wake-up
            self._next_usage_report_at = max(self._next_usage_report_at, self._next_heartbeat_at)
        if now >= self._next_housekeeping_at:
            self._next_housekeeping_at = now + _HOUSEKEEPING_INTERVAL_MS
            self.profile_and_rate_limit_counts.expire_counts_from_peers(now)
        if now >= self._next_full_usage_report_at:
            self._next_full_usage_report_at = now + timers.all_limit_counts_interval_ms
            all_counts = self.profile_and_rate_limit_counts.all_local_counts()
        else:
            all_counts = self.profile_and_rate_limit_counts.drain_changed_counts()
        self._usage_report_sequence += 1
        for start in range(0, len(all_counts), bounds.MAX_CLUSTER_COUNTERS_PER_FRAME):
            body = CallAndRateCountsMessage(
                tuple(all_counts[start : start + bounds.MAX_CLUSTER_COUNTERS_PER_FRAME])
            ).encode()
            for link in self.link_by_peer.values():
                self.outbox.send_frame(link, FrameKind.COUNTS, self._usage_report_sequence, body)

    def _on_usage_counts_report(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        counts_report = CallAndRateCountsMessage.decode(frame.body)
        rejected_count = self.profile_and_rate_limit_counts.on_counts_from_peer(
            link.peer_node_id,
            frame.sender_start_epoch,
            frame.sequence,
            list(counts_report.profile_and_rate_counts),
            now,
        )
        if rejected_count:
            self.outbox.counters["counts_refused"] += rejected_count

    def set_peers(self, peers: tuple[int, ...], priorities: dict[int, int]) -> None:
        """Replace the list of cluster peers, for the commands `clusterer_reload` and
        `clusterer_remove_node`. If several peers can relay frames to a node, `priorities` decides
        which one does.
        """
        for peer in [link for link in self.link_by_peer if link not in peers]:
            self.anti_entropy.abort_snapshots_with_peer(peer)
            self.profile_and_rate_limit_counts.drop_node_counts(peer)
            del self.link_by_peer[peer]
            self.outbox.log_event("node removed", f"node {peer}")
        self.membership.set_peers(peers, priorities)
        for peer in peers:
            if peer not in self.link_by_peer:
                self.link_by_peer[peer] = PeerLink(peer, self.settings.timers, self.settings.send_window_frames)
        self._next_link_check_at = self._next_heartbeat_at = -1

    def resync_now(self, now: int) -> bool:
        """Start comparing the replicated data with all reachable peers, for the `ul_cluster_sync`
        command. Return False if no peer is reachable. A link that is in its handshake compares after that.
        """
        has_live_peer = False
        for link in self.link_by_peer.values():
            is_stuck = link.is_unresponsive or link.replication_stall_reason
            if link.receiver.accepts_changes or (link.next_hop_node_id and not is_stuck):
                link.receiver.handle_event(ReplicationLinkEvent.CHANGES_MISSED)
                link.receiver.next_resync_at = now
                has_live_peer = True
        self._next_link_check_at = -1
        return has_live_peer

    def set_enabled(self, enabled: bool) -> None:
        """Enable or disable this node's participation in the cluster (clusterer_set_status)."""
        self.enabled = enabled
        self._next_link_check_at = self._next_heartbeat_at = -1

    def set_is_seed_node(self, seed: bool) -> None:
        """Set whether this node is a seed node: one that may start serving without first copying
        the replicated data from a peer.

        A seed does so if it finds no peer to copy from. The setting comes from a database row, so
        it can change at runtime.
        """
        self.settings = self.anti_entropy.settings = replace(self.settings, is_seed_node=seed)

    def set_table_replication(self, table: int, enabled: bool, now: int) -> None:
        """Enable or disable sending and receiving a table's changes (`clusterer_set_cap_status`)."""
        disabled = self.replication.disabled_tables
        if enabled and table in disabled:
            disabled.discard(table)
            # changes were omitted, so the peers must resynchronize too
            self.replication.backlog_of_local_changes.mark_changes_lost()
            self.replication.schedule_resync(now)
        elif not enabled:
            disabled.add(table)
