"""Change replication: send local changes to the peers and apply theirs to the local tables.

Every peer gets the same batches of current records, and receives them at its own rate.

Local changes are read from the change ring, the shared log of table writes. That log also lists the
writes that applied a peer's change. Those are never sent on, because the record's fingerprint
(content hash) is already up to date and the record counts as unchanged.
"""

from __future__ import annotations

from collections import deque
from zlib import crc32

from proxy.cluster.backlog import BacklogEntry, ReplicationBacklog
from proxy.cluster.change_encoder import ChangeEncoder, EncodedChangeBatch
from proxy.cluster.cluster_outbox import ClusterOutbox
from proxy.cluster.digests import AntiEntropyDigests
from proxy.cluster.frames import ClusterFrame, ReplicatedRecord, decode_records, encode_records
from proxy.cluster.link import REJECTED_PEER_LOG_INTERVAL_MS, PeerLink, ReplicationLinkEvent, ReplicationLinkState
from proxy.cluster.membership import Membership
from proxy.cluster.messages import (
    CHANGE_BATCH_HEADER_STRUCT,
    FrameKind,
    HelloMessage,
    ReplicationAck,
    WelcomeMessage,
    unpack_integers,
)
from proxy.cluster.settings import ClusterProtocolSettings
from proxy.cluster.store import CHANGES_LOST_SENTINEL, RecordExpiryCutoffs, ReplicatedTables
from proxy.errors import BadClusterFrame, LockTimeout, MissingDeltaBaseError, TableFull
from proxy.limits import bounds
from proxy.versions.hlc import HybridClock
from proxy.versions.record_codec import RecordCodec

_MAX_CHANGES_PER_READ = 4_096
_RECORDS_PER_CHECKSUM_SCAN_STEP = 1_024
_MAX_BACKLOG_TIMESTAMPS = 4_096
# result of `Replication.apply_records` for a delta record whose static part is missing
_FULL_RECORD_NEEDED = -1
# Cython compiles these to C constants.
MAX_REPLICATION_BATCH_RECORDS = bounds.MAX_REPLICATION_BATCH_RECORDS
_MAX_BATCH_BYTES = bounds.MAX_REPLICATION_BATCH_BYTES


