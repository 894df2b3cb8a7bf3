"""Tests for a BYE or ACK that reaches a node before the call or its 2xx is replicated there."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record
from proxy.dialog.encoding.layout import NEXT_TIMER_CHECK_AT_S_OFFSET, STATE_OFFSET
from proxy.dialog.encoding.record import packed_early_and_active_count
from proxy.dialog.replication.replica_merge import DialogCodec
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogState
from proxy.limits.bounds import MAX_DIALOG_LEGS
from proxy.shm.little_endian import get_u32
from proxy.sip.headers import split_commas
from tests.support.calls.flow import Flow

RINGING = [
    "world dialogs=100",
    "registered alice 192.0.2.1:5060",
    "registered bob 192.0.2.2:5060",
    "invite alice bob",
    "reply bob 180",
]


class Nodes:
    """A call that is set up through one node, after which its messages go to the other node."""

    def __init__(self, flow: Flow) -> None:
        self.flow = flow
        flow.run(RINGING)
        self.ringing = self.rows()
        flow.run(["reply bob 200", "ack alice"])
        self.answer = flow.phones["bob"].last_sent("200")
        self.up = self.rows()

    def rows(self) -> list[tuple[bytes, bytes]]:
        return self.flow.world.dialog_table.scan(0, 100)[0]

    def switch_to(self, records: list[tuple[bytes, bytes]], node: int = 2) -> None:
        """Switch to `node`, whose dialog table then contains `records`."""
        self.flow.replicated_dialogs = records
        self.flow.run(["failover"])
        tracker = self.flow.world.worker.dialog_tracker
        assert tracker is not None
        tracker.store.rules = DialogTrackingSettings(node_id=node, replicated=True)

    def replicate_call(self) -> None:
        """Replicate the first node's record of the call to the current node."""
        table = self.flow.world.dialog_table
        for key, remote in self.up:
            local, cas_token = table.read_with_cas_token(key)
            body = remote if local is None else DialogCodec().merge(local, remote)
            assert table.commit(
                key,
                cas_token,
                body,
                get_u32(body, NEXT_TIMER_CHECK_AT_S_OFFSET),
                packed_early_and_active_count(body[STATE_OFFSET]),
            )

    def advance(self, seconds: float) -> None:
        """Advance time and retry deferred dialog changes, as the worker's loop does."""
        world = self.flow.world
        world.wait(seconds)
        assert world.worker.dialog_tracker is not None
        world.worker.dialog_tracker.store.retry_failed_commits(world.now)

    def calls(self) -> list[DialogRecord]:
        return [decode_dialog_record(key, payload) for key, payload in self.rows()]


@pytest.fixture
def nodes(tmp_path: Path) -> Nodes:
    return Nodes(Flow(tmp_path))


@pytest.mark.parametrize("side", ["alice", "bob"])
@pytest.mark.parametrize("on_other_node", ["bye", "reply"])
def test_bye_waits_for_replicated_record(nodes, side, on_other_node):
    """Also covers the case where only the BYE's response reaches a node that lacks the record."""
    other = "bob" if side == "alice" else "alice"
    for step in (f"bye {side}", f"reply {other} 200 BYE"):
        if step.startswith(on_other_node):
            nodes.switch_to([])
        assert nodes.flow.run([step])
    assert nodes.calls() == []
    nodes.advance(0.3)
    nodes.replicate_call()
    assert [call.state for call in nodes.calls()] == [DialogState.CONFIRMED]
    nodes.advance(0.3)
    (call,) = nodes.calls()
    assert (call.state, call.end_reason_text) == (
        DialogState.DELETED,
        "Downstream BYE" if side == "alice" else "Upstream BYE",
    )


def test_changes_for_call_that_is_never_replicated_are_dropped(nodes):
    nodes.switch_to([])
    nodes.flow.run(["ack alice", "bye alice", "reply bob 200 BYE"])
    store = nodes.flow.world.worker.dialog_tracker.store
    assert len(store.changes_awaiting_replication) == 2
    nodes.advance(29)
    assert len(store.changes_awaiting_replication) == 2
    nodes.advance(1)
    assert len(store.changes_awaiting_replication) == 0
    assert nodes.calls() == []


def test_2xx_replicated_after_bye_does_not_revive_call(nodes):
    """The node saw the early dialog itself, so the BYE might have ended only that."""
    nodes.switch_to([])
    nodes.switch_to(nodes.ringing, 1)
    nodes.flow.run(["bye alice", "reply bob 200 BYE"])
    assert [call.state for call in nodes.calls()] == [DialogState.EARLY]
    nodes.replicate_call()
    (call,) = nodes.calls()
    assert (call.state, call.end_reason_text) == (DialogState.DELETED, "Downstream BYE")
    assert call.answered_ms


def test_bye_overtakes_ack(nodes):
    nodes.switch_to(nodes.ringing, 1)
    nodes.flow.run(["bye alice", "reply bob 200 BYE"])
    nodes.flow.run(["retransmit alice ACK"])
    assert [call.state for call in nodes.calls()] == [DialogState.DELETED]
    nodes.replicate_call()
    assert [call.state for call in nodes.calls()] == [DialogState.DELETED]


