"""Anti-entropy: request snapshots from peers, serve them, and track the sync state.

A node receives at most one snapshot at a time and sends at most one.

A node has a *baseline* (a complete copy of the data at some point) if any of these is true:

- It received a complete snapshot from a node with a baseline.
- It is a seed node, and no node with a baseline was reachable for 5 s
  (`ClusterTimers.seed_node_snapshot_wait_ms`, OpenSIPS' seed_fallback_interval).
- It is the only node, or an operator told it to start alone.
- It restarted with the tables that it had when it was stopped.

A node is *synced* if it has a baseline and is up to date with every reachable node. A partial
snapshot never counts as complete. A seed node does not declare itself synced while it is receiving
a snapshot.

A node without a baseline requests a snapshot from a peer that has a baseline. It chooses the peer
with the fewest snapshots to serve. Ties are broken by the joining node's ID, which spreads the load
when several nodes join.
"""

from __future__ import annotations

from proxy.cluster.cluster_outbox import ClusterOutbox
from proxy.cluster.frames import ClusterFrame, decode_records
from proxy.cluster.link import PeerLink, ReplicationLinkEvent, ReplicationLinkState
from proxy.cluster.membership import Membership
from proxy.cluster.messages import (
    SNAPSHOT_HEADER_STRUCT,
    FrameKind,
    SnapshotAck,
    SnapshotEnd,
    SnapshotRequest,
    decode_snapshot_request_id,
    unpack_integers,
)
from proxy.cluster.replication import Replication
from proxy.cluster.settings import ClusterProtocolSettings
from proxy.cluster.snapshots import IncomingSnapshot, OutgoingSnapshot, choose_snapshot_source


