"""Tests for continuing a call in setup on another worker, and for dropping it on the former one."""

from __future__ import annotations

import pytest

from proxy.dialog.encoding.inactive_records import scan_inactive_records
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import EndReason
from proxy.features.auth.authentication import Authentication, AuthenticationRules
from proxy.features.dialog_tracking.failover.setup_state import (
    CallSetupState,
    load_pending_invite_state,
    take_call_setup_ownership,
)
from proxy.features.dialog_tracking.failover.takeover import MAX_TAKEOVERS_PER_CALL
from proxy.sip.digest_algorithms import SHA_512_256_SESS
from tests.support.features.gateway_calls import calls_on, challenge, requests, responses
from tests.support.features.takeover_node import BOB, NORTH, POLICY, SOUTH, VOICEMAIL, Node, summary

# -- Store before sending -------------------------------------------------------------------------


def test_branch_is_stored_until_the_final_response(node: Node) -> None:
    invite = node.dial("+4930")
    (branch,) = load_pending_invite_state(node.dialog).branches
    assert (branch.via_branch, branch.gateway) == (invite.message.branch, b"north")
    assert (branch.destination, branch.target.uri) == (invite.to, invite.message.request_uri)
    node.answer(invite, 200)
    assert not node.dialog.get_optional_field(b"branches")