def test_bye_ends_call_whose_callee_no_node_has_recorded(nodes):
    """The callee's responses went through a node that did not know the INVITE yet."""
    invited = nodes.flow.run(["invite alice bob"])
    assert invited
    nodes.up = nodes.rows()
    nodes.flow.run(["reply bob 200"])
    nodes.switch_to([])
    nodes.flow.run(["ack alice", "bye alice", "reply bob 200 BYE"])
    nodes.replicate_call()
    nodes.advance(0.3)
    assert DialogState.UNCONFIRMED not in [call.state for call in nodes.calls()]
    ended = [call for call in nodes.calls() if call.state == DialogState.DELETED]
    assert [call.end_reason_text for call in ended] == ["Downstream BYE"]


def test_2xx_retransmitted_after_bye_does_not_revive_call(nodes):
    nodes.switch_to(nodes.ringing, 1)
    nodes.flow.run(["bye alice", "reply bob 200 BYE"])
    assert nodes.flow.deliver(nodes.flow.phones["bob"], nodes.answer)
    nodes.flow.run(["retransmit alice ACK"])
    (call,) = nodes.calls()
    assert (call.state, call.end_reason_text) == (DialogState.DELETED, "Downstream BYE")
    assert call.answered_ms


def answer_before_replication(directory: Path, *steps: str, answer: str = "") -> Flow:
    """Set up a call that Bob has answered while the other node knows only the INVITE."""
    flow = Flow(directory)
    flow.run([*RINGING[:3], *steps, "replicate", f"reply bob 200 {answer}"])
    return flow


def callees(flow: Flow) -> list[tuple[bytes | int, ...]]:
    calls = [decode_dialog_record(*row) for row in flow.world.dialog_table.scan(0, 100)[0]]
    legs = [leg for call in sorted(calls, key=lambda call: call.key) for leg in call.callees]
    return [
        (leg.tag, leg.contact, *split_commas(leg.route_set), leg.nat_address, leg.socket, leg.caller_cseq)
        for leg in legs
    ]


NAMED = 'invite alice bob call_id=x from="<sip:alice@example.com>;tag=a"'
BEHIND = 'swap="Record-Route: -> Record-Route: <sip:192.0.2.7;lr>, <sip:192.0.2.8;lr>|Record-Route:"'


@pytest.mark.parametrize(
    ("steps", "answer"),
    [
        ([NAMED], BEHIND),
        (["register bob contact=<sip:bob@10.0.0.2>", NAMED], "contact=sip:bob@10.0.0.2"),
        ([NAMED, "reply bob 200 tag=first", NAMED], ""),  # a second call with the same key
    ],
)
def test_ack_recreates_callee_leg_as_2xx_would(tmp_path, steps, answer):
    flow = answer_before_replication(tmp_path, *steps, answer=answer)
    expected = callees(flow)
    flow.run(["failover", "ack alice"])
    assert callees(flow) == expected
    assert "x CONFIRMED | bob CONFIRMED" in flow.run(["calls"])


def test_second_call_with_same_key_is_matched_among_routes_after_crash(tmp_path):
    flow = answer_before_replication(tmp_path, NAMED, "reply bob 200 tag=first", NAMED, "crash", answer=BEHIND)
    assert [leg[0] for leg in callees(flow)] == [b"first", b"bob"]
    assert "x CONFIRMED_NA | bob CONFIRMED_NA" in flow.run(["calls"])


@pytest.mark.parametrize("ringing", [MAX_DIALOG_LEGS - 1, MAX_DIALOG_LEGS])
def test_ack_adds_callee_leg_only_below_leg_limit(tmp_path, ringing):
    rings = [f"reply bob 180 tag=t{number}" for number in range(ringing)]
    flow = answer_before_replication(tmp_path, NAMED, *rings, answer="tag=last")
    assert flow.run(["failover", "ack alice"])
    tags = [*(b"t%d" % number for number in range(ringing)), b"last"]
    assert [leg[0] for leg in callees(flow)] == tags[:MAX_DIALOG_LEGS]


def test_bye_from_callee_creates_leg_without_contact_or_route(tmp_path):
    flow = answer_before_replication(tmp_path, NAMED)
    assert flow.run(["failover", "bye bob"])[0].startswith("alice <- BYE")
    assert [leg[:3] for leg in callees(flow)] == [(b"bob", b"", b"")]


def test_other_requests_do_not_imply_call_was_answered(tmp_path):
    flow = answer_before_replication(tmp_path, NAMED)
    flow.run(["ack alice", "failover", "dialog alice INFO", "dialog bob UPDATE"])
    assert callees(flow) == []
    flow.run(["end x", "sweep", "retransmit alice ACK"])
    assert callees(flow) == [], "an ACK in an ended call does not imply an answer either"
