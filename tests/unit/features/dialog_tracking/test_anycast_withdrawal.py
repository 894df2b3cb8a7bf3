"""Tests for two anycast nodes that forwarded the same INVITE.

The node that receives the responses keeps the call, and the other one withdraws.
"""

from __future__ import annotations

from pathlib import Path

import pytest

import sipherd
from proxy.dialog.rules import DialogTrackingSettings
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.sip.message import parse
from tests.support.calls.flow import Flow
from tests.support.calls.world import use_policy

BOTH_RING = ["reply bob 180", "reply desk 180"]
COMPLETED_ELSEWHERE = 'Reason: SIP;cause=200;text="Call completed elsewhere"'


def start_call(directory: Path, *more: str, **options: float) -> Flow:
    """Start a call that forks to bob's two phones, with a mailbox as fallback."""

    async def policy(request: sipherd.Request) -> None:
        request.record_route()
        try:
            await request.relay(request.lookup(), **options)  # type: ignore[arg-type]
            await request.relay("sip:mailbox@192.0.2.9")
        finally:
            request.log("over")

    flow = Flow(directory)
    flow.run(["world dialogs=100", "phone alice 192.0.2.1:5060", "phone mailbox 192.0.2.9:5060"])
    flow.run(["registered bob 192.0.2.2:5060", "registered desk 192.0.2.3:5060 user=bob", *more])
    use_policy(flow.world, policy)
    flow.world.worker.dialog_tracker.store.rules = DialogTrackingSettings(node_id=1, is_anycast_cluster=True)
    flow.run(["invite alice bob call_id=x", "show Reason"])
    return flow


def replicate_remote_response(flow: Flow, status: int, at: bytes = b"192.0.2.2:5060") -> None:
    """Simulate a replicated record in which another node has received `status` from bob."""
    tracker = flow.world.worker.dialog_tracker
    own_rules, tracker.store.rules = (tracker.store.rules, DialogTrackingSettings(node_id=3, is_anycast_cluster=True))
    call, response = (tracker.get_dialog(b"x\0alice1"), parse(flow.phones["bob"].reply(status, "INVITE")))
    record_response = call.on_provisional if status < 200 else call.on_answer
    call.on_failure(status) if status >= 300 else record_response(response, b"192.0.2.100:5060", at)
    tracker.store.rules = own_rules


@pytest.mark.parametrize(
    ("options", "before", "status", "seconds", "cancelled"),
    [
        ({}, [], 180, 0.6, ""),
        ({"response_timeout": 1}, ["wait 0.7"], 180, 0.4, ""),
        ({}, ["reply desk 180", "reply desk 486"], 180, 0.6, ""),
        ({"continue_on_6xx": True}, ["reply desk 603"], 180, 0.6, ""),
        ({}, ["reply desk 180"], 200, 0.6, "desk"),
        ({}, ["reply desk 180", "wait 31.7"], 200, 0.4, "desk"),  # after the last retransmission
        ({"response_timeout": 1}, ["reply desk 180", "wait 0.7"], 200, 0.4, "desk"),
        ({"timeout": 4}, BOTH_RING, 200, 4.1, "bob desk"),
        ({}, BOTH_RING, 200, 181.1, "bob desk"),
    ],
)
def test_node_that_missed_the_response_withdraws_silently(tmp_path, options, before, status, seconds, cancelled):
    flow = start_call(tmp_path, **options)
    flow.run(before)
    replicate_remote_response(flow, status)
    record = flow.run(["records"])
    sent = flow.wait(str(seconds))
    assert [line.split()[1] for line in sent] == cancelled.split()
    assert all("CANCEL" in line and line.endswith(COMPLETED_ELSEWHERE) for line in sent)
    flow.run([f"reply {name} 487" for name in cancelled.split()])
    assert all("CANCEL" in line for line in flow.wait("200"))
    assert (flow.run(["records"]), flow.world.transaction_and_timer_counts()) == (record, (0, 0, 0))
    assert [event for _, event, _ in flow.world.log.events] == ["over"], "the waiting policy is resumed"