def test_ack_alone_gives_the_cdr_its_gateway_and_the_carrier_its_cseq(node: Node) -> None:
    """The 200 has passed another node, whose record is not here yet."""
    (invite,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    unanswered = node.dialog.encoded_record
    (answer,) = responses(node.answer(invite, 200))
    node.takeover.dialog_store.commit_record(node.key, node.dialog.cas_token, unanswered)
    (ack,) = node.follow_up(answer, "ACK")
    assert ack.message.cseq == invite.message.cseq
    assert [node.dialog.get_optional_field(name) for name in (b"gateways", b"number")] == [b"north", b"+4930"]


def test_failure_that_a_crashed_worker_did_not_send_is_forwarded(node: Node) -> None:
    first = node.dial("+4930")
    (invite,) = requests(node.answer(first, 407, headers=challenge()))
    node.hang_up()
    node.answer(invite, 487)
    node.crash()
    failure = responses(node.answer(invite, 487))[0].message
    assert (failure.status, failure.cseq) == (487, first.message.cseq)


def test_truncated_state_is_rejected(node: Node) -> None:
    node.dial("+4930")
    encoded = node.dialog.get_optional_field(b"branches")
    first_block = int.from_bytes(encoded[:2], "little")
    for size in set(range(1, len(encoded))) - {first_block}:
        with pytest.raises(ValueError, match="cut off"):
            CallSetupState(encoded[:size])


@pytest.mark.parametrize("headers", [{}, {"Auth": "1"}, {"Hide": "1"}])
@pytest.mark.parametrize("resumes", [True, False])
def test_cancel_reaches_authenticating_carrier(node: Node, headers: dict, resumes: bool) -> None:
    (invite,) = requests(node.answer(node.dial("+4930", **headers), 407, headers=challenge()))
    node.answer(invite, 180)
    node.crash(resumes)
    sent = node.hang_up() + node.advance(0)
    (cancel,) = requests(sent, "CANCEL")
    for field in ("request_uri", "branch", "cseq", "call_id", "from_tag"):
        assert getattr(cancel.message, field) == getattr(invite.message, field)
    assert (cancel.to, summary(responses(sent))) == (invite.to, ["200"])
    assert summary(node.answer(invite, 487)) == [f"ACK {NORTH}", "487"]
    assert (node.record.end_code, calls_on(node, "north")) == (487, 0)


@pytest.mark.parametrize("mode", ["at start", "on response", "stateless"])
def test_answer_of_authenticating_carrier_reaches_caller_and_cdr(node: Node, mode: str) -> None:
    first = node.dial("+4930")
    (invite,) = requests(node.answer(first, 407, headers=challenge()))
    node.crash(mode == "at start")
    if mode == "stateless":  # an anycast peer has the fork
        take_call_setup_ownership(node.dialog, 2, 999)
    node.takeover.dialog_store.rules = DialogTrackingSettings(replicated=True, is_anycast_cluster=mode == "stateless")
    answer = responses(node.answer(invite, 200) + node.advance(0))[-1]
    assert (answer.message.status, answer.message.cseq) == (200, first.message.cseq)
    assert [node.dialog.get_optional_field(name) for name in (b"gateways", b"number")] == [b"north", b"+4930"]
    (ack,) = node.follow_up(answer, "ACK")
    assert ack.message.cseq == invite.message.cseq


@pytest.mark.parametrize("resumes", [True, False])
def test_failover_to_next_gateway_and_voicemail_continues(node: Node, resumes: bool) -> None:
    north = node.dial("+4930", Auth="1")
    node.crash(resumes)
    south = requests(node.answer(north, 503) + node.advance(0))[-1]
    assert summary(node.crash()) == [f"INVITE {SOUTH}"]
    (voicemail,) = requests(node.answer(south, 486))
    assert summary(node.crash()) == [f"INVITE {VOICEMAIL}"]
    assert summary(node.answer(voicemail, 200)) == ["200"]
    assert node.dialog.get_optional_field(b"gateways") == b"north south box"
    assert [calls_on(node, name) for name in ("north", "south", "box")] == [0, 0, 1]


def test_gateway_that_has_rung_does_not_fail_over_in_the_replay(node: Node) -> None:
    node.answer(node.ring("+4930"), 503)
    assert summary(node.crash()) == [f"INVITE {VOICEMAIL}"]


def test_stored_gateway_is_kept_although_it_is_now_disabled(node: Node) -> None:
    invite = node.ring("+4930")
    node.gateway("north", enabled=False)
    assert [request.data for request in requests(node.crash())] == [invite.data]


def test_ring_timeout_keeps_its_deadline(node: Node) -> None:
    node.ring("bob", Auth="1")
    for _ in range(2):
        node.advance(7)
        assert summary(node.crash()) == [f"INVITE {BOB}"]
    assert not node.advance(5.9)
    assert summary(node.advance(0.2)) == [f"CANCEL {BOB}", f"INVITE {VOICEMAIL}"]


@pytest.mark.parametrize("headers", [{}, {"Auth": "1"}, {"Hide": "1"}])
@pytest.mark.parametrize("crashes", [1, 2])
def test_cancel_of_a_ring_timeout_is_repeated_until_its_487(node: Node, headers: dict, crashes: int) -> None:
    invite = node.ring("bob", **headers)
    cancel, voicemail = node.advance(20.1)
    for _ in range(crashes):
        assert [each.data for each in requests(node.crash(), "CANCEL")] == [cancel.data]
    assert summary(node.answer(invite, 487)) == [f"ACK {BOB}"]
    assert summary(node.crash()) == [f"INVITE {VOICEMAIL}"]
    assert summary(node.answer(voicemail, 200)) == ["200"]


def test_gateway_that_has_timed_out_gets_cancel_and_ack_after_a_takeover(node: Node) -> None:
    north = south = node.dial("+4930")
    while south.to == north.to:
        south = [north, *requests(node.advance(0.5))][-1]
    assert summary(node.crash()) == [f"CANCEL {NORTH}", f"INVITE {SOUTH}"]
    assert summary(node.answer(north, 503) + node.advance(0)) == [f"ACK {NORTH}"]
    assert summary(node.answer(south, 200)) == ["200"]
    assert [calls_on(node, name) for name in ("north", "south")] == [0, 1]


@pytest.mark.parametrize("headers", [{}, {"Hide": "1"}])
@pytest.mark.parametrize("successor", ["worker", "node", "standby"])
def test_ring_timeout_that_ended_the_call_is_repeated(node: Node, headers: dict, successor: str) -> None:
    node.ring("bob", Direct="1", **headers)
    sent = node.advance(20.1)
    assert summary(sent) == [f"CANCEL {BOB}", "408"]
    node.crash(resumes=False)
    if successor != "worker":
        node.takeover.own_node_and_pid = (2, 999)
    node.takeover.resend_final_responses(scan_inactive_records(node.takeover.dialog_store.table, 0, 100_000)[0])
    resent = node.set_active(successor != "standby") + node.advance(1.4) + node.tick()
    expected = [] if successor == "standby" else sent
    assert {(each.data, each.to) for each in resent} == {(each.data, each.to) for each in expected}


def test_phone_that_has_declined_does_not_ring_again(node: Node) -> None:
    node.register("sip:bob@example.com", "sip:bob@192.0.2.3")
    node.register("sip:bob@example.com", "sip:bob@192.0.2.4", q="0.1")
    busy, ringing = requests(node.request("INVITE", "sip:bob@example.com"))
    node.answer(busy, 486)
    assert [request.to for request in requests(node.crash())] == [ringing.to]
    assert summary(requests(node.answer(ringing, 480))) == ["INVITE 192.0.2.4"]


def test_forwarded_call_continues_at_its_new_destination(node: Node) -> None:
    contact = {"Contact": "<sip:+4940@example.com>"}
    (invite,) = requests(node.answer(node.dial("bob"), 302, headers=contact))
    assert [request.data for request in requests(node.crash())] == [invite.data]
    assert summary(requests(node.answer(invite, 503))) == [f"INVITE {SOUTH}"]


@pytest.mark.parametrize("wait", ["await ", ""])
def test_redirect_that_the_server_has_followed_continues_at_its_new_destination(tmp_path, wait) -> None:
    node = Node(
        tmp_path,
        POLICY.replace(
            "await request.relay(request.lookup(), timeout=20)\n", f"{wait}request.relay(request.lookup())\n"
        ),
        has_default_checks=True,
    )
    contact = {"Contact": "<sip:+4940@example.com>"}
    (invite,) = requests(node.answer(node.dial("bob", Direct="yes", Auth="yes"), 302, headers=contact))
    assert [request.data for request in requests(node.crash())] == [invite.data]
    assert summary(requests(node.answer(invite, 503))) == [f"INVITE {SOUTH}"]


def test_cancelled_call_does_not_go_to_voicemail(node: Node) -> None:
    invite = node.ring("bob")
    node.hang_up()
    assert summary(node.crash()) == [f"CANCEL {BOB}"]
    assert summary(node.answer(invite, 487)) == [f"ACK {BOB}", "487"]


def test_call_cancelled_through_the_peer_does_not_go_to_voicemail(node: Node) -> None:
    invite = node.ring("bob")
    node.crash()
    assert summary(node.answer(invite, 487)) == [f"ACK {BOB}", "487"]
    assert node.record.end_reason == EndReason.CANCELLED


@pytest.mark.parametrize(("user", "after_busy"), [("strict", "486"), ("lenient", f"INVITE {VOICEMAIL}")])
def test_call_survives_a_different_decision_of_the_policy(node: Node, user, after_busy) -> None:
    """The phone's registration expires while it rings."""
    node.register(f"sip:{user}@example.com", f"sip:phone@{BOB}")
    node.advance(3_595)
    invite = node.ring(user)
    node.advance(10)
    assert set(summary(node.crash())) <= {f"INVITE {BOB}"}
    assert summary(node.answer(invite, 486)) == [f"ACK {BOB}", after_busy]


def test_retransmitted_invite_is_replayed_without_a_challenge(node: Node) -> None:
    invite = node.dial("+4930", Auth="1")
    received = node._sent_invites[-1][0].data
    node.crash(resumes=False)
    assert [request.data for request in requests(node.receive(received))] == [invite.data]


def test_call_is_resumed_by_a_node_that_offers_other_digest_algorithms(node: Node) -> None:
    node.ring("bob", Auth="1")
    auth = node.world.worker.features[Authentication]
    rules = AuthenticationRules(
        algorithms=(SHA_512_256_SESS,), default_realm=auth.rules.default_realm, calculate_ha1=auth.rules.calculate_ha1
    )
    node.world.worker.features[Authentication] = Authentication(
        rules, auth.nonce_issuer, auth.used_nonces, auth.user_lookup
    )
    assert summary(node.crash()) == [f"INVITE {BOB}"]
    assert summary(node.advance(20.1)) == [f"CANCEL {BOB}", f"INVITE {VOICEMAIL}"]


def test_changed_invite_cannot_reuse_the_credentials_of_a_stored_one(node: Node) -> None:
    node.dial("+4930", Auth="1")
    received = node._sent_invites[-1][0].data
    node.crash(resumes=False)
    assert summary(node.receive(received.replace(b"X-Auth: 1", b"X-Auth: 2"))) == ["407"]
    assert summary(node.receive(received, source="192.0.2.77:5060")) == ["407"]


def test_old_branch_is_not_sent_again(node: Node) -> None:
    invite = node.ring("+4930")
    node.advance(40)
    assert not node.crash()
    assert summary(node.answer(invite, 200)) == ["200"]


def test_call_whose_replay_keeps_crashing_is_given_up(node: Node) -> None:
    node.ring("bob")
    resent = [len(node.crash()) for _ in range(MAX_TAKEOVERS_PER_CALL + 1)]
    assert resent == [1] * MAX_TAKEOVERS_PER_CALL + [0]


# -- One owner ------------------------------------------------------------------------------------


@pytest.mark.parametrize("user", ["bob", "+4930"])
def test_node_that_loses_the_address_has_no_further_effect(node: Node, user: str) -> None:
    node.dial(user)
    before = node.dialog.encoded_record, calls_on(node, "north")
    assert node.set_active(False) + node.advance(250) == []
    assert (node.dialog.encoded_record, calls_on(node, "north")) == before
    assert len(node.world.layer.server_transactions) == len(node.world.layer.client_transactions) == 0


def test_timer_that_fires_before_the_next_poll_has_no_effect(node: Node) -> None:
    node.ring("bob")
    node.cluster.set_sharing_tag_state(b"vip", 2, False)
    assert not node.advance(25)


def test_call_is_resumed_when_the_address_returns(node: Node) -> None:
    node.ring("bob")
    node.advance(10)
    assert summary(node.set_active(False, True)) == [f"INVITE {BOB}"]
    assert summary(node.advance(10.1)) == [f"CANCEL {BOB}", f"INVITE {VOICEMAIL}"]


def test_restarted_standby_leaves_the_call_alone(node: Node) -> None:
    node.ring("bob")
    node.set_active(False)
    assert node.crash() + node.advance(25) == []


def test_fork_yields_to_the_worker_that_claimed_the_call(node: Node) -> None:
    node.ring("bob")
    take_call_setup_ownership(node.dialog, node.takeover.own_node_and_pid[0], 999)
    assert node.advance(25) + node.tick() == []


def test_active_node_takes_back_a_call_that_the_standby_claimed(node: Node) -> None:
    node.ring("bob")
    take_call_setup_ownership(node.dialog, 2, 999)
    assert summary(node.advance(21) + node.tick()) == [f"INVITE {BOB}"]
    assert summary(node.advance(1.6)) == [f"CANCEL {BOB}", f"INVITE {VOICEMAIL}"]


@pytest.mark.parametrize("status", [0, 486])
def test_call_answered_through_the_peer_does_not_go_to_voicemail(node: Node, status: int) -> None:
    invite = node.ring("bob")
    dialog = node.dialog
    dialog.callee_leg_offset = node.takeover.call_tracker.dialog_tracker.match_dialog(
        responses(node.answer(invite, 183))[0].message
    ).callee_leg_offset
    dialog.on_ack(True)
    sent = node.answer(invite, status) if status else node.advance(25)
    assert (requests(sent), requests(sent, "CANCEL"), responses(sent)) == ([], [], [])
    assert node.dialog.is_live


# -- Failure responses ----------------------------------------------------------------------------


@pytest.mark.parametrize(("status", "remaining"), [(503, [b"INVITE"]), (407, [b"ACK", b"INVITE"])])
def test_ack_is_not_postponed_past_an_invite_to_its_host(node: Node, status, remaining) -> None:
    invite, layer = node.dial("+4930"), node.world.layer
    node.world.collect_sent_messages = list  # leave the messages in the outbox
    node.answer(invite, status, headers=challenge())
    assert len(layer.pop_deferrable_non_2xx_acks()) == 2 - len(remaining)
    assert [entry[0].split()[0] for entry in layer.outbox] == remaining


@pytest.mark.parametrize("obstacle", ["", "too old", "standby", "other worker", "other node"])
def test_only_the_responsible_worker_resends_a_final_response(node: Node, obstacle: str) -> None:
    invite = node.ring("bob")
    node.hang_up()
    (failure,) = responses(node.answer(invite, 487))
    node.crash()
    if obstacle == "too old":
        node.advance(33)
    elif obstacle == "standby":
        node.set_active(False)
    elif obstacle == "other worker":
        node.takeover.is_call_id_hash_of_this_worker = lambda _: False
    elif obstacle == "other node":
        node.takeover.own_node_and_pid = (2, 999)
    node.takeover.resend_final_responses(scan_inactive_records(node.takeover.dialog_store.table, 0, 100_000)[0])
    resent = [(each.data, each.to) for each in node.advance(0)]
    assert resent == ([] if obstacle else [(failure.data, failure.to)])


@pytest.mark.parametrize(("outage_s", "is_expired"), [(20, False), (120, True)])
@pytest.mark.parametrize("is_active", [True, False])
def test_call_that_rang_out_during_an_outage_is_left_to_the_next_sweep(node: Node, outage_s, is_expired, is_active):
    node.ring("bob")
    node.crash(False)
    node.advance(outage_s)
    node.set_active(is_active)
    node.takeover.resume_orphaned_calls()
    assert (node.dialog.next_check_at <= node.dialog.store.wall) == (is_expired and is_active)
