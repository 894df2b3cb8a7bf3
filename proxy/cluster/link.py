"""Replication link to one peer: which record changes have been sent to it and received from it.

The receiving direction is a state machine with these states:

    DOWN         the peer is unreachable
    GREETING     HELLO was sent; the peer's changes are not accepted yet
    CATCHING_UP  changes are accepted, but older ones may be missing: a snapshot is needed
    FOLLOWING    all changes that the peer has ever sent are here
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

from proxy.cluster.settings import ClusterTimers

_NOT_WAITING_FOR_ACK = -1
# minimum interval between log messages about one rejected peer
REJECTED_PEER_LOG_INTERVAL_MS = 60_000
# consecutive unanswered requests (a few seconds) that make a peer unresponsive
_MAX_UNANSWERED_PEER_REQUESTS = 8


class ReplicationLinkState(IntEnum):
    """The state of replication from one peer to this node: down, in the handshake, catching up on
    missed changes, or up to date.
    """

    DOWN = 0
    GREETING = 1
    CATCHING_UP = 2
    FOLLOWING = 3


class ReplicationLinkEvent(IntEnum):
    """Events that change the state of receiving a peer's replicated changes (`ReplicationLinkState`)."""

    PEER_REACHABLE = 0  # the peer became reachable
    PEER_UNREACHABLE = 1  # the peer became unreachable
    PEER_RESTARTED = 2  # the peer has restarted and has a new epoch
    REPLICATION_RESUMED = 3  # the peer resumes from our position
    # the peer cannot resume: it gets new changes, and needs a snapshot for older ones
    REPLICATION_NOT_RESUMED = 4
    CHANGES_MISSED = 5  # the peer skipped changes, or one could not be applied here
    SNAPSHOT_COMPLETED = 6  # a complete snapshot arrived and no change was missed meanwhile


_DOWN, _GREETING, _CATCHING_UP, _FOLLOWING = ReplicationLinkState
# The next state for each state and event. The columns are in the order of `ReplicationLinkEvent`.
# fmt: off
LINK_TRANSITIONS = {
    #              reachable     lost   restarted  resumed       not resumed
    #              changes missed  snapshot completed
    _DOWN:        (_GREETING,    _DOWN, _DOWN,     _DOWN,        _DOWN,
                   _DOWN,          _DOWN),
    _GREETING:    (_GREETING,    _DOWN, _GREETING, _FOLLOWING,   _CATCHING_UP,
                   _GREETING,      _GREETING),
    _CATCHING_UP: (_CATCHING_UP, _DOWN, _GREETING, _CATCHING_UP, _CATCHING_UP,
                   _CATCHING_UP,   _FOLLOWING),
    _FOLLOWING:   (_FOLLOWING,   _DOWN, _GREETING, _FOLLOWING,   _CATCHING_UP,
                   _CATCHING_UP,   _FOLLOWING),
}
# fmt: on


class ReplicationReceiver:
    """The receiving side of replication with one peer: how many of the peer's record changes this node has applied."""

    def __init__(self) -> None:
        self.state = ReplicationLinkState.DOWN
        self.peer_start_epoch = 0  # the peer's latest known epoch
        self.applied_change_position = 0
        # True if resuming from `applied_change_position` would miss nothing
        self.can_resume_replication = False
        self.last_hello_id = 0  # ID of the last HELLO sent
        self.hello_retry_at = 0  # when to resend HELLO; 0 means that a new one is due
        self.next_resync_at = 0
        self.has_missed_changes = False  # a change was missed since the last snapshot request
        # version that was too far ahead of the local clock, or 0
        self.rejected_future_record_version = 0

    def handle_event(self, event: ReplicationLinkEvent) -> ReplicationLinkState:
        """Update the state of replication from the peer for an event, and return the new state."""
        self.state = LINK_TRANSITIONS[self.state][event]
        self.has_missed_changes |= event == ReplicationLinkEvent.CHANGES_MISSED
        if self.state == ReplicationLinkState.FOLLOWING:
            self.can_resume_replication = True
        elif event in (
            ReplicationLinkEvent.PEER_RESTARTED,
            ReplicationLinkEvent.REPLICATION_NOT_RESUMED,
            ReplicationLinkEvent.CHANGES_MISSED,
        ):
            self.can_resume_replication = False
        return self.state

    @property
    def accepts_changes(self) -> bool:
        """True if the replication handshake with the peer is done, so its changes are accepted."""
        return self.state >= ReplicationLinkState.CATCHING_UP

    def check_batch_order(self, start_position: int, end_position: int) -> int:
        """Check whether a batch of replicated changes from the peer is the next one expected.

        Return 1 if it is, 0 if it is a duplicate, or -1 if earlier changes are missing.

        The peer numbers its changes consecutively. The batch covers the numbers above
        `start_position`, up to and including `end_position`.
        """
        if start_position > self.applied_change_position or start_position > end_position:
            return -1
        return 1 if end_position > self.applied_change_position else 0


