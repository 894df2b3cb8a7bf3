"""A call that rings at a gateway over TCP survives the loss of that connection, or ends there with a CDR (rule R40)."""

from __future__ import annotations

import json

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.dialog.billing.call_detail import format_cdr
from proxy.dialog.encoding.layout import FLAG_CDR_WRITTEN
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.view import DialogView
from proxy.features.dialog_tracking.failover.lost_connection import poll_lost_branches
from proxy.features.dialog_tracking.failover.replay import InviteRecoveryAfterTakeover
from proxy.features.gateways.gateway_sets import Gateways
from proxy.gateways.gateway import Gateway
from proxy.shm.flows import FlowTable, FlowTables
from proxy.sip.address import parse_address
from sipherd.testing.tables import without_descriptor
from tests.support.features.gateway_calls import challenge, requests, responses
from tests.support.features.takeover_node import NORTH, Node, summary

each_hiding = pytest.mark.parametrize("headers", [{}, {"Hide": "1"}], ids=["plain", "hidden"])
each_loss = pytest.mark.parametrize("loss", ["failover", "restart"])
INVITE, CANCEL, BYE, ACK = (f"{method} {NORTH}" for method in ("INVITE", "CANCEL", "BYE", "ACK"))


def ring_over_tcp(node: Node, headers: dict, status: int = 180):
    """Return the INVITE with credentials that the gateway has responded to."""
    members = node.world.worker.features[Gateways].sets["trunk"].members
    north = members[0].definition
    members[0] = Gateway(north._replace(uri=f"{north.uri};transport=tcp"), members[0].state_table_row)
    node.world.worker.features[Gateways].sets["trunk"].top_priority_gateways = []
    (invite,) = requests(node.answer(node.dial("+4930", **headers), 407, headers=challenge()))
    assert invite.to.transport == TCP
    node.answer(invite, status)
    return invite


def replace_worker(node: Node, loss: str):
    """Start a worker after a "failover", a "restart", or a "crash" that the connection survives."""
    node.crash(resumes=False)
    table = without_descriptor(FlowTable.create(0, 7))
    table.reset()
    node.world.worker.open_connection_tables = FlowTables([table])
    gateway = parse_address(NORTH.encode(), 5060).sockaddr
    opened_at = node.world.worker.wall + (3 if loss == "restart" else 0)  # a health check has reconnected
    table.add_connection(0, FIRST_STREAM_LISTENER_ID, TCP, True, opened_at, gateway)
    if loss == "failover":
        node.takeover.dialog_store.rules = DialogTrackingSettings(
            node_id=2, default_sharing_tag=b"vip", replicated=True
        )
        node.takeover.own_node_and_pid = 2, node.takeover.own_node_and_pid[1]
    node.takeover.resume_orphaned_calls()
    return node.advance(0)


def list_outcomes(node: Node):
    calls = [DialogView(*row) for row in node.takeover.dialog_store.table.scan(0, 100_000)[0]]
    cdrs = [json.loads(format_cdr(call, ())) for call in calls if not call.has_flag(FLAG_CDR_WRITTEN)]
    return sorted((cdr["code"], cdr.get("inferred", []), cdr["gateways"]) for cdr in cdrs)


@each_hiding
@each_loss
@pytest.mark.parametrize("status", [200, 486])
@pytest.mark.parametrize("age_s", [0, 40])
def test_invite_is_retransmitted_until_its_final_response(node, headers, loss, status, age_s):
    invite = ring_over_tcp(node, headers)
    node.advance(age_s)
    replace_worker(node, loss)
    to_caller = []
    for _ in range(20):
        (poll,) = node.advance(1.001)
        assert (poll.message.branch, poll.header("CSeq"), poll.to) == (
            invite.message.branch,
            invite.header("CSeq"),
            invite.to,
        )
        to_caller += node.answer(poll, 180)
    assert summary(to_caller) == ["180"]
    sent = node.answer(invite, status)
    if status == 200:
        node.follow_up(*responses(sent), "ACK")
        assert node.dialog.answered_ms
    assert (ACK in summary(sent), INVITE in summary(node.advance(10))) == (status == 486, False)


