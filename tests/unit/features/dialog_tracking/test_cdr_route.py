"""A CDR has the gateway and the number of the branch that answered its own call."""

from __future__ import annotations

import json

import pytest

from proxy.dialog.billing.call_detail import format_cdr
from proxy.dialog.encoding.inactive_records import scan_inactive_records
from proxy.dialog.replication.deferred_messages import is_deferred_message_record
from proxy.dialog.states import DialogEvent, EndReason
from proxy.shm.shared_cluster_state import PEERS_RESYNC_PENDING
from tests.support.calls.bench import records
from tests.support.cluster.peer_states import set_peer_state
from tests.support.features.gateway_calls import callee_sends, requests, responses
from tests.support.features.takeover_node import Node


def read_route(node: Node) -> tuple[bytes, bytes]:
    return node.dialog.gateways_tried, node.dialog.outgoing_called_number


@pytest.mark.parametrize("proof", ["ACK", "BYE"])
@pytest.mark.parametrize(
    ("user", "status", "route"), [("bob", 486, (b"", b"")), ("+4930", 503, (b"box north", b"+4930"))]
)
def test_answer_that_only_the_peer_saw_has_the_route_of_its_own_branch(node: Node, user, status, route, proof) -> None:
    """This node has given the first callee up, and has called the next one."""
    invite = node.dial(user)
    (ringing,) = responses(node.answer(invite, 180))
    assert requests(node.answer(invite, status))
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    if proof == "ACK":
        node.follow_up(ringing, "ACK")
    else:
        node.answer(requests(callee_sends(node, invite, "BYE", 1), "BYE")[0], 200)
    assert (node.dialog.answered_ms > 0, read_route(node)) == (True, route)


@pytest.mark.parametrize("proof", ["resumed", "stateless", "ACK"])
@pytest.mark.parametrize("has_failed", [False, True])
def test_phone_that_answers_across_a_failover_has_the_numbers_of_its_own_attempt(node: Node, proof, has_failed) -> None:
    invite = node.dial("bob")
    (ringing,) = responses(node.answer(invite, 180))
    if has_failed:
        node.advance(20.5)  # the policy calls voicemail
    node.crash(resumes=False)
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    if proof == "stateless":
        node.takeover.call_tracker.failover.call_setup_takeover = None
    if proof != "ACK":
        (ringing,) = responses(node.answer(invite, 200) + node.advance(0.2))
    node.follow_up(ringing, "ACK")
    cdr = json.loads(format_cdr(node.dialog, ()))
    assert node.dialog.answered_ms
    assert (cdr.get("dialled"), cdr.get("caller_id")) == ((None, None) if has_failed else ("bob", "alice"))


def test_request_in_the_early_dialog_of_a_failed_branch_leaves_the_route(node: Node) -> None:
    invite = node.dial("bob")
    (ringing,) = responses(node.answer(invite, 180))
    node.answer(invite, 486)
    node.follow_up(ringing, "ACK")  # made up, because no peer can have seen a 2xx
    assert read_route(node) == (b"box", b"bob")


def build_invite(user: str, number: str, to: str, host: str) -> str:
    return (
        f"INVITE sip:{number}@example.com SIP/2.0\nVia: SIP/2.0/UDP {host};branch=z9hG4bK-same\nMax-Forwards: 70\n"
        f"From: <sip:{user}@example.com>;tag=same\nTo: <sip:{to}@example.com>\nCall-ID: same\nCSeq: 1 INVITE\n"
        f"Contact: <sip:{user}@{host}>\nContent-Length: 0\n"
    )


@pytest.mark.parametrize(("user", "to"), [("carol", "+4940"), ("alice", "+4940"), ("alice", "+4930")])
def test_two_calls_with_the_same_identifiers_have_a_record_each(node: Node, user: str, to: str) -> None:
    calls = ("alice", "+4930", "+4930", "192.0.2.1:5060"), (user, "+4940", to, "192.0.2.1:5062")
    invites = [requests(node.receive(build_invite(*call), source=call[-1]))[0] for call in calls]
    for invite in invites:
        assert [each.message.status for each in node.answer(invite, 200)] == [200]
    found = [
        (each.from_uri, each.outgoing_called_number) for each in records(node.world.dialog_table) if each.answered_ms
    ]
    assert sorted(found) == [(b"sip:alice@example.com", b"+4930"), (b"sip:%b@example.com" % user.encode(), b"+4940")]


def test_retransmission_after_a_crash_keeps_its_record(node: Node) -> None:
    invite = build_invite("alice", "+4930", "+4930", "192.0.2.1:5060")
    node.receive(invite, source="192.0.2.1:5060")
    node.crash(resumes=False)
    node.receive(invite, source="192.0.2.1:5060")
    assert len(records(node.world.dialog_table)) == 1


@pytest.mark.parametrize("is_other_call", [False, True])
def test_answer_of_an_unreplicated_call_is_stored_beside_a_tombstone_with_its_identifiers(node: Node, is_other_call):
    """The peer needs the gateway's address for its BYE."""
    invite = node.dial("+4930")
    node.answer(invite, 200)
    node.dialog.end(DialogEvent.LIFETIME_EXPIRED, EndReason.LIFETIME_TIMEOUT, 0)
    did = node.dialog.did
    node.dialog.remove()
    node.crash(resumes=False)
    set_peer_state(node.cluster, PEERS_RESYNC_PENDING)
    if is_other_call:
        invite.data = invite.data.replace(did, did[:-1] + (b"2" if did.endswith(b"1") else b"1"))
    node.answer(invite, 200)
    rows, _ = scan_inactive_records(node.world.dialog_table, 0, node.world.dialog_table.capacity)
    assert sum(is_deferred_message_record(record) for _, record in rows) == is_other_call