class Replication:
    """Replication of record changes between this node and the peers of one cluster.

    It sends local changes to every peer in batches and merges the peers' changes into the local
    tables.
    """

    def __init__(
        self,
        settings: ClusterProtocolSettings,
        replicated_tables: ReplicatedTables,
        version_clock: HybridClock,
        frame_and_log_outbox: ClusterOutbox,
        membership: Membership,
        link_by_peer: dict[int, PeerLink],
    ) -> None:
        self.settings = settings
        self.replicated_tables = replicated_tables
        self.version_clock = version_clock
        self.frame_and_log_outbox = frame_and_log_outbox
        self.membership = membership
        self.link_by_peer = link_by_peer
        self.checksums_of_records = AntiEntropyDigests()
        self.backlog_of_local_changes = ReplicationBacklog(settings.backlog_capacity)
        self.disabled_tables: set[int] = set()  # tables disabled by an operator
        # optional tables that a reachable node does not support
        self.tables_unsupported_by_peers: set[int] = set()
        # if True, tombstones are dropped as soon as every node has them
        self.is_low_on_table_space = False
        self.checksum_scan_cursor = 0  # next scan cursor, or -1 when the scan is complete
        self.are_checksums_current = False  # True if the checksums include every local change
        self.fully_replicated_until_ms = 0
        # (backlog position, wall clock time)
        self._backlog_positions_with_wall_ms: deque[tuple[int, int]] = deque(maxlen=_MAX_BACKLOG_TIMESTAMPS)
        self.change_encoder = ChangeEncoder(
            self.checksums_of_records, replicated_tables.record_codec_by_table_id, self.disabled_tables
        )
        self._encoded_batch_cache: dict[tuple[int, bool], EncodedChangeBatch] = {}
        self.this_node_supports_gateway_quotas = False  # takes part in gateway channel quotas
        self._last_hello_id = 0

    # -- local changes -----------------------------------------------------------------------------

    @property
    def is_checksum_scan_complete(self) -> bool:
        """True once all local records are included in the checksums that nodes compare."""
        return self.checksum_scan_cursor < 0

    def process_local_changes(self, now: int, wall_ms: int) -> bool:
        """Send recent changes of the local tables to the peers.

        Return True if work remains and this method should be called again without waiting.
        """
        if self.checksum_scan_cursor >= 0:
            self._scan_records_into_checksums()
        self._encoded_batch_cache.clear()
        has_more = self._read_local_changes_into_backlog(now)
        self.are_checksums_current = not has_more and self.is_checksum_scan_complete
        self._update_fully_replicated_time(wall_ms)
        for link in self.link_by_peer.values():
            has_more |= self._send_change_batches(link, now)
        return has_more or self.checksum_scan_cursor >= 0

    def _scan_records_into_checksums(self) -> None:
        """Add the next batch of local records to the checksums that nodes compare with each other.

        A full scan is needed at startup and after local changes were missed.
        """
        records, cursor = self.replicated_tables.scan_records(
            self.checksum_scan_cursor, _RECORDS_PER_CHECKSUM_SCAN_STEP
        )
        self.checksums_of_records.update_checksums_of_records(self.replicated_tables.record_codec_by_table_id, records)
        self.checksum_scan_cursor = cursor if cursor else -1

    def disable_tables_unsupported_by_peers(self, now: int) -> None:
        """Stop replicating the tables that are optional, and that a reachable peer lacks."""
        tables_by_peer = [
            link.optional_tables_supported_by_peer for link in self.link_by_peer.values() if link.next_hop_node_id
        ]
        unsupported = {
            table
            for table in self.settings.optional_tables
            if any(peer_tables is not None and table not in peer_tables for peer_tables in tables_by_peer)
        }
        if unsupported == self.tables_unsupported_by_peers:
            return
        self.tables_unsupported_by_peers = unsupported
        self.replicated_tables.set_tables_excluded_from_replication(unsupported)
        self._restart_checksum_scan()
        self.schedule_resync(now)

    def schedule_resync(self, now: int) -> None:
        """Schedule an immediate data comparison with every peer, to fetch missing records."""
        for link in self.link_by_peer.values():
            link.receiver.handle_event(ReplicationLinkEvent.CHANGES_MISSED)
            link.receiver.next_resync_at = now

    def _restart_checksum_scan(self) -> None:
        self.checksums_of_records.clear()
        self.checksum_scan_cursor = 0
        self.backlog_of_local_changes.mark_changes_lost()

    def _read_local_changes_into_backlog(self, now: int) -> bool:
        encoder = self.change_encoder
        encoder.begin_change_batch(self.backlog_of_local_changes.next_change_position)
        change_count = self.replicated_tables.encode_unread_changes(_MAX_CHANGES_PER_READ, now, encoder)
        if change_count == CHANGES_LOST_SENTINEL:
            self.frame_and_log_outbox.log_event("changes lost", "the change ring was overrun: comparing everything")
            self.frame_and_log_outbox.counters["overruns"] += 1
            self._restart_checksum_scan()
            encoder.begin_change_batch(self.backlog_of_local_changes.next_change_position)
            return True
        if encoder.change_count:
            self.backlog_of_local_changes.extend(encoder.finish_collecting_changes(), encoder.change_count)
        return change_count >= _MAX_CHANGES_PER_READ

    def _send_change_batches(self, link: PeerLink, now: int) -> bool:
        """Send pending record changes to a peer, up to its limit of unacknowledged frames. Return
        True if more can be sent at once.
        """
        sender = link.sender
        if sender.check_retransmit_timeout(now) and link.next_hop_node_id:
            sender.rewind_for_retransmit(sender.acked_backlog_position, now)
            self.frame_and_log_outbox.counters["resends"] += 1
        frames = 0
        while link.next_hop_node_id and sender.may_send_next_batch(self.backlog_of_local_changes.next_change_position):
            if sender.sent_backlog_position < self.backlog_of_local_changes.oldest_change_position:
                self._skip_unsent_changes_for_peer(link, now)
                return True
            if frames == 8:
                return True  # yield to the bus and the other peers
            end_position, body, body_crc, _, _ = self._get_change_batch(
                sender.sent_backlog_position, sender.is_peer_synced
            )
            self.frame_and_log_outbox.send_frame(link, FrameKind.DATA, end_position, body, body_crc)
            sender.on_frame_sent(end_position, now)
            frames += 1
        return False

    def has_sendable_changes(self) -> bool:
        """Return True if some peer has not been sent all local record changes, and its limit of
        unacknowledged frames allows another frame.
        """
        head = self.backlog_of_local_changes.next_change_position
        return any(
            link.next_hop_node_id and link.sender.may_send_next_batch(head) for link in self.link_by_peer.values()
        )

    def _skip_unsent_changes_for_peer(self, link: PeerLink, now: int) -> None:
        """Make replication to a peer continue from this node's newest record change, skipping the older unsent ones.

        The peer is told the new position with an unsolicited WELCOME frame. If it was behind, it
        must fetch the skipped changes with a snapshot.
        """
        link.sender.start_sending(self.backlog_of_local_changes.next_change_position, now)
        self.frame_and_log_outbox.send_frame(
            link,
            FrameKind.WELCOME,
            0,
            WelcomeMessage(0, self.backlog_of_local_changes.next_change_position, False).encode(),
        )
        self.frame_and_log_outbox.counters["skips"] += 1

    def _get_change_batch(self, start_position: int, allow_deltas: bool) -> EncodedChangeBatch:
        """Return a batch of the local changes that follow the backlog position `start_position`.

        If `allow_deltas` is True, the batch may hold only the changed part of a record. That is
        allowed for a first transmission to a synced peer; a retransmission always uses full
        records.
        """
        batch = self._encoded_batch_cache.get((start_position, allow_deltas))
        if batch is None:
            batch = self.change_encoder.batches.get(start_position) if allow_deltas else None
            if batch is None:
                batch = self._build_full_record_batch(start_position, allow_deltas)
            self._encoded_batch_cache[start_position, allow_deltas] = batch
            self.frame_and_log_outbox.counters["records"] += batch[3]
            self.frame_and_log_outbox.counters["briefs"] += batch[4]
        return batch

    def _build_full_record_batch(self, start_position: int, stop_at_encoded_batches: bool) -> EncodedChangeBatch:
        """Build a batch of the changes after `start_position`, with full records instead of deltas.

        A record that changed several times appears once, in its current state. With
        `stop_at_encoded_batches`, the batch ends where the already encoded batches of this event
        loop iteration begin.
        """
        limit = MAX_REPLICATION_BATCH_RECORDS
        if stop_at_encoded_batches and start_position < self.change_encoder.backlog_position_of_first_change:
            # the batches of this iteration start at this position
            limit = min(limit, self.change_encoder.backlog_position_of_first_change - start_position)
        records: dict[BacklogEntry, bytes] = {}
        end_position = start_position
        size = 0
        for entry in self.backlog_of_local_changes.changes_since(start_position, limit):
            end_position += 1
            table, key = entry
            body = (
                None
                if entry in records or table in self.disabled_tables
                else self.replicated_tables.read_record(*entry)
            )
            if body is not None:
                records[entry] = body
                size += len(key) + len(body)
                if size >= _MAX_BATCH_BYTES:
                    break
        full_records = [(table, key, body) for (table, key), body in records.items()]
        data = encode_records(CHANGE_BATCH_HEADER_STRUCT.pack(start_position), full_records)
        return end_position, data, crc32(data), len(full_records), 0

    def _update_fully_replicated_time(self, wall_ms: int) -> None:
        """Update the wall-clock time up to which all local changes have reached every peer."""
        # ACKs do not cover the changes of a disabled table
        if not self.are_checksums_current or self.disabled_tables:
            return
        head = self.backlog_of_local_changes.next_change_position
        if not self._backlog_positions_with_wall_ms or self._backlog_positions_with_wall_ms[-1][0] < head:
            self._backlog_positions_with_wall_ms.append((head, wall_ms))
        links = self.link_by_peer.values()
        if not all(link.sender.is_sending_changes and link.sender.is_peer_synced for link in links):
            return
        min_acked = min((link.sender.acked_backlog_position for link in links), default=head)
        if min_acked >= head:
            self.fully_replicated_until_ms = max(self.fully_replicated_until_ms, wall_ms)
            return
        while len(self._backlog_positions_with_wall_ms) > 1 and self._backlog_positions_with_wall_ms[1][0] <= min_acked:
            self._backlog_positions_with_wall_ms.popleft()
        if self._backlog_positions_with_wall_ms[0][0] <= min_acked:
            self.fully_replicated_until_ms = max(
                self.fully_replicated_until_ms, self._backlog_positions_with_wall_ms[0][1]
            )

    # -- handshake ---------------------------------------------------------------------------------

    def send_hello(self, link: PeerLink, now: int, wall_ms: int) -> None:
        """Send or retransmit HELLO to subscribe to a peer's changes."""
        receiver = link.receiver
        if receiver.state != ReplicationLinkState.GREETING or now < receiver.hello_retry_at:
            return
        # otherwise keep the ID, because the response may be in flight
        if not receiver.hello_retry_at:
            self._last_hello_id += 1
            receiver.last_hello_id = self._last_hello_id
        link.unanswered_request_count += 1
        receiver.hello_retry_at = now + self.settings.timers.hello_retry_ms
        epoch = receiver.peer_start_epoch if receiver.can_resume_replication else 0
        tables, fingerprint = tuple(sorted(self.settings.tables)), self.settings.secret_fingerprint
        resume_point = (receiver.last_hello_id, epoch, receiver.applied_change_position, wall_ms)
        optional_tables = self.settings.optional_tables
        hello = HelloMessage(
            *resume_point,
            tables,
            fingerprint,
            supports_gateway_quotas=self.this_node_supports_gateway_quotas,
            optional_tables=optional_tables,
        )
        self.frame_and_log_outbox.send_frame(link, FrameKind.HELLO, 0, hello.encode())

    def resend_welcome_frame(self, link: PeerLink, now: int) -> None:
        """Resend the WELCOME frame to a peer periodically until the peer acknowledges it.

        WELCOME tells the peer from which backlog position this node sends its record changes.
        Normally it is the response to a HELLO. A peer sends no HELLO if it has not noticed that
        this node briefly lost or reset the link, so it gets an unsolicited WELCOME.

        That frame or its ACK may be lost. If no record changes follow, nothing would reveal the
        loss, so the frame is repeated.
        """
        sender = link.sender
        if sender.is_sending_changes and (
            sender.is_peer_synced or sender.acked_backlog_position < self.backlog_of_local_changes.next_change_position
        ):
            return
        since = sender.last_progress_at if sender.is_sending_changes else link.hello_wait_started_at
        if now - since >= 2 * self.settings.timers.hello_retry_ms:
            link.hello_wait_started_at = now
            self._skip_unsent_changes_for_peer(link, now)
            self.frame_and_log_outbox.counters["reminders"] += 1

    def on_hello(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Handle a peer's HELLO frame, which subscribes to this node's record changes.

        The changes resume at the position that the peer gives, if possible, and otherwise start at
        the newest change. A WELCOME frame tells the peer which.
        """
        hello = HelloMessage.decode(frame.body)
        link.hello_wait_started_at = now
        link.supports_gateway_quotas = hello.supports_gateway_quotas
        link.optional_tables_supported_by_peer = hello.optional_tables
        self.disable_tables_unsupported_by_peers(now)
        link.replication_stall_reason = self._incompatibility_reason(hello)
        if link.replication_stall_reason:
            self._reject_hello(link, now)
            return
        backlog = self.backlog_of_local_changes
        is_resumed = (
            hello.epoch_of_received_changes == self.frame_and_log_outbox.node_start_epoch
            and backlog.oldest_change_position <= hello.received_change_position <= backlog.next_change_position
        )
        start = hello.received_change_position if is_resumed else backlog.next_change_position
        link.sender.start_sending(start, now)
        welcome = WelcomeMessage(hello.hello_id, start, is_resumed)
        self.frame_and_log_outbox.send_frame(link, FrameKind.WELCOME, 0, welcome.encode())

    def _incompatibility_reason(self, hello: HelloMessage) -> str:
        """Return why the peer that sent this HELLO frame cannot replicate with this node, or "" if it can."""
        tables = tuple(sorted(self.settings.tables))
        if hello.replicated_tables != tables:
            return f"it keeps the tables {hello.replicated_tables} and we {tables}"
        if hello.node_secret_fingerprint != self.settings.secret_fingerprint:
            return "its [node] secret differs from ours"
        return ""

    def _reject_hello(self, link: PeerLink, now: int) -> None:
        """Reject the HELLO of a peer whose tables or secret differ from this node's.

        The peer's HELLO frame gets no response. The peer detects the same mismatch, so both nodes
        stay unsynced.
        """
        self.frame_and_log_outbox.counters["hellos_refused"] += 1
        link.sender.stop_sending()
        if now - link.hello_rejection_logged_at >= REJECTED_PEER_LOG_INTERVAL_MS:
            link.hello_rejection_logged_at = now
            self.frame_and_log_outbox.log_event(
                "node rejected", f"node {link.peer_node_id}: {link.replication_stall_reason}"
            )

    def on_welcome(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Handle a peer's WELCOME frame, which says from which position it will send its changes.

        If this node lacks earlier changes, it must fetch them with a snapshot.
        """
        welcome = WelcomeMessage.decode(frame.body)
        receiver = link.receiver
        if welcome.hello_id == 0:
            if receiver.accepts_changes and welcome.change_stream_start_position > receiver.applied_change_position:
                receiver.applied_change_position = welcome.change_stream_start_position
                receiver.next_resync_at = now
                receiver.handle_event(ReplicationLinkEvent.CHANGES_MISSED)
                self.frame_and_log_outbox.counters["skipped"] += 1
            elif receiver.accepts_changes and welcome.change_stream_start_position == receiver.applied_change_position:
                link.is_ack_pending = True  # nothing is missing
            return
        if receiver.state != ReplicationLinkState.GREETING or welcome.hello_id != receiver.last_hello_id:
            return
        if welcome.is_replication_resumed and receiver.can_resume_replication:
            receiver.next_resync_at = now + self.settings.timers.first_resync_delay_ms
            receiver.handle_event(ReplicationLinkEvent.REPLICATION_RESUMED)
        else:
            receiver.applied_change_position = welcome.change_stream_start_position
            receiver.next_resync_at = now
            receiver.handle_event(ReplicationLinkEvent.REPLICATION_NOT_RESUMED)
        link.is_ack_pending = True

    # -- changes from peers ------------------------------------------------------------------------

    def on_change_batch(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Apply a batch of record changes from a peer (a DATA frame) if it is the next in order.

        The batch is acknowledged only after its records have been stored.
        """
        (start_position,) = unpack_integers(CHANGE_BATCH_HEADER_STRUCT, frame.body, 0)
        records = decode_records(frame.body, CHANGE_BATCH_HEADER_STRUCT.size)
        self.validate_records(records)
        receiver = link.receiver
        if not receiver.accepts_changes:
            return
        verdict = receiver.check_batch_order(start_position, frame.sequence)
        applied = self.apply_records(link, records, wall_ms) if verdict > 0 else 0
        if verdict < 0 or applied == _FULL_RECORD_NEEDED:
            link.needs_retransmission = True
            self.frame_and_log_outbox.counters["gaps" if verdict < 0 else "incomplete"] += 1
        elif verdict > 0:
            if not applied:
                if receiver.rejected_future_record_version:
                    return  # no ACK, so the peer retransmits it
                receiver.handle_event(ReplicationLinkEvent.CHANGES_MISSED)
                receiver.next_resync_at = now + self.settings.timers.first_resync_delay_ms
            receiver.applied_change_position = frame.sequence
        link.is_ack_pending = True

    def validate_records(self, records: list[ReplicatedRecord]) -> None:
        """Validate the records received from a peer before any is stored; raise `BadClusterFrame`
        if one is malformed.
        """
        codecs = self.replicated_tables.record_codec_by_table_id
        for table, key, body in records:
            codec = codecs.get(table)
            if codec is None or not codec.is_valid_key(key) or not codec.is_valid_body(body):
                raise BadClusterFrame(f"a corrupt record of table {table}")

    def apply_records(self, link: PeerLink, records: list[ReplicatedRecord], wall_ms: int) -> int:
        """Merge the records received from a peer into the local tables.

        On success, return 1 plus the number of records that changed local data. Return 0 if a
        record could not be applied. Return `_FULL_RECORD_NEEDED` if the peer sent only the changed
        part of a record and the whole record is needed.
        """
        codecs = self.replicated_tables.record_codec_by_table_id
        for table, _, body in records:
            codec = codecs[table]
            version = codec.highest_replication_version(body)
            if not self.version_clock.observe_peer_version(version, wall_ms) and not self._is_clock_lead_allowed(
                link, version, wall_ms
            ):
                self._reject_future_record_version(link, version, wall_ms)
                return 0
        if link.receiver.rejected_future_record_version:
            link.receiver.rejected_future_record_version = 0
            link.replication_stall_reason = ""
        if self.tables_unsupported_by_peers:
            records = [record for record in records if record[0] not in self.tables_unsupported_by_peers]
        cutoffs = self.compute_expiry_cutoffs(wall_ms)
        self.replicated_tables.prefetch_into_cpu_cache(records)
        self.checksums_of_records.prefetch_record_hashes(records)
        outcome = 1
        applied_count = 0
        for table, key, body in records:
            if table in self.disabled_tables:
                continue
            try:
                stored = self.replicated_tables.merge_peer_record(table, key, body, cutoffs)
            except (TableFull, LockTimeout) as reason:
                self.frame_and_log_outbox.counters["refused"] += 1
                link.replication_stall_reason = str(reason)
                outcome = 0
                break
            except MissingDeltaBaseError:
                outcome = _FULL_RECORD_NEEDED
                break
            if stored is not None:
                applied_count += 1
                self._update_checksums_after_merge(
                    codecs[table], table, key, self.replicated_tables.record_body_before_last_merge, stored
                )
        if outcome != 1:
            return outcome
        self.frame_and_log_outbox.counters["applied"] += len(records)
        return 1 + applied_count

    def _update_checksums_after_merge(
        self, codec: RecordCodec, table: int, key: bytes, old: bytes | None, new: bytes
    ) -> None:
        """Update the record checksums after a peer's record was merged into the local one.

        `old` and `new` are the local record before and after the merge. If `old` held a local
        change that the peers have not been sent, that change is queued now. Local changes are
        normally detected by comparing a record with its checksum, which would miss this one after
        the update.
        """
        if codec.last_merge_mixed_local_and_peer and old is not None:
            codec.compute_anti_entropy_checksums(old)
            if not self.checksums_of_records.is_record_unchanged(
                table, key, codec.live_data_fingerprint, codec.tombstone_fingerprint
            ):
                self.backlog_of_local_changes.add(table, key)
        codec.compute_anti_entropy_checksums(new)
        self.checksums_of_records.update_record_hashes(
            table, key, codec.live_data_fingerprint, codec.tombstone_fingerprint
        )

    def _is_clock_lead_allowed(self, link: PeerLink, version: int, wall_ms: int) -> bool:
        """Return True if the timestamp in a peer's record version is not too far in the future.

        The usual limit is `max_clock_lead_ms`. A higher limit applies if the peer's clock is
        correct now, because the record must then have been written before that clock was corrected.
        """
        max_lead_ms = self.settings.max_clock_lead_ms
        # on an indirect link, the peer's heartbeats do not reach this node
        if link.next_hop_node_id == link.peer_node_id:
            max_lead_ms = self.membership.future_timestamp_tolerance_ms(link.peer_node_id, max_lead_ms)
        return (version >> 16) <= wall_ms + max_lead_ms

    def _reject_future_record_version(self, link: PeerLink, version: int, wall_ms: int) -> None:
        lead_ms = (version >> 16) - wall_ms
        if not link.receiver.rejected_future_record_version:
            text = f"node {link.peer_node_id} sends versions {lead_ms} ms ahead of our clock"
            self.frame_and_log_outbox.log_event("clock leads", text)
        link.receiver.rejected_future_record_version = version
        link.replication_stall_reason = f"its versions lead our clock by {lead_ms} ms"
        self.frame_and_log_outbox.counters["clock_leads"] += 1

    def on_ack(self, link: PeerLink, frame: ClusterFrame, now: int, wall_ms: int) -> None:
        """Handle a peer's acknowledgement of replicated changes (a cluster ACK frame).

        More changes can then be sent. If the peer reports a gap, the missing changes are sent
        again.
        """
        ack = ReplicationAck.decode(frame.body)
        sender = link.sender
        position = frame.sequence
        if (
            ack.epoch_of_acked_changes != self.frame_and_log_outbox.node_start_epoch
            or not sender.is_sending_changes
            or position > self.backlog_of_local_changes.next_change_position
        ):
            return
        credit = min(ack.max_frames_in_flight, self.settings.send_window_frames)
        if not ack.has_missing_changes:
            sender.on_ack(position, credit, ack.has_all_changes_up_to_ack, now)
        elif position >= self.backlog_of_local_changes.oldest_change_position:
            sender.is_peer_synced = False  # send no delta records until it is synced again
            sender.rewind_for_retransmit(position, now)
        else:
            self._skip_unsent_changes_for_peer(link, now)

    def send_pending_ack(self, link: PeerLink) -> None:
        """Acknowledge the record changes received from a peer in this event loop iteration.

        One cluster ACK frame covers all of them.
        """
        if not link.is_ack_pending:
            return
        receiver = link.receiver
        is_complete = (
            receiver.state == ReplicationLinkState.FOLLOWING
            and not link.needs_retransmission
            and not self.disabled_tables
        )
        ack = ReplicationAck(
            receiver.peer_start_epoch, self.settings.send_window_frames, link.needs_retransmission, is_complete
        )
        self.frame_and_log_outbox.send_frame(link, FrameKind.ACK, receiver.applied_change_position, ack.encode())
        link.is_ack_pending = link.needs_retransmission = False

    # -- expiry of records and tombstones ----------------------------------------------------------

    def compute_expiry_cutoffs(self, wall_ms: int) -> RecordExpiryCutoffs:
        """Return the current time and version limits below which replicated records and tombstones
        (deletion markers) count as expired.
        """
        grace_s = max((self.grace_period_for_expired_records_s(peer) for peer in self.link_by_peer), default=0)
        return RecordExpiryCutoffs(self.settings.node, wall_ms // 1000, grace_s, self.tombstone_cutoff_version(wall_ms))

    def grace_period_for_expired_records_s(self, origin_node: int) -> int:
        """Return how many seconds a record from `origin_node` is kept after it has expired.

        The extra time allows for the offset between that node's clock and the local clock.
        """
        offset = self.membership.worst_clock_offset_ms(origin_node)
        return self.settings.timers.replica_expiry_grace_s + (2 * offset + 999) // 1000

    def tombstone_cutoff_version(self, wall_ms: int) -> int:
        """Return the record version below which tombstones (deletion markers) can be dropped.

        A tombstone is no longer needed in either of two cases:

        - Every record that it could delete has expired anyway.
        - Every node has confirmed that all nodes have the tombstone, and enough time has
          passed for all frames that were in flight at that moment to arrive.
        """
        timers = self.settings.timers
        lead_ms = self.settings.max_clock_lead_ms
        cutoffs_ms = [0]
        if timers.max_replicated_record_lifetime_s:
            cutoffs_ms.append(
                wall_ms - 1000 * (timers.max_replicated_record_lifetime_s + timers.replica_expiry_grace_s) - 2 * lead_ms
            )
        replicated_ms = self.fully_replicated_version() >> 16
        min_age_s = 0 if self.is_low_on_table_space else timers.min_tombstone_age_s
        cutoffs_ms.append(min(replicated_ms, wall_ms - 1000 * min_age_s))
        return max(cutoffs_ms) << 16

    def fully_replicated_version(self) -> int:
        """Return the record version (a timestamp) below which all changes have reached every cluster node.

        The value includes a margin for clock skew. Ended dialogs with a lower version can be
        dropped, because no node can still send an older state.
        """
        until_ms = self.fully_replicated_until_ms
        for peer in self.membership.peers.values():
            until_ms = min(
                until_ms, peer.last_heartbeat.fully_replicated_until_ms if peer.last_heartbeat is not None else 0
            )
        return max(until_ms - self.settings.max_clock_lead_ms, 0) << 16