@each_hiding
@each_loss
@pytest.mark.parametrize("bye_status", [200, 481])
def test_silent_gateway_is_hung_up_and_gets_a_cdr_if_it_had_the_call(node, headers, loss, bye_status):
    invite = ring_over_tcp(node, headers)
    assert summary(replace_worker(node, loss) + node.advance(5.1)) == [*[INVITE] * 5, CANCEL]
    sent = node.advance(1)
    (bye,) = requests(sent, "BYE")
    assert (bye.to, bye.message.call_id, bye.message.to_tag) == (invite.to, invite.message.call_id, b"callee-5060")
    assert bye.message.cseq > invite.message.cseq
    node.answer(bye, bye_status)
    node.answer(*requests(sent), 486)  # the policy has gone on to voicemail
    assert list_outcomes(node)[:-1] == ([(408, ["end"], "north")] if bye_status == 200 else [])
    assert not requests(node.advance(40), "BYE")
    assert node.dial("+4930").to.host == NORTH.encode()


@pytest.mark.parametrize("status", [100, 180])
def test_cancelled_call_that_may_have_been_answered_has_an_inferred_cdr(node, status):
    ring_over_tcp(node, {}, status)
    node.hang_up()
    sent = replace_worker(node, "failover") + node.advance(6.1)
    assert not requests(sent)  # the gateway could take it for a new call
    assert [node.answer(bye, 200) for bye in requests(sent, "BYE")] == [[]] * (status == 180)
    assert [outcome[:2] for outcome in list_outcomes(node)] == [(408, ["end"]), (487, [])]


def test_gateway_that_has_responded_is_asked_for_its_487_and_may_pause(node):
    invite = ring_over_tcp(node, {})
    replace_worker(node, "failover")
    node.answer(invite, 180)
    assert set(summary(node.advance(20))) == {INVITE}
    assert summary(node.hang_up() + node.advance(1)) == ["200", CANCEL, INVITE]
    assert sorted(summary(node.answer(invite, 487) + node.advance(40))) == ["487", ACK]
    assert list_outcomes(node) == [(487, [], "north")]


def test_repeated_responses_do_not_restart_timer_c(node):
    invite = ring_over_tcp(node, {})
    replace_worker(node, "failover")
    sent = [each for _ in range(185) for each in node.answer(invite, 180) + node.advance(1.001)]
    assert CANCEL in summary(sent)


def test_restarted_node_waits_for_its_peers_records_before_it_retransmits(node, monkeypatch):
    invite = ring_over_tcp(node, {})
    unsynchronised_peers = {1}
    monkeypatch.setattr(InviteRecoveryAfterTakeover, "_may_have_stopped_ringing", lambda *_: bool(unsynchronised_peers))
    assert not requests(replace_worker(node, "restart") + node.advance(10))
    unsynchronised_peers.clear()
    sent = node.advance(1)
    assert (summary(sent), summary(node.answer(invite, 200))) == ([INVITE], ["200"])


def test_call_that_the_peer_has_seen_answered_is_left_alone(node):
    invite = ring_over_tcp(node, {})
    replace_worker(node, "failover")
    node.dialog.on_answer(node.answer(invite, 183)[0].message, b"", b"")  # as if replicated
    assert not node.advance(40)


@pytest.mark.parametrize(("transport", "loss"), [("tcp", "crash"), ("udp", "failover")])
def test_silent_gateway_keeps_ringing_if_its_responses_can_arrive(node, transport, loss):
    invite = ring_over_tcp(node, {}) if transport == "tcp" else node.ring("+4930")
    assert summary(replace_worker(node, loss) + node.advance(20)) == [INVITE]
    assert summary(node.answer(invite, 200)) == ["200"]


@pytest.mark.parametrize("has_connection", [False, True])
def test_crash_of_a_streams_process_starts_polling_only_on_its_own_connections(node, has_connection):
    invite, worker = ring_over_tcp(node, {}), node.world.worker
    node.ring("bob")
    table = without_descriptor(FlowTable.create(0, 7))
    table.reset()
    worker.open_connection_tables = FlowTables([table])
    if has_connection:
        gateway = parse_address(NORTH.encode(), 5060).sockaddr
        table.add_connection(0, FIRST_STREAM_LISTENER_ID, TCP, True, worker.wall, gateway)
    for _ in range(2):  # a second check adds no poller
        poll_lost_branches(worker, worker.wall)
    assert summary(node.advance(2.1)) == ([] if has_connection else [INVITE] * 2)
    assert summary(node.answer(invite, 200)) == ["200"]
