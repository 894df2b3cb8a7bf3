"""Tests for calls on a node that cannot reach its peer, which may be handling them too."""

from __future__ import annotations

import pytest

from proxy.core.cseq import read_cseq_offset
from proxy.dialog.encoding.decoded import DialogRecord
from proxy.dialog.encoding.layout import FLAG_ANSWER_INFERRED_FROM_BYE, FLAG_END_INFERRED_FROM_TIMEOUT
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.replication.deferred_messages import MessageAwaitingDialog, update_dialog_or_defer_message
from proxy.dialog.replication.outcome_certainty import compare_dialog_copies_by_reliability
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.timers.deadlines import OPTIONS_PING_FLAGS
from proxy.dialog.timers.sweep import DialogSweep
from proxy.features.dialog_tracking.failover.setup_state import load_pending_invite_state
from proxy.features.uac.dialog_requests import InDialogSender
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC, PEERS_RESYNC_PENDING
from proxy.shm.verdicts import PublishedVerdict, Verdict, write_verdict
from sipherd.testing.fake_worker import Sent
from tests.support.cluster.peer_states import NODE_ISOLATED, set_peer_state
from tests.support.features.gateway_calls import calls_on, challenge, requests, responses
from tests.support.features.takeover_node import BOB, NORTH, SOUTH, VOICEMAIL, Node, summary

# -- Timeouts -------------------------------------------------------------------------------------


def time_out_without_peer(node: Node, state: int = PEERS_RESYNC_PENDING) -> tuple[Sent, Sent]:
    """Time out a ringing call while the peer is unreachable; return its INVITE and CANCEL."""
    invite = node.ring("bob")
    set_peer_state(node.cluster, state)
    sent = node.advance(20.2)
    assert summary(sent) == [f"CANCEL {BOB}"]
    return invite, sent[0]


def new_invites(sent: list[Sent]) -> list[str]:
    return summary(requests(sent))


@pytest.mark.parametrize("state", [PEERS_RESYNC_PENDING, NODE_ISOLATED])
def test_voicemail_is_called_once_the_phone_confirms_the_ring_timeout(node: Node, state) -> None:
    invite, _ = time_out_without_peer(node, state)
    assert summary(node.answer(invite, 487)) == [f"ACK {BOB}", f"INVITE {VOICEMAIL}"]
    assert [branch.failure_status for branch in load_pending_invite_state(node.dialog).branches] == [
        408,
        0,
    ]


@pytest.mark.parametrize("status", [200, 481])
def test_call_that_has_stopped_ringing_through_the_peer_is_not_changed(node: Node, status) -> None:
    _, cancel = time_out_without_peer(node)
    assert node.answer(cancel, status) + node.advance(60) + node.tick() + node.advance(5) == []


def test_ring_timeout_needs_the_confirmation_of_every_ringing_phone(node: Node) -> None:
    """One of them has answered through the peer."""
    node.register("sip:bob@example.com", "sip:bob@192.0.2.3")
    answered, ringing = requests(node.request("INVITE", "sip:bob@example.com"))
    node.answer(answered, 180), node.answer(ringing, 180)
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    for cancel in node.advance(20.2):
        node.answer(cancel, 200)
    assert new_invites(node.answer(ringing, 487) + node.advance(60)) == []


@pytest.mark.parametrize(("state", "expected"), [(PEERS_RESYNC_PENDING, [f"INVITE {VOICEMAIL}"]), (NODE_ISOLATED, [])])
def test_dead_phone_leads_to_voicemail_unless_the_node_is_cut_off(node: Node, state, expected):
    time_out_without_peer(node, state)
    assert new_invites(node.advance(8)) == expected


def test_unconfirmed_call_continues_when_the_peer_is_back(node: Node) -> None:
    time_out_without_peer(node, NODE_ISOLATED)
    node.advance(9), node.tick()
    set_peer_state(node.cluster, PEERS_IN_SYNC)
    assert new_invites(node.tick() + node.advance(1.6))[-1] == f"INVITE {VOICEMAIL}"