class ReplicationSender:
    """The sending side of replication with one peer: which record changes were sent and which the
    peer has acknowledged.
    """

    def __init__(self, timers: ClusterTimers, max_frames_in_flight: int) -> None:
        self.timers = timers
        self.max_frames_in_flight = max_frames_in_flight
        self.is_sending_changes = False
        self.sent_backlog_position = 0
        self.acked_backlog_position = 0
        self.is_peer_synced = False  # the peer has confirmed that it lacks no older changes
        self.last_progress_at = 0
        self.ack_wait_started_at = _NOT_WAITING_FOR_ACK  # not reset by retransmissions
        self.last_retransmit_at = 0
        self.retransmit_timeout_ms = timers.retransmit_timeout_ms
        # end positions of the frames in flight
        self._unacked_batch_end_positions: deque[int] = deque()

    def start_sending(self, position: int, now: int) -> None:
        """Start sending this node's record changes to the peer.

        Changes are numbered in the order in which they were made. `position` is the number of
        changes to skip; sending starts with the next one.
        """
        self.is_sending_changes = True
        self.sent_backlog_position = self.acked_backlog_position = position
        self.is_peer_synced = False
        self.ack_wait_started_at = _NOT_WAITING_FOR_ACK
        self.last_progress_at = now
        self.retransmit_timeout_ms = self.timers.retransmit_timeout_ms
        self._unacked_batch_end_positions.clear()

    def stop_sending(self) -> None:
        """Stop sending changes, for example because the peer is unreachable."""
        self.is_sending_changes = False
        self.is_peer_synced = False
        self.ack_wait_started_at = _NOT_WAITING_FOR_ACK
        self._unacked_batch_end_positions.clear()

    def may_send_next_batch(self, backlog_end_position: int) -> bool:
        """Return True if another batch of record changes can be sent to the peer now.

        That requires unsent changes, and fewer unacknowledged frames than the limit.
        `backlog_end_position` is the position after this node's newest change.
        """
        return (
            self.is_sending_changes
            and self.sent_backlog_position < backlog_end_position
            and len(self._unacked_batch_end_positions) < self.max_frames_in_flight
        )

    @property
    def frames_in_flight(self) -> int:
        """The number of replication frames sent to the peer that it has not acknowledged yet."""
        return len(self._unacked_batch_end_positions)

    def on_frame_sent(self, end_position: int, now: int) -> None:
        """Record that a batch of record changes was sent to the peer and awaits its acknowledgement.

        `end_position` is the position after the batch in the backlog, this node's log of recent
        changes.
        """
        if not self._unacked_batch_end_positions:
            self.last_progress_at = now
        if self.ack_wait_started_at == _NOT_WAITING_FOR_ACK:
            self.ack_wait_started_at = now
        self._unacked_batch_end_positions.append(end_position)
        self.sent_backlog_position = end_position

    def on_ack(self, position: int, send_window: int, is_peer_synced: bool, now: int) -> None:
        """Handle a peer's acknowledgement of all replicated changes up to `position`.

        `send_window` becomes the new send window, in frames. `is_peer_synced` is True if the peer
        confirms that it lacks no older changes.
        """
        self.max_frames_in_flight = send_window
        # otherwise the peer does not yet know that changes were skipped
        if position >= self.acked_backlog_position:
            self.is_peer_synced = is_peer_synced
        if position <= self.acked_backlog_position:
            return
        self.acked_backlog_position = position
        self.sent_backlog_position = max(self.sent_backlog_position, position)
        self.last_progress_at = now
        self.retransmit_timeout_ms = self.timers.retransmit_timeout_ms
        while self._unacked_batch_end_positions and self._unacked_batch_end_positions[0] <= position:
            self._unacked_batch_end_positions.popleft()
        self.ack_wait_started_at = now if self._unacked_batch_end_positions else _NOT_WAITING_FOR_ACK

    def time_waiting_for_ack_ms(self, now: int) -> int:
        """Return how many ms the peer's acknowledgement has been pending; 0 if none is."""
        return 0 if self.ack_wait_started_at == _NOT_WAITING_FOR_ACK else max(0, now - self.ack_wait_started_at)

    def rewind_for_retransmit(self, position: int, now: int) -> bool:
        """Arrange to retransmit record changes to the peer.

        Sending restarts after `position` in the backlog, this node's log of recent changes. Return
        False and do nothing if the same retransmission was started very recently.
        """
        if (
            self._unacked_batch_end_positions
            and position == self.acked_backlog_position
            and now - self.last_retransmit_at < self.timers.retransmit_timeout_ms // 4
        ):
            return False
        if position >= self.sent_backlog_position:
            self.ack_wait_started_at = _NOT_WAITING_FOR_ACK
        self.sent_backlog_position = self.acked_backlog_position = position
        self.last_retransmit_at = self.last_progress_at = now
        self._unacked_batch_end_positions.clear()
        return True

    def check_retransmit_timeout(self, now: int) -> bool:
        """Return True if the peer has not acknowledged replicated changes in time, so that they
        must be sent again. In that case the timeout is doubled for the next attempt.
        """
        if not self._unacked_batch_end_positions or now - self.last_progress_at < self.retransmit_timeout_ms:
            return False
        self.retransmit_timeout_ms = min(2 * self.retransmit_timeout_ms, self.timers.max_retransmit_timeout_ms)
        return True