def test_node_with_only_failures_withdraws_while_phone_rings_elsewhere(tmp_path):
    flow = start_call(tmp_path, response_timeout=1)
    flow.run(["reply desk 100", "wait 1.1"])
    replicate_remote_response(flow, 180)
    assert [line.split()[:3] for line in flow.reply("desk", "486")] == [["desk", "<-", "ACK"]]
    assert (flow.wait("200"), "desk EARLY" in flow.run(["calls"])[0]) == ([], False)


def test_node_that_got_all_failures_continues_despite_remote_ringing(tmp_path):
    flow = start_call(tmp_path)
    replicate_remote_response(flow, 180)
    assert flow.run(["reply bob 486", "reply desk 486"])[-1].startswith("mailbox <- INVITE")


@pytest.mark.parametrize(
    ("case", "leaves"),
    [
        ("bob rings", True),
        ("another phone rings", True),
        ("the branch has failed", True),
        ("no address is shared", False),
        ("nobody has responded", False),
        ("bob rings, then the desk responds here", True),
        ("another phone rings, then the desk responds here", False),
        ("bob rings for a dead node, then the desk responds here", False),
    ],
)
def test_which_node_keeps_the_call(tmp_path, case, leaves):
    """The node with the latest update keeps the call, or the one for which a phone rings."""
    flow = start_call(tmp_path)
    worker = flow.world.worker
    if "nobody" not in case:
        at = b"192.0.2.7:5060" if "another" in case else b"192.0.2.2:5060"
        replicate_remote_response(flow, 486 if "failed" in case else 180, at)
    if "dead" in case:
        worker.features[CallTracker].failover.take_over_orphaned_invite(flow.phones["alice"].invite)
    flow.run(["reply desk 180", "reply desk 486"] if "desk" in case else [])
    # the node with the latest update
    node = 2 if "nobody" in case else 3 if "failed" in case else 1
    worker.dialog_tracker.store.rules = DialogTrackingSettings(node_id=node, is_anycast_cluster="shared" not in case)
    assert any("bob <- INVITE" in line for line in flow.wait("0.6")) != leaves


@pytest.mark.parametrize("is_dead", [False, True])
@pytest.mark.parametrize("phone", ["bob", "desk"])
def test_call_is_left_to_live_node_for_which_any_phone_rings(tmp_path, phone, is_dead):
    """The latest response came from a third phone, to this node."""
    flow = start_call(tmp_path, "registered third 192.0.2.4:5060 user=bob")
    flow.run(["reply third 180"])
    worker, rings = flow.world.worker, flow.phones[phone]
    call = worker.dialog_tracker.get_dialog(b"x\0alice1")
    call.on_provisional(parse(rings.reply(180, "INVITE")), b"192.0.2.100:5060", rings.at.hostport_with_uri_params)
    if is_dead:
        worker.features[CallTracker].failover.take_over_orphaned_invite(flow.phones["alice"].invite)
    flow.run(["reply third 486"])
    assert any("<- INVITE" in line for line in flow.wait("0.6")) == is_dead


@pytest.mark.parametrize("final_step", ["cancel alice", "reply desk 603"])
def test_node_that_got_cancel_or_6xx_keeps_the_call(tmp_path, final_step):
    flow = start_call(tmp_path)
    flow.run([final_step])
    replicate_remote_response(flow, 180)
    assert flow.wait("0.6")[0].split()[1:4] == ["bob", "<-", "INVITE"]


@pytest.mark.parametrize("ringing", [["bob"], ["desk"], ["bob", "desk"]])
def test_peers_get_cancel_reason_if_a_branch_has_not_responded(tmp_path, ringing):
    flow, notices = start_call(tmp_path), []
    flow.world.worker.send_to_anycast_peers = notices.append
    flow.run([f"reply {name} 180" for name in ringing])
    alice = flow.phones["alice"]
    flow.deliver(alice, alice.cancel().replace(b"CSeq", COMPLETED_ELSEWHERE.encode() + b"\r\nCSeq"))
    assert [COMPLETED_ELSEWHERE.encode() in notice for notice in notices] == [True] * (len(ringing) == 1)