def test_overdue_call_is_cancelled_at_once_after_a_failover(node: Node) -> None:
    node.ring("bob")
    node.set_active(False), node.advance(22)
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    assert summary(node.set_active(True) + node.advance(0.2)) == [f"CANCEL {BOB}"]


@pytest.mark.parametrize(("outage_ms", "expected"), [(1_000, [f"INVITE {BOB}"]), (9_000, [])])
def test_invite_is_not_retransmitted_from_an_outdated_record(node: Node, outage_ms, expected):
    """A phone whose call was cancelled through the peer would ring again."""
    node.ring("bob")
    node.set_active(False), node.advance(10)
    store = node.takeover.dialog_store
    DialogReplicationTimestamps(store.table).on_dialogs_synced_with_peers(store.wall_ms - outage_ms, 0, 0)
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    assert summary(node.set_active(True)) == expected


def test_487_before_the_timeout_is_the_callers_cancel_through_the_peer(node: Node) -> None:
    invite = node.ring("bob")
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    assert summary(node.answer(invite, 487)) == [f"ACK {BOB}", "487"]
    assert node.record.end_reason == EndReason.CANCELLED


@pytest.mark.parametrize(
    ("state", "cancelled"), [(PEERS_IN_SYNC, []), (PEERS_RESYNC_PENDING, [NORTH, SOUTH, VOICEMAIL])]
)
def test_anycast_node_cancels_the_branches_whose_responses_may_go_to_its_peer(node: Node, state, cancelled) -> None:
    node.takeover.dialog_store.rules = DialogTrackingSettings(replicated=True, is_anycast_cluster=True)
    set_peer_state(node.cluster, state)
    node.dial("+4930")
    sent = node.advance(120)
    assert summary(responses(sent))[0] == "408"
    assert set(summary(requests(sent, "CANCEL"))) == {f"CANCEL {host}" for host in cancelled}


def test_cut_off_node_probes_a_silent_gateway_once_and_then_waits(node: Node) -> None:
    node.dial("+4930")
    set_peer_state(node.cluster, NODE_ISOLATED)
    for _ in range(12):
        assert set(summary(node.advance(1) + node.tick())) <= {f"INVITE {NORTH}"}
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    assert node.tick() + node.advance(3) + node.tick() == []
    set_peer_state(node.cluster, PEERS_IN_SYNC)
    assert f"INVITE {SOUTH}" in summary(node.tick() + node.advance(5))


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_ring_timeout_yields_to_the_peers_copy_unless_the_phone_has_confirmed_it(node: Node, is_confirmed) -> None:
    if not is_confirmed:  # only a call without a sharing tag times out regardless
        node.takeover.dialog_store.rules = DialogTrackingSettings(replicated=True)
    invite, ringing = node.ring("bob", Direct="1"), node.dialog.encoded_record
    set_peer_state(node.cluster, NODE_ISOLATED)
    sent = node.advance(20.2) + (node.answer(invite, 487) if is_confirmed else [])
    assert summary(responses(sent)) == ["408"]
    assert compare_dialog_copies_by_reliability(node.dialog.encoded_record, ringing) == (0 if is_confirmed else -1)


def test_cut_off_node_times_out_a_call_without_a_sharing_tag(node: Node) -> None:
    """No peer can continue a call at this node's own address, so the caller must not wait."""
    node.takeover.dialog_store.rules = DialogTrackingSettings(replicated=True)
    node.ring("bob")
    set_peer_state(node.cluster, NODE_ISOLATED)
    assert summary(node.advance(21))[:2] == [f"CANCEL {BOB}", f"INVITE {VOICEMAIL}"]


def cut_off_until_ring_timeout(node: Node) -> Sent:
    """Isolate the node while a phone rings; return the 180, with the call resumed at the heal."""
    (ringing,) = responses(node.answer(node.dial("bob"), 180))
    set_peer_state(node.cluster, NODE_ISOLATED)
    for _ in range(25):
        node.advance(1)
        node.tick()
    node.set_active(False, True)
    return ringing