class PeerLink:
    """Replication state for one peer, in both directions."""

    def __init__(self, peer_node_id: int, timers: ClusterTimers, window: int) -> None:
        self.peer_node_id = peer_node_id
        self.receiver = ReplicationReceiver()
        self.sender = ReplicationSender(timers, window)
        self.next_hop_node_id = 0
        self.hello_wait_started_at = 0  # start of the wait for the peer's HELLO
        self.is_ack_pending = False
        self.needs_retransmission = False  # the pending ACK requests a retransmission
        # when the rejection of its HELLO was last logged
        self.hello_rejection_logged_at = -REJECTED_PEER_LOG_INTERVAL_MS
        self.unsupported_version = ""  # the peer's version, if that is too old
        # whether the peer supports gateway quotas; None until its HELLO arrives
        self.supports_gateway_quotas: bool | None = None
        # the optional tables that it has; None until its HELLO arrives
        self.optional_tables_supported_by_peer: tuple[int, ...] | None = None
        self.replication_stall_reason = ""  # a sentence that explains why replication is stalled
        self.checksums_matched_at = -1  # when the peer's checksums last matched ours
        self.unanswered_request_count = 0  # requests sent since the peer's last frame

    @property
    def is_unresponsive(self) -> bool:
        """True if the peer is reachable, but does not respond to this node's replication requests.
        It may have removed this node from its cluster.
        """
        return self.unanswered_request_count >= _MAX_UNANSWERED_PEER_REQUESTS

    @property
    def is_idle(self) -> bool:
        """True if no replication work is pending for this peer.

        That lasts until a cluster frame arrives or the route to the peer changes.
        """
        if not self.next_hop_node_id:
            return self.receiver.state == ReplicationLinkState.DOWN
        is_following = (
            self.receiver.state == ReplicationLinkState.FOLLOWING and not self.receiver.rejected_future_record_version
        )
        return is_following and self.sender.is_peer_synced and not self.sender.frames_in_flight
