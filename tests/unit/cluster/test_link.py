"""Replication links: the receiver's state table, the send window and the change backlog."""

from __future__ import annotations

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.cluster.backlog import ReplicationBacklog, encode_backlog_entry
from proxy.cluster.link import (
    LINK_TRANSITIONS,
    ReplicationLinkEvent,
    ReplicationLinkState,
    ReplicationReceiver,
    ReplicationSender,
)
from proxy.cluster.settings import ClusterTimers

TIMERS = ClusterTimers()


def test_state_table_covers_every_state_and_event():
    assert set(LINK_TRANSITIONS) == set(ReplicationLinkState)
    for row in LINK_TRANSITIONS.values():
        assert len(row) == len(ReplicationLinkEvent)


@pytest.mark.parametrize("state", ReplicationLinkState)
def test_lost_peer_is_down_and_restarted_peer_needs_a_handshake(state):
    assert LINK_TRANSITIONS[state][ReplicationLinkEvent.PEER_UNREACHABLE] == ReplicationLinkState.DOWN
    assert LINK_TRANSITIONS[state][ReplicationLinkEvent.PEER_RESTARTED] in (
        ReplicationLinkState.DOWN,
        ReplicationLinkState.GREETING,
    )


def test_only_resume_or_comparison_leads_to_following():
    transitions = {
        (state, event)
        for state in ReplicationLinkState
        for event in ReplicationLinkEvent
        if LINK_TRANSITIONS[state][event] == ReplicationLinkState.FOLLOWING and state != ReplicationLinkState.FOLLOWING
    }
    assert transitions == {
        (ReplicationLinkState.GREETING, ReplicationLinkEvent.REPLICATION_RESUMED),
        (ReplicationLinkState.CATCHING_UP, ReplicationLinkEvent.SNAPSHOT_COMPLETED),
    }


def test_complete_stream_is_resumable_until_a_change_is_missed():
    receiver = ReplicationReceiver()
    for event in (ReplicationLinkEvent.PEER_REACHABLE, ReplicationLinkEvent.REPLICATION_NOT_RESUMED):
        receiver.handle_event(event)
    assert not receiver.can_resume_replication
    receiver.handle_event(ReplicationLinkEvent.SNAPSHOT_COMPLETED)
    receiver.handle_event(ReplicationLinkEvent.PEER_UNREACHABLE)
    assert receiver.can_resume_replication
    for event in (
        ReplicationLinkEvent.PEER_REACHABLE,
        ReplicationLinkEvent.REPLICATION_RESUMED,
        ReplicationLinkEvent.CHANGES_MISSED,
        ReplicationLinkEvent.PEER_UNREACHABLE,
    ):
        receiver.handle_event(event)
    assert not receiver.can_resume_replication
    for event in (ReplicationLinkEvent.PEER_RESTARTED, ReplicationLinkEvent.REPLICATION_NOT_RESUMED):
        receiver.state, receiver.can_resume_replication = ReplicationLinkState.GREETING, True
        receiver.handle_event(event)
        assert not receiver.can_resume_replication


@pytest.mark.parametrize(
    ("after", "upto", "verdict"),
    [(10, 12, 1), (8, 12, 1), (8, 10, 0), (3, 5, 0), (11, 12, -1), (10, 10, 0), (10, 9, -1)],
)
def test_batch_is_classified_as_next_duplicate_or_early(after, upto, verdict):
    receiver = ReplicationReceiver()
    receiver.applied_change_position = 10
    assert receiver.check_batch_order(after, upto) == verdict


def started_sender(window: int = 2) -> ReplicationSender:
    sender = ReplicationSender(TIMERS, window)
    sender.start_sending(0, 0)
    return sender


def test_window_limits_frames_in_flight():
    sender = started_sender()
    sender.on_frame_sent(1, 0)
    sender.on_frame_sent(3, 0)
    assert not sender.may_send_next_batch(9)
    sender.on_ack(1, 2, False, 5)
    assert sender.may_send_next_batch(9)
    sender.on_ack(1, 1, False, 6)
    assert not sender.may_send_next_batch(9)
    sender.on_ack(3, 0, True, 7)
    assert not sender.may_send_next_batch(9), "the receiver has granted no credit"


def test_unacknowledged_frames_are_resent_with_backoff():
    sender = started_sender()
    sender.on_frame_sent(1, 100)
    assert not sender.check_retransmit_timeout(100 + TIMERS.retransmit_timeout_ms - 1)
    now = 100 + TIMERS.retransmit_timeout_ms
    waits = []
    for _ in range(6):
        assert sender.check_retransmit_timeout(now)
        sender.rewind_for_retransmit(sender.acked_backlog_position, now)
        sender.on_frame_sent(1, now)
        waits.append(sender.retransmit_timeout_ms)
        now += sender.retransmit_timeout_ms
    assert waits == [800, 1600, 2000, 2000, 2000, 2000]
    sender.on_ack(1, 2, False, now)
    assert sender.retransmit_timeout_ms == TIMERS.retransmit_timeout_ms
    assert not sender.check_retransmit_timeout(now + 10**6)