def test_call_resumed_by_the_returning_tag_does_not_time_out_before_the_sync(node: Node) -> None:
    cut_off_until_ring_timeout(node)
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    assert set(summary(node.advance(2) + node.tick())) == {f"CANCEL {BOB}"}


@pytest.mark.parametrize("records_per_slice", [1, 500])
def test_ack_that_the_peer_has_seen_is_applied_before_the_ring_timeout(node, monkeypatch, records_per_slice) -> None:
    monkeypatch.setattr("proxy.features.dialog_tracking.failover.takeover_scan._RECORDS_PER_SLICE", records_per_slice)
    ringing, store = cut_off_until_ring_timeout(node).message, node.takeover.dialog_store
    record, did = node.dialog.encoded_record, node.dialog.did
    store.remove_record(node.key, node.dialog.cas_token)
    parties = ringing.call_id, ringing.from_tag, ringing.to_tag, True, did
    update_dialog_or_defer_message(store, MessageAwaitingDialog(DialogEvent.ACK, *parties, store.wall_ms - 20_000, 0))
    store.commit_record(node.key, 0, record)
    set_peer_state(node.cluster, PEERS_IN_SYNC)
    assert new_invites(node.advance(2) + node.tick() + node.advance(9)) == []
    assert node.record.state == DialogState.CONFIRMED


@pytest.mark.parametrize(("ack_offset_ms", "is_answered"), [(-2_000, True), (500, False)])
def test_ack_before_a_failure_shows_that_another_branch_has_answered(node: Node, ack_offset_ms, is_answered) -> None:
    invite = node.dial("+4930")
    call, store = invite.message, node.takeover.dialog_store
    node.answer(invite, 180)
    node.advance(5)
    (voicemail,) = requests(node.answer(invite, 486))
    node.answer(voicemail, 486)
    assert not node.dialog.is_live
    parties = call.call_id, call.from_tag, b"other", True, node.dialog.did
    ack = MessageAwaitingDialog(DialogEvent.ACK, *parties, store.wall_ms + ack_offset_ms, 0)
    node.advance(1)
    update_dialog_or_defer_message(store, ack)
    assert bool(node.record.answered_ms) == is_answered


def test_487_from_the_peers_slightly_earlier_timeout_leads_to_voicemail(node: Node) -> None:
    invite = node.ring("bob")
    node.crash()
    node.advance(19.6)
    assert summary(node.answer(invite, 487)) == [f"ACK {BOB}", f"INVITE {VOICEMAIL}"]