class AntiEntropy:
    """Synchronization of this node's replicated data with its peers through snapshots.

    The node requests a snapshot when it may be missing records, for example after it starts. It
    also sends snapshots to peers that request one.
    """

    def __init__(
        self,
        settings: ClusterProtocolSettings,
        replication: Replication,
        outbox: ClusterOutbox,
        membership: Membership,
        link_by_peer: dict[int, PeerLink],
        has_completed_initial_sync: bool,
    ) -> None:
        self.settings = settings
        self.replication = replication
        self.outbox = outbox
        self.membership = membership
        self.link_by_peer = link_by_peer
        # True once this node has had a complete copy
        self.has_completed_initial_sync = has_completed_initial_sync
        self.unsynced_reason = "" if has_completed_initial_sync else "just started"
        self.incoming_snapshot: IncomingSnapshot | None = None
        self.outgoing_snapshot: OutgoingSnapshot | None = None
        # peer that was sent SNAPSHOT_DEFERRED -> time until which it counts towards our load
        self.snapshot_deferred_until_by_peer: dict[int, int] = {}
        # the peer to serve next, and its request
        self._queued_snapshot_request: tuple[int, SnapshotRequest] | None = None
        # source node and request ID of the last complete snapshot
        self._last_snapshot_source_and_id = (0, 0)
        # summary of the last snapshot received: node, records, new, at
        self.last_snapshot_summary: dict[str, int] = {}
        self.started_at = -1
        self._snapshot_request_count = 0
        # source node -> earliest time to request a snapshot from it again
        self._snapshot_retry_at_by_peer: dict[int, int] = {}

    # -- sync state --------------------------------------------------------------------------------

    def is_synced(self) -> bool:
        """Return True if this node's replicated data is complete and up to date.

        The node must have a baseline (a complete copy of the data at some point) and must not be
        missing changes from any reachable peer.
        """
        return self.has_completed_initial_sync and not self._unsynced_peers()

    def _unsynced_peers(self) -> list[int]:
        """Return the responsive peers from which this node may be missing changes."""
        return [
            peer
            for peer, link in self.link_by_peer.items()
            if not link.is_unresponsive
            and (
                link.receiver.state in (ReplicationLinkState.GREETING, ReplicationLinkState.CATCHING_UP)
                or (
                    link.receiver.state == ReplicationLinkState.FOLLOWING
                    and link.receiver.rejected_future_record_version
                )
            )
        ]

    @property
    def is_transferring_snapshot(self) -> bool:
        """True while this node is sending a data snapshot to a peer or receiving one from a peer."""
        return self.incoming_snapshot is not None or self.outgoing_snapshot is not None

    @property
    def is_idle(self) -> bool:
        """True if no snapshot of replicated data needs to be requested, sent or received.

        This node already has a complete copy of the data, and no snapshot is running or requested.
        """
        return (
            self.has_completed_initial_sync
            and self._queued_snapshot_request is None
            and not self.is_transferring_snapshot
        )

    def describe_sync_state(self) -> str:
        """Return a sentence for operators that explains why this node is or is not synced."""
        if self.incoming_snapshot is not None and not self.has_completed_initial_sync:
            return (
                f"a snapshot of node {self.incoming_snapshot.source_node} is coming: "
                f"{self.incoming_snapshot.record_count} records"
            )
        unsynced = self._unsynced_peers()
        reasons = "".join(
            f"; {reason}" for reason in (self.link_by_peer[p].replication_stall_reason for p in unsynced) if reason
        )
        if not self.has_completed_initial_sync:
            return f"not synced: {self.unsynced_reason}{reasons}"
        if unsynced:
            nodes = ", ".join(str(peer) for peer in unsynced)
            return f"comparing with node {nodes}{reasons}"
        return f"synced: {self.unsynced_reason}" if self.unsynced_reason else "synced"

    def mark_initial_sync_complete(self, reason: str) -> None:
        """Mark this node's replicated data as a complete copy of the cluster's data, and log `reason`.

        Called after a complete snapshot, on a seed node that found no peer to copy from, and on an
        operator's command.
        """
        self.has_completed_initial_sync = True
        self.unsynced_reason = reason
        self.outbox.log_event("synced", reason)

    def _mark_replica_complete_if_seed_node(self, now: int) -> None:
        if self.has_completed_initial_sync or self.incoming_snapshot is not None:
            return
        if not self.link_by_peer:
            self.mark_initial_sync_complete("the only node")
        elif self._peers_with_complete_data():
            # otherwise keep the reason why the last attempt failed
            if not self._snapshot_retry_at_by_peer:
                self.unsynced_reason = "waiting for a donor"
        elif not self.settings.is_seed_node:
            self.unsynced_reason = "no node is synced, and this one is not a seed"
        elif now - self.started_at >= self.settings.timers.seed_node_snapshot_wait_ms:
            self.mark_initial_sync_complete("a seed, and no node was synced")
        else:
            self.unsynced_reason = "a seed, waiting for a donor"

    def _peers_with_complete_data(self) -> set[int]:
        peers = set()
        for peer, link in self.link_by_peer.items():
            last_heartbeat = self.membership.peers[peer].last_heartbeat
            if (
                last_heartbeat is not None
                and last_heartbeat.has_completed_initial_sync
                and link.receiver.accepts_changes
            ):
                peers.add(peer)
        return peers

    # -- receiving snapshots -----------------------------------------------------------------------

    def tick(self, now: int) -> bool:
        """Send, retry or time out this node's requests for a snapshot of a peer's data, and
        continue sending any snapshot that a peer has requested.

        Return True if more snapshot data can be sent immediately.
        """
        if self.started_at < 0:
            self.started_at = now
        self._check_snapshot_timeouts(now)
        self._mark_replica_complete_if_seed_node(now)
        if self.incoming_snapshot is None and self.replication.is_checksum_scan_complete:
            self._request_snapshot(now)
        return self._serve_snapshot(now)

    def _check_snapshot_timeouts(self, now: int) -> None:
        snapshot = self.incoming_snapshot
        if snapshot is None:
            return
        if now - snapshot.last_progress_at >= self.settings.timers.snapshot_timeout_ms:
            self._abort_incoming_snapshot(now, "it timed out")
        elif (
            not snapshot.has_source_responded
            and now - snapshot.requested_at >= 2 * self.settings.timers.retransmit_timeout_ms
        ):
            self._send_snapshot_request(snapshot, now)

    def _abort_incoming_snapshot(self, now: int, reason: str) -> None:
        assert self.incoming_snapshot is not None
        source_node = self.incoming_snapshot.source_node
        self._set_unsynced_reason(f"the snapshot of node {source_node} was aborted: {reason}")
        self.outbox.counters["snapshots_failed"] += 1
        self._snapshot_retry_at_by_peer[source_node] = now + self.settings.timers.hello_retry_ms
        self.incoming_snapshot = None

    def _set_unsynced_reason(self, reason: str) -> None:
        """Record for operators why this node has no complete copy of the cluster's data.

        Do nothing if the node already has such a copy.
        """
        if not self.has_completed_initial_sync:
            self.unsynced_reason = reason

    def _request_snapshot(self, now: int) -> None:
        due_peers = [
            peer
            for peer, link in self.link_by_peer.items()
            if link.receiver.accepts_changes and now >= link.receiver.next_resync_at
        ]
        synced_peers = {
            peer for peer in self._peers_with_complete_data() if now >= self._snapshot_retry_at_by_peer.get(peer, 0)
        }
        due_peers = [peer for peer in due_peers if now >= self._snapshot_retry_at_by_peer.get(peer, 0)]
        load_by_peer = {}
        for peer in self.link_by_peer:
            last_heartbeat = self.membership.peers[peer].last_heartbeat
            load_by_peer[peer] = last_heartbeat.pending_snapshot_count if last_heartbeat is not None else 0
        source_node = choose_snapshot_source(
            self.settings.node, due_peers, synced_peers, load_by_peer, self.has_completed_initial_sync
        )
        if not source_node:
            return
        last_heartbeat = self.membership.peers[source_node].last_heartbeat
        is_source_synced = last_heartbeat is not None and last_heartbeat.has_completed_initial_sync
        self._snapshot_request_count += 1
        request_id = now << 16 | self._snapshot_request_count & 0xFFFF
        self.link_by_peer[source_node].receiver.has_missed_changes = False
        self.incoming_snapshot = IncomingSnapshot(source_node, request_id, is_source_synced, now, now)
        self._send_snapshot_request(self.incoming_snapshot, now)

    def _send_snapshot_request(self, snapshot: IncomingSnapshot, now: int) -> None:
        snapshot.requested_at = now
        request = SnapshotRequest(snapshot.request_id, self.replication.checksums_of_records.bucket_checksums)
        link = self.link_by_peer[snapshot.source_node]
        link.unanswered_request_count += 1
        self.outbox.send_frame(link, FrameKind.SNAPSHOT_REQUEST, 0, request.encode())

    def on_snapshot_deferred(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Handle a peer's reply that it is too busy to send a snapshot (a SNAPSHOT_DEFERRED frame).

        The snapshot is requested again after a delay.
        """
        if self._find_incoming_snapshot(link, decode_snapshot_request_id(frame.body)) is None:
            return
        timers = self.settings.timers
        # Add a per-node delay so that deferred nodes do not all retry at the same time.
        self._snapshot_retry_at_by_peer[link.peer_node_id] = (
            now + timers.hello_retry_ms + 97 * self.settings.node % timers.hello_retry_ms
        )
        self._set_unsynced_reason(f"node {link.peer_node_id} is busy with another snapshot")
        self.incoming_snapshot = None

    def on_snapshot(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Store the records of a snapshot frame from the peer that this node is syncing from.

        A frame that arrives out of order is not applied; the peer retransmits it.
        """
        (request_id,) = unpack_integers(SNAPSHOT_HEADER_STRUCT, frame.body, 0)
        records = decode_records(frame.body, SNAPSHOT_HEADER_STRUCT.size)
        self.replication.validate_records(records)
        snapshot = self._find_incoming_snapshot(link, request_id)
        if snapshot is None:
            return
        in_order = frame.sequence == snapshot.next_frame_number
        if in_order:
            applied = self.replication.apply_records(link, records, wall_ms)
            if applied <= 0:
                link.receiver.handle_event(ReplicationLinkEvent.CHANGES_MISSED)
                self._abort_incoming_snapshot(now, link.replication_stall_reason)
                link.receiver.next_resync_at = now + self.settings.timers.first_resync_delay_ms
                return
            snapshot.changed_record_count += applied - 1
            snapshot.add_frame_if_in_order(frame.sequence, records, now)
        snapshot.is_ack_pending = True
        snapshot.has_missing_frames |= frame.sequence > snapshot.next_frame_number

    def _find_incoming_snapshot(self, link: PeerLink, request_id: int) -> IncomingSnapshot | None:
        snapshot = self.incoming_snapshot
        is_match = snapshot is not None and (snapshot.source_node, snapshot.request_id) == (
            link.peer_node_id,
            request_id,
        )
        return snapshot if is_match else None

    def send_pending_snapshot_ack(self) -> None:
        """Acknowledge the snapshot frames that this node received in this event loop iteration.

        One SNAPSHOT_ACK frame to the sending peer covers all of them and reports any gap.
        """
        snapshot = self.incoming_snapshot
        if snapshot is not None and snapshot.is_ack_pending:
            has_gap = snapshot.has_missing_frames
            snapshot.is_ack_pending = False
            snapshot.has_missing_frames = False
            self._send_snapshot_ack(
                self.link_by_peer[snapshot.source_node], snapshot.request_id, snapshot.next_frame_number, has_gap
            )

    def _send_snapshot_ack(
        self, link: PeerLink, request_id: int, next_frame_number: int, has_gap: bool = False
    ) -> None:
        ack = SnapshotAck(request_id, has_gap)
        self.outbox.send_frame(link, FrameKind.SNAPSHOT_ACK, next_frame_number, ack.encode())

    def on_snapshot_end(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Handle a peer's SNAPSHOT_END frame, which ends the snapshot that this node is receiving.

        The snapshot is complete if the record count and digest in the frame match the received
        data. Otherwise it is aborted.
        """
        end = SnapshotEnd.decode(frame.body)
        snapshot = self._find_incoming_snapshot(link, end.request_id)
        if snapshot is None:
            # our final SNAPSHOT_ACK was lost
            if self._last_snapshot_source_and_id == (link.peer_node_id, end.request_id):
                self._send_snapshot_ack(link, end.request_id, frame.sequence)
            return
        if not snapshot.is_complete(frame.sequence, end):
            self._abort_incoming_snapshot(now, "its record count or digest does not match the received data")
        else:
            self._send_snapshot_ack(link, end.request_id, frame.sequence)
            self._finish_incoming_snapshot(link, snapshot, now)

    def _finish_incoming_snapshot(self, link: PeerLink, snapshot: IncomingSnapshot, now: int) -> None:
        self.incoming_snapshot = None
        self._last_snapshot_source_and_id = (snapshot.source_node, snapshot.request_id)
        # a change missed during the snapshot may not have been included in it
        if not link.receiver.has_missed_changes:
            link.replication_stall_reason = ""
            link.receiver.rejected_future_record_version = 0
            link.receiver.handle_event(ReplicationLinkEvent.SNAPSHOT_COMPLETED)
            link.receiver.next_resync_at = now + self.settings.timers.resync_interval_ms
        link.is_ack_pending = True
        self.last_snapshot_summary = {
            "node": snapshot.source_node,
            "records": snapshot.record_count,
            "new": snapshot.changed_record_count,
            "at": now,
        }
        self.outbox.counters["snapshots"] += 1
        self.outbox.counters["repaired"] += snapshot.changed_record_count
        if snapshot.is_source_node_synced and not self.has_completed_initial_sync:
            self.mark_initial_sync_complete(
                f"by a snapshot of node {snapshot.source_node}, {snapshot.record_count} records"
            )

    def on_peer_root_checksum(self, link: PeerLink, root_digest: int, now: int) -> None:
        """Check whether a peer holds the same replicated data as this node.

        `root_digest` is the checksum over all of the peer's records, taken from its heartbeat. If
        it equals the local checksum, nothing is missing, so the next snapshot request to that peer
        is postponed.
        """
        if (
            self.replication.is_checksum_scan_complete
            and root_digest == self.replication.checksums_of_records.root_digest
        ):
            link.checksums_matched_at = now
            if link.receiver.rejected_future_record_version:
                link.receiver.rejected_future_record_version = 0
                link.replication_stall_reason = ""
            if link.receiver.state == ReplicationLinkState.FOLLOWING:
                link.receiver.next_resync_at = now + self.settings.timers.resync_interval_ms

    # -- serving snapshots -------------------------------------------------------------------------

    def on_snapshot_request(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Handle a peer's request for a snapshot of this node's data (a SNAPSHOT_REQUEST frame).

        The snapshot is queued to start in the next event loop iteration. If this node is busy, it
        replies with SNAPSHOT_DEFERRED instead.
        """
        request = SnapshotRequest.decode(frame.body)
        snapshot = self.outgoing_snapshot
        if snapshot is not None and snapshot.peer == link.peer_node_id:
            if snapshot.request_id == request.request_id:
                self._retransmit_snapshot_frames(link, snapshot)
                return
            if request.request_id > snapshot.request_id:
                self.outgoing_snapshot = None  # the peer abandoned its previous request
        is_busy = self._queued_snapshot_request is not None and self._queued_snapshot_request[0] != link.peer_node_id
        if self.outgoing_snapshot is not None or is_busy or not self.replication.is_checksum_scan_complete:
            self.snapshot_deferred_until_by_peer[link.peer_node_id] = now + 2 * self.settings.timers.hello_retry_ms
            body = SNAPSHOT_HEADER_STRUCT.pack(request.request_id)
            self.outbox.send_frame(link, FrameKind.SNAPSHOT_DEFERRED, 0, body)
            return
        self.snapshot_deferred_until_by_peer.pop(link.peer_node_id, None)
        self._queued_snapshot_request = (link.peer_node_id, request)

    def _start_outgoing_snapshot(self, now: int) -> None:
        """Start sending the snapshot that a peer has requested.

        The start is delayed until this node's record checksums include all local changes, because
        the checksums decide which records are sent.
        """
        if self._queued_snapshot_request is None or not self.replication.are_checksums_current:
            return
        peer, request = self._queued_snapshot_request
        self._queued_snapshot_request = None
        bucket_mask = self.replication.checksums_of_records.differing_buckets(request.bucket_checksums)
        self.outgoing_snapshot = OutgoingSnapshot(
            peer, request.request_id, bucket_mask, self.replication.disabled_tables, now
        )

    def on_snapshot_ack(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Handle a peer's acknowledgement (SNAPSHOT_ACK) of the snapshot frames that this node sent.

        Acknowledged frames are discarded. If the peer reports a gap, the remaining frames are
        retransmitted.
        """
        ack = SnapshotAck.decode(frame.body)
        snapshot = self.outgoing_snapshot
        if snapshot is None or snapshot.peer != link.peer_node_id or snapshot.request_id != ack.request_id:
            return
        snapshot.on_ack(frame.sequence, now)
        if ack.has_missing_frames and now - snapshot.last_sent_at >= self.settings.timers.retransmit_timeout_ms // 4:
            snapshot.last_sent_at = now
            self._retransmit_snapshot_frames(link, snapshot)
        elif snapshot.are_records_acked and frame.sequence >= snapshot.next_frame_number and not ack.has_missing_frames:
            snapshot.is_end_message_acked = snapshot.is_end_message_sent

    def _serve_snapshot(self, now: int) -> bool:
        self._start_outgoing_snapshot(now)
        snapshot = self.outgoing_snapshot
        if snapshot is None:
            return False
        link = self.link_by_peer[snapshot.peer]
        if not link.next_hop_node_id or now - snapshot.last_progress_at >= self.settings.timers.snapshot_timeout_ms:
            self.outgoing_snapshot = None
            return False
        frames = snapshot.next_frames(self.replication.replicated_tables, self.settings.snapshot_window_frames)
        is_scanning = snapshot.end_message is None and not snapshot.frames_in_flight
        if is_scanning and now - snapshot.last_progress_at >= self.settings.timers.snapshot_timeout_ms // 5:
            # send a frame even if it is empty, so that a long scan does not time out
            frames.append(snapshot.build_frame())
        for frame_number, body in frames:
            self.outbox.send_frame(link, FrameKind.SNAPSHOT, frame_number, body)
            snapshot.last_sent_at = now
        if snapshot.are_records_acked and not snapshot.is_end_message_sent:
            self._send_snapshot_end(link, snapshot)
            snapshot.is_end_message_sent = True
            snapshot.last_sent_at = now
        if snapshot.is_end_message_acked:
            self.outgoing_snapshot = None
        elif now - snapshot.last_sent_at >= self.settings.timers.retransmit_timeout_ms:
            snapshot.last_sent_at = now
            self._retransmit_snapshot_frames(link, snapshot)
        return snapshot.end_message is None and len(snapshot.frames_in_flight) < self.settings.snapshot_window_frames

    def _retransmit_snapshot_frames(self, link: PeerLink, snapshot: OutgoingSnapshot) -> None:
        for frame_number, body in snapshot.frames_in_flight:
            self.outbox.send_frame(link, FrameKind.SNAPSHOT, frame_number, body)
        if snapshot.are_records_acked:
            self._send_snapshot_end(link, snapshot)

    def _send_snapshot_end(self, link: PeerLink, snapshot: OutgoingSnapshot) -> None:
        assert snapshot.end_message is not None
        self.outbox.send_frame(link, FrameKind.SNAPSHOT_END, snapshot.next_frame_number, snapshot.end_message.encode())

    def count_peers_awaiting_snapshot(self, now: int) -> int:
        """Return how many peers are receiving or waiting for a snapshot of this node's data.

        Nodes announce this count so that a joining node can copy the data from the least busy one.
        """
        waiting = sum(until > now for until in self.snapshot_deferred_until_by_peer.values())
        return waiting + (self.outgoing_snapshot is not None)

    def abort_snapshots_with_peer(self, peer: int) -> None:
        """Abort any snapshot exchange with a peer that has restarted or is gone."""
        if self.outgoing_snapshot is not None and self.outgoing_snapshot.peer == peer:
            self.outgoing_snapshot = None
        if self._queued_snapshot_request is not None and self._queued_snapshot_request[0] == peer:
            self._queued_snapshot_request = None
        if self.incoming_snapshot is not None and self.incoming_snapshot.source_node == peer:
            self.incoming_snapshot = None
            self._set_unsynced_reason(f"node {peer} went down while sending its snapshot")