def test_ack_wait_is_measured_from_the_first_unacknowledged_frame():
    sender = started_sender(4)
    assert sender.time_waiting_for_ack_ms(50) == 0
    sender.on_frame_sent(1, 100)
    sender.on_frame_sent(2, 90 + TIMERS.retransmit_timeout_ms)
    assert sender.check_retransmit_timeout(100 + TIMERS.retransmit_timeout_ms)
    assert sender.time_waiting_for_ack_ms(1_000) == 900
    sender.on_ack(1, 4, False, 1_100)
    assert sender.time_waiting_for_ack_ms(1_110) == 10
    assert sender.rewind_for_retransmit(1, 1_400)
    sender.on_frame_sent(2, 1_500)
    assert sender.time_waiting_for_ack_ms(1_600) == 500, "a retransmission does not restart the wait"
    sender.on_ack(2, 4, True, 1_700)
    assert sender.time_waiting_for_ack_ms(9_000) == 0
    sender.on_frame_sent(3, 2_000)
    assert sender.rewind_for_retransmit(5, 2_100)  # the peer received more by another path
    assert sender.time_waiting_for_ack_ms(9_000) == 0


def test_begin_resets_all_sending_state():
    sender, new = started_sender(), started_sender()
    sender.on_frame_sent(1, 0)
    sender.on_ack(1, 2, True, 5)
    sender.on_frame_sent(3, 6)
    assert sender.check_retransmit_timeout(6 + TIMERS.retransmit_timeout_ms)
    for link_sender in (sender, new):
        link_sender.start_sending(7, 900)
    assert vars(sender) == vars(new)
    sender.on_frame_sent(8, 901)
    sender.on_ack(8, 2, True, 902)
    sender.on_frame_sent(9, 903)
    sender.stop_sending()
    assert not sender.may_send_next_batch(10)
    assert (sender.time_waiting_for_ack_ms(9_000), sender.frames_in_flight, sender.is_peer_synced) == (0, 0, False)


def test_late_ack_cancels_a_pending_retransmission():
    sender = started_sender(4)
    for upto in (1, 2, 3):
        sender.on_frame_sent(upto, 0)
    sender.on_ack(1, 4, False, TIMERS.retransmit_timeout_ms - 1)
    assert not sender.check_retransmit_timeout(TIMERS.retransmit_timeout_ms), "an ACK has arrived"
    assert sender.rewind_for_retransmit(1, 2_000)
    sender.on_ack(3, 4, True, 2_001)
    assert not sender.may_send_next_batch(3)


def test_repeated_nacks_rewind_only_once():
    sender = started_sender()
    sender.on_frame_sent(4, 1000)
    assert sender.rewind_for_retransmit(0, 1000)
    sender.on_frame_sent(4, 1000)
    assert not sender.rewind_for_retransmit(0, 1001)
    assert sender.rewind_for_retransmit(0, 1100)
    sender.on_frame_sent(4, 1100)
    assert sender.rewind_for_retransmit(2, 1101), "a NACK for a different position"


def test_an_old_acknowledgement_changes_nothing():
    sender = started_sender()
    sender.on_frame_sent(4, 0)
    sender.on_ack(4, 2, True, 1)
    sender.on_ack(2, 2, True, 2)
    assert (sender.acked_backlog_position, sender.sent_backlog_position, sender.frames_in_flight) == (4, 4, 0)


# -- The change backlog ---------------------------------------------------------------------------


@given(st.integers(1, 9), st.integers(0, 40), st.data())
def test_backlog_behaves_like_the_tail_of_a_list(capacity, length, data):
    backlog = ReplicationBacklog(capacity)
    entries = [(1, b"%d" % number) for number in range(length)]
    for entry in entries:
        backlog.add(*entry)
    assert (backlog.oldest_change_position, backlog.next_change_position) == (max(0, length - capacity), length)
    position = data.draw(st.integers(backlog.oldest_change_position, length))
    limit = data.draw(st.integers(0, 12))
    assert backlog.changes_since(position, limit) == entries[position : position + limit]


def test_backlog_frees_evicted_entries():
    backlog, entries = ReplicationBacklog(1_500), [(1, b"%0200d" % number) for number in range(700)]
    many = b"".join(encode_backlog_entry(*entry) for entry in entries)
    tracemalloc.start()
    for _ in range(50):
        backlog.extend(many, len(entries))
    allocated, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert allocated < 9 * len(many)
    assert backlog.changes_since(backlog.oldest_change_position, 9_000) == (entries * 3)[-1_500:]
    assert backlog.changes_since(backlog.oldest_change_position, 900) == (entries * 3)[-1_500:-600]


def test_reading_an_evicted_position_raises():
    backlog = ReplicationBacklog(2)
    for _ in range(3):
        backlog.add(1, b"a")
    with pytest.raises(IndexError, match="position 0 has left"):
        backlog.changes_since(0, 1)


def test_skip_empties_the_backlog():
    backlog = ReplicationBacklog(4)
    backlog.add(1, b"a")
    backlog.mark_changes_lost()
    assert backlog.oldest_change_position == backlog.next_change_position == 2
    backlog.add(1, b"long" * 256)
    assert (backlog.oldest_change_position, backlog.changes_since(2, 9)) == (2, [(1, b"long" * 256)])