def test_bye_of_an_unreplicated_call_has_a_cseq_above_the_carriers(node: Node) -> None:
    (invite,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    (answer,) = responses(node.answer(invite, 200))
    node.takeover.dialog_store.remove_record(node.key, node.dialog.cas_token)
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    (bye,) = requests(node.follow_up(answer, "BYE"), "BYE")
    assert responses(node.answer(bye, 200))[0].message.cseq == bye.message.cseq - 10_001


# -- A call that only the peer knows --------------------------------------------------------------


def answer_through_peer(node: Node, contact: str = "") -> tuple[Sent, Sent, bytes]:
    """Answer a call at an authenticating carrier; return its INVITE, 200 and removed record."""
    (invite,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    headers = {"Contact": contact or f"<sip:{NORTH}>"}
    (answer,) = responses(node.answer(invite, 200, headers=headers))
    record = node.dialog.encoded_record
    node.takeover.dialog_store.remove_record(node.key, node.dialog.cas_token)
    node.crash()
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    return invite, answer, record


def test_route_gives_an_unreplicated_call_the_carriers_cseq(node: Node) -> None:
    invite, answer, _ = answer_through_peer(node)
    assert [datagram.message.cseq for datagram in node.answer(invite, 200)] == [answer.message.cseq]
    assert [datagram.message.cseq for datagram in node.follow_up(answer, "ACK")] == [invite.message.cseq]
    (hold,) = requests(node.follow_up(answer, "INVITE"))
    assert responses(node.answer(hold, 200))[0].message.cseq == hold.message.cseq - 1


def test_next_gateway_gets_no_cseq_shift(node: Node) -> None:
    (north,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    (south,) = requests(node.answer(north, 503))
    assert [read_cseq_offset(datagram.data) for datagram in (north, south)] == [1, 0]


@pytest.mark.parametrize("value", [b"", b"-1", b"x", b"4294967296", b"\xb2"])
def test_invalid_cseq_shift_is_ignored(value: bytes) -> None:
    assert read_cseq_offset(b";callee-cseq=%b;k=0" % value) == 0


def test_hold_waits_for_the_record_instead_of_getting_403(node: Node) -> None:
    _, answer, record = answer_through_peer(node, f"<sip:+4930@{NORTH}>")
    assert node.follow_up(answer, "INVITE") + node.advance(7.5) == []
    node.takeover.dialog_store.commit_record(node.key, 0, record)
    assert summary(node.follow_up(answer, "INVITE")) == [f"INVITE {NORTH}"]


@pytest.mark.parametrize(("state", "early"), [(PEERS_RESYNC_PENDING, []), (PEERS_IN_SYNC, ["403"])])
def test_hold_is_denied_if_the_record_does_not_arrive(node: Node, state, early) -> None:
    _, answer, _ = answer_through_peer(node, f"<sip:+4930@{NORTH}>")
    set_peer_state(node.cluster, state)
    serial = node._request_serial
    assert summary(node.follow_up(answer, "INVITE")) == early
    node.advance(7.5)
    node._request_serial = serial  # the same branch and CSeq: a retransmission
    assert summary(node.follow_up(answer, "INVITE")) == ["403"]


def forget_call(node: Node) -> bytes:
    """Make the node one that has never seen the call in setup; return the call's record."""
    record = node.dialog.encoded_record
    node.takeover.dialog_store.remove_record(node.key, node.dialog.cas_token)
    node.crash()
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    return record


def test_busy_phone_leads_to_voicemail_once_the_record_arrives(node: Node) -> None:
    invite = node.ring("bob")
    record = forget_call(node)
    assert node.answer(invite, 486) == []
    node.takeover.dialog_store.commit_record(node.key, 0, record)
    assert summary(node.answer(invite, 486) + node.advance(0))[-1] == f"INVITE {VOICEMAIL}"


@pytest.mark.parametrize("status", [486, 487])
def test_carriers_failure_reaches_the_caller_without_the_record(node: Node, status) -> None:
    first = node.dial("+4930")
    (invite,) = requests(node.answer(first, 407, headers=challenge()))
    forget_call(node)
    assert node.answer(invite, status) + node.advance(7.5) == []
    failure = responses(node.answer(invite, status))[0].message
    assert (failure.status, failure.cseq) == (status, first.message.cseq)


@pytest.mark.parametrize(
    ("callee", "status", "expected"), [("+4930", 407, []), ("+4930", 486, ["486"]), ("bob", 407, ["407"])]
)
def test_anycast_node_forwards_failures_except_a_trunks_challenge(node: Node, callee, status, expected) -> None:
    invite = node.dial(callee)
    forget_call(node)
    node.takeover.dialog_store.rules = DialogTrackingSettings(replicated=True, is_anycast_cluster=True)
    assert summary(node.answer(invite, status, headers=challenge())) == expected
    node.advance(7.5)
    assert summary(node.answer(invite, status, headers=challenge())) == expected


@pytest.mark.parametrize("has_failed", [False, True])
def test_call_is_not_resumed_if_its_caller_got_a_failure_before_the_record_arrived(node: Node, has_failed) -> None:
    invite = node.dial("+4930")
    record = forget_call(node)
    assert node.answer(invite, 407, headers=challenge()) + node.advance(7.5) == []
    if has_failed:
        assert summary(node.answer(invite, 407, headers=challenge())) == ["407"]
    node.takeover.dialog_store.commit_record(node.key, 0, record)
    node.takeover.resume_orphaned_calls()
    assert bool(new_invites(node.advance(1))) == node.dialog.is_live != has_failed


@pytest.mark.parametrize(("state", "statuses"), [(PEERS_RESYNC_PENDING, [100]), (PEERS_IN_SYNC, [])])
def test_invite_that_the_peer_may_not_learn_of_gets_100_at_once(node: Node, state, statuses):
    node.world.worker.trying_delay_s = 0.2
    set_peer_state(node.cluster, state)
    sent = node.request("INVITE", "sip:bob@example.com")
    assert [datagram.message.status for datagram in sent if not datagram.message.is_request] == statuses


def test_route_gives_the_carriers_cseq_to_a_record_that_missed_the_answer(node: Node) -> None:
    (invite,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    (answer,) = responses(node.answer(invite, 200, headers={"Contact": f"<sip:{NORTH}>"}))
    node.follow_up(answer, "ACK")

    def forget_shift(record) -> bool:
        record.callees[0].own_cseq = 0
        return True

    assert node.dialog.update(forget_shift)
    (bye,) = requests(node.follow_up(answer, "BYE"), "BYE")
    callers_cseq = answer.message.cseq + node._request_serial
    assert bye.message.cseq == callers_cseq + 1


def ring_through_peer(node: Node, is_registered: bool = True) -> Sent:
    """Place a call that rings at an authenticating carrier, remove its record, and return its INVITE."""
    sent = node.request("INVITE", "sip:+4930@example.com")
    call = node._sent_invites[-1][0]
    node.key = dialog_key(call.call_id, call.from_tag)
    if is_registered:
        node.register(call.from_uri.decode(), f"sip:alice@{call.via.host.decode()}")
    (invite,) = requests(node.answer(requests(sent)[0], 407, headers=challenge()))
    node.answer(invite, 180)
    forget_call(node)
    return invite


def test_cancel_of_an_unknown_call_reaches_its_carrier(node: Node) -> None:
    invite = ring_through_peer(node)
    cancels = node.hang_up()
    assert summary(cancels) == [f"CANCEL {host}" for host in (NORTH, NORTH, SOUTH, VOICEMAIL)]
    right, sent = cancels.pop(1), invite.message
    assert (right.message.branch, right.message.cseq) == (sent.branch, sent.cseq)
    assert [node.answer(cancel, 481) for cancel in cancels] == [[], [], []]
    replies = node.answer(right, 200) + node.answer(invite, 487)
    assert [(x.message.status, x.message.cseq) for x in replies] == [(200, sent.cseq - 1), (487, sent.cseq - 1)]


def test_cancel_from_an_unknown_host_reaches_no_carrier(node: Node) -> None:
    ring_through_peer(node, is_registered=False)
    assert node.hang_up() == []


def test_unknown_cancel_gets_481_if_no_peer_is_missing(node: Node) -> None:
    ring_through_peer(node)
    set_peer_state(node.cluster, PEERS_IN_SYNC)
    assert summary(node.hang_up()) == ["481"]


@pytest.mark.parametrize(
    ("contact", "expected"), [(f"+4989@{NORTH}", [f"INVITE {NORTH}"]), (f"+4900@{NORTH}", []), (f"+4989@{SOUTH}", [])]
)
def test_route_admits_a_hold_only_to_the_contact_that_answered(node: Node, contact, expected):
    invite = node.dial("+4930")
    forget_call(node)
    (answer,) = responses(node.answer(invite, 200, headers={"Contact": f"<sip:+4989@{NORTH}>"}))
    changed = answer.data.replace(f"+4989@{NORTH}".encode(), contact.encode())
    assert summary(node.follow_up(Sent(0, changed, answer.to, answer.listener), "INVITE")) == expected


def test_bye_that_preceded_the_record_frees_the_channel_at_the_sync(node: Node) -> None:
    _, answer, record = answer_through_peer(node)
    node.tick()
    node.answer(requests(node.follow_up(answer, "BYE"), "BYE")[0], 200)
    node.takeover.dialog_store.commit_record(node.key, 0, record)
    set_peer_state(node.cluster, PEERS_IN_SYNC)
    node.tick()
    assert (node.dialog.is_live, calls_on(node, "north")) == (False, 0)


def test_callee_of_a_2xx_that_preceded_the_record_can_be_held_and_pinged(node: Node) -> None:
    (invite,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    record = forget_call(node)
    (answer,) = responses(node.answer(invite, 200, headers={"Contact": f"<sip:+4989@{NORTH}>"}))
    node.follow_up(answer, "ACK")
    node.takeover.dialog_store.commit_record(node.key, 0, record)
    set_peer_state(node.cluster, PEERS_IN_SYNC)
    DialogSweep(node.takeover.call_tracker.dialog_tracker).process_due_dialogs()
    InDialogSender(node.world.worker, node.takeover.call_tracker.dialog_tracker).probe_dialog(node.key)
    (ping,) = requests(node.advance(0), "OPTIONS")
    assert (ping.to, ping.message.cseq) == (invite.to, invite.message.cseq + 1)
    assert summary(node.follow_up(answer, "INVITE")) == [f"INVITE {NORTH}"]


@pytest.mark.parametrize(("state", "early"), [(PEERS_RESYNC_PENDING, []), (PEERS_IN_SYNC, ["404"])])
def test_bye_of_an_unknown_hidden_call_waits_for_the_record(node: Node, state, early) -> None:
    (answer,) = responses(node.answer(node.dial("bob", Hide="1"), 200))
    record = forget_call(node)
    set_peer_state(node.cluster, state)
    assert summary(node.follow_up(answer, "BYE")) == early
    node.takeover.dialog_store.commit_record(node.key, 0, record)
    assert summary(node.follow_up(answer, "BYE")) == [f"BYE {BOB}"]


# -- A call that has changed on the peer ----------------------------------------------------------


def test_reinvite_shows_that_a_ringing_call_was_answered(node: Node) -> None:
    (ringing,) = responses(node.answer(node.dial("bob"), 180))
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    (hold,) = requests(node.follow_up(ringing, "INVITE"))
    node.answer(hold, 200)
    assert node.record.flags & FLAG_ANSWER_INFERRED_FROM_BYE
    assert node.advance(30) == []


def test_answer_of_a_gateway_that_only_the_peer_has_called_is_billed_to_it(node: Node) -> None:
    north = node.dial("+4930")
    record = node.dialog.encoded_record
    (south,) = requests(node.answer(north, 503))
    forget_call(node)
    node.takeover.dialog_store.commit_record(node.key, 0, record)
    assert summary(node.answer(south, 200)) == ["200"]
    assert [node.dialog.get_optional_field(name) for name in (b"gateways", b"number")] == [
        b"north south",
        south.message.request_uri[4:].partition(b"@")[0],
    ]


@pytest.mark.parametrize(
    ("state", "delay_s", "is_inferred"),
    [(PEERS_RESYNC_PENDING, 4, True), (PEERS_RESYNC_PENDING, 0.5, False), (PEERS_IN_SYNC, 4, False)],
    ids=["the peer may have timed out", "too early for a timeout", "peer in sync"],
)
def test_487_on_a_branch_of_an_unreachable_peer_does_not_prove_a_cancel(node: Node, state, delay_s, is_inferred):
    north = node.dial("+4930")
    record = node.dialog.encoded_record
    (south,) = requests(node.answer(north, 503))
    forget_call(node)
    store = node.takeover.dialog_store
    store.commit_record(node.key, 0, record)
    store.rules = DialogTrackingSettings(replicated=True, is_anycast_cluster=True)
    set_peer_state(node.cluster, state)
    node.advance(delay_s)
    assert summary(node.answer(south, 487)) == ["487"]
    assert node.record.end_reason == (EndReason.FAILED if is_inferred else EndReason.CANCELLED)
    assert node.dialog.has_flag(FLAG_END_INFERRED_FROM_TIMEOUT) == is_inferred


@pytest.mark.parametrize(
    ("callers_status", "takeover_ms", "is_live"),
    [(200, 0, True), (481, 0, False), (200, 9_000, True), (200, 2_000, False)],
)
def test_call_that_the_peer_may_have_transferred_needs_two_481(node: Node, callers_status, takeover_ms, is_live):
    """It cannot have done so if this node took over right after the last synchronisation."""
    (answer,) = responses(node.answer(node.dial("bob"), 200))
    node.follow_up(answer, "ACK")
    calls = node.takeover.call_tracker
    calls.forks.stores_sdp = True
    node.dialog.update(ping_both_parties_now)
    store = calls.dialog_tracker.store
    synced_ms = store.wall_ms
    DialogReplicationTimestamps(store.table).on_dialogs_synced_with_peers(synced_ms, 0, 0)
    node.advance(30)
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    if takeover_ms:
        write_verdict(node.cluster, "vip", PublishedVerdict(Verdict.SOLE, synced_ms + takeover_ms))
    InDialogSender(node.world.worker, calls.dialog_tracker).send_due_requests_for_dialog(node.key)
    pings = node.advance(0)
    for ping in pings:  # an INFO confirms each 481
        pings += node.answer(ping, 481 if ping.to.host.decode() == BOB else callers_status)
    node.advance(1)
    assert node.dialog.is_live == is_live


def ping_both_parties_now(record: DialogRecord) -> bool:
    record.flags |= OPTIONS_PING_FLAGS
    record.next_check_at = 1
    return True


# -- Limits ---------------------------------------------------------------------------------------


def enter_split_brain(node: Node) -> None:
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    DialogReplicationTimestamps(node.takeover.dialog_store.table).record_split_brain_evidence(
        node.takeover.dialog_store.wall_ms
    )


def fill_limit(node: Node) -> None:
    for _ in range(2):
        (answer,) = responses(node.answer(node.dial("bob", Limit="1"), 200))
        node.follow_up(answer, "ACK")


def retransmit_invite(node: Node) -> list[Sent]:
    invite, source, listener = node._sent_invites[-1]
    return node._deliver(invite.data, source, listener)


@pytest.mark.parametrize(("status", "expected"), [(481, [f"INVITE {BOB}"]), (200, ["486"])])
def test_full_limit_is_checked_with_pings_in_a_split_brain(node: Node, status, expected) -> None:
    fill_limit(node)
    enter_split_brain(node)
    pings = node.request("INVITE", "sip:bob@example.com", headers={"X-Limit": "1"})
    assert summary(pings) == [f"OPTIONS {BOB}"] * 2
    for ping in pings:
        for ping_to_caller in node.answer(ping, status):
            node.answer(ping_to_caller, status)
    node.advance(1.5)
    assert summary(retransmit_invite(node)) == expected


def test_full_limit_rejects_at_once_if_the_peer_is_only_unreachable(node: Node) -> None:
    fill_limit(node)
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    assert summary(node.request("INVITE", "sip:bob@example.com", headers={"X-Limit": "1"})) == ["486"]


def test_call_that_has_ended_through_the_peer_stops_counting_after_a_ping(node: Node) -> None:
    (answer,) = responses(node.answer(node.dial("+4930"), 200, headers={"Contact": f"<sip:{NORTH}>"}))
    node.follow_up(answer, "ACK")
    enter_split_brain(node)
    InDialogSender(node.world.worker, node.takeover.call_tracker.dialog_tracker).probe_dialog(node.key)
    node.answer(node.answer(node.advance(0)[0], 481)[0], 481)
    assert (node.takeover.dialog_store.profiles.count_dialogs(b"gateway", b"north", 0), node.dialog.is_live) == (
        0,
        True,
    )


# -- Ended calls ----------------------------------------------------------------------------------


def test_outdated_fork_does_not_write_into_the_tombstone_of_its_call(node: Node) -> None:
    node.ring("bob")
    dialog = node.dialog
    dialog.on_failure(486)
    dialog.remove()
    tombstone = node.dialog.encoded_record
    node.hang_up()
    assert node.dialog.encoded_record == tombstone
