"""Tests for continuing a call in setup on another worker, and for dropping it on the former one."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.core.cseq import read_cseq_shift
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.observations import Observation, apply_or_defer_observation
from proxy.dialog.record import dialog_key
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.features.auth.authentication import Authentication
from proxy.features.dialog_tracking.setup_state import (
    SetupState,
    claim_setup_state,
    load_setup_state,
)
from proxy.features.dialog_tracking.takeover import MAX_TAKEOVERS, CallTakeover, VirtualIpWatcher
from proxy.features.gateways.failover import Gateways
from proxy.shm.cluster_page import PEERS_AWAITED, PEERS_CUT_OFF, PEERS_IN_SYNC, SharedClusterState
from tests.support.features.gateway_calls import TRUNK, calls_on, challenge, requests, responses
from workers.testing.fake_worker import Sent
from workers.testing.policy_kit import PolicyKit

POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    if "X-Auth" in request.headers and not await request.authorize():
        return
    if "X-Hide" in request.headers:
        request.hide_topology(call_id=True)
    if request.uri.user.startswith("+"):
        if not (await request.relay_to("trunk")).ok:
            await request.relay_to("voicemail")
    elif request.uri.user == "strict" and not request.lookup():
        request.reply(404)
    elif not (await request.follow_redirect(await request.relay(request.lookup(), timeout=20))).ok:
        await request.relay_to("voicemail")
"""
NORTH, SOUTH, VOICEMAIL, BOB = "192.0.2.50", "192.0.2.51", "192.0.2.60", "192.0.2.2"
VIRTUAL_IP = b"192.0.2.100"


class Node(PolicyKit):
    """A simulated proxy whose worker can be replaced, and whose virtual IP can move."""

    def __init__(self, folder: Path) -> None:
        (folder / "routing.py").write_text(POLICY)
        voicemail = {"members": {"box": {"uri": f"sip:{VOICEMAIL}"}}}
        super().__init__(
            folder / "routing.py",
            domains=["example.com"],
            listeners=["192.0.2.100:5060"],
            users={"alice": "secret"},
            gateways={**TRUNK, "voicemail": voicemail},
        )
        self.register("sip:bob@example.com", f"sip:bob@{BOB}")
        self.cluster = SharedClusterState.create(None, 1, ["vip"])
        self.cluster.set_sharing_tag_state(b"vip", 1, True)
        self.world.cluster = self.cluster
        self._replace_worker(process=100)

    def _replace_worker(self, process: int) -> None:
        old = self.world.worker.features
        self.world.start_worker()
        for kind in (Gateways, Authentication):
            self.world.worker.features[kind] = old[kind]
        core = self.world.core
        self.takeover = CallTakeover(core, process)
        self.takeover.store.rules = DialogTrackingSettings(tag=b"vip", replicated=True)
        self.watcher = self.takeover.watcher = VirtualIpWatcher(
            core, self.cluster, {b"vip": VIRTUAL_IP}, self.takeover.resume_orphaned_calls
        )

    def crash(self, resumes: bool = True) -> list[Sent]:
        """Replace the worker, and return what the new one sends at its start."""
        self._replace_worker(self.takeover.owner[1] + 1)
        if resumes:
            self.takeover.resume_orphaned_calls()
        return self.advance(0)

    def set_active(self, *states: bool) -> list[Sent]:
        """Move the virtual IP once per state before the worker notices; return what it sends."""
        for active in states:
            self.cluster.set_sharing_tag_state(b"vip", self.cluster.tag_epoch(b"vip") + 1, active)
        self.watcher.poll()
        return self.advance(0)

    def tick(self) -> list[Sent]:
        self.takeover.tick()
        return self.advance(0)

    def dial(self, user: str, **headers: str) -> Sent:
        names = {"X-" + name: value for name, value in headers.items()}
        sent = self.request("INVITE", f"sip:{user}@example.com", headers=names, password="secret")
        invite = self._invites[-1][0]
        self.key = dialog_key(invite.call_id, invite.from_tag)
        return requests(sent)[0]

    def ring(self, user: str, **headers: str) -> Sent:
        invite = self.dial(user, **headers)
        self.answer(invite, 180)
        return invite

    @property
    def dialog(self):
        return self.takeover.calls.tracker.get_dialog(self.key)

    @property
    def record(self) -> DialogRecord:
        return self.dialog.record()


def summary(sent: list[Sent]) -> list[str]:
    """Return "METHOD host" for each request and the status of each response other than 100."""
    return [
        f"{each.message.method} {each.to.host.decode()}"
        if each.message.is_request
        else str(each.message.status)
        for each in sent
        if each.message.status != 100
    ]


@pytest.fixture
def node(tmp_path: Path):
    made = Node(tmp_path)
    yield made
    assert made.count("sipherd:internal_errors") == made.count("sipherd:policy_errors") == 0


# -- Store before sending -------------------------------------------------------------------------


def test_branch_is_stored_until_the_final_response(node: Node) -> None:
    invite = node.dial("+4930")
    (branch,) = load_setup_state(node.dialog.encoded_record).branches
    assert (branch.via_branch, branch.gateway) == (invite.message.branch, b"north")
    assert (branch.destination, branch.target.uri) == (invite.to, invite.message.request_uri)
    node.answer(invite, 200)
    assert not node.dialog.extension(b"branches")


def test_ack_alone_gives_the_cdr_its_gateway_and_the_carrier_its_cseq(node: Node) -> None:
    """The 200 has passed another node, whose record is not here yet."""
    (invite,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    unanswered = node.dialog.encoded_record
    (answer,) = responses(node.answer(invite, 200))
    node.takeover.store.commit_record(node.key, node.dialog.stamp, unanswered)
    (ack,) = node.follow_up(answer, "ACK")
    assert ack.message.cseq == invite.message.cseq
    assert [node.dialog.extension(name) for name in (b"gateways", b"number")] == [
        b"north",
        b"+4930",
    ]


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
    encoded = node.dialog.extension(b"branches")
    first_block = int.from_bytes(encoded[:2], "little")
    for size in set(range(1, len(encoded))) - {first_block}:
        with pytest.raises(ValueError, match="cut off"):
            SetupState(encoded[:size])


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
        claim_setup_state(node.dialog, 2, 999)
    node.takeover.store.rules = DialogTrackingSettings(replicated=True, anycast=mode == "stateless")
    answer = responses(node.answer(invite, 200) + node.advance(0))[-1]
    assert (answer.message.status, answer.message.cseq) == (200, first.message.cseq)
    assert [node.dialog.extension(name) for name in (b"gateways", b"number")] == [
        b"north",
        b"+4930",
    ]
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
    assert node.dialog.extension(b"gateways") == b"north south box"
    assert [calls_on(node, name) for name in ("north", "south", "box")] == [0, 0, 1]


def test_gateway_that_has_rung_does_not_fail_over_in_the_replay(node: Node) -> None:
    node.answer(node.ring("+4930"), 503)
    assert summary(node.crash()) == [f"INVITE {VOICEMAIL}"]


def test_stored_gateway_is_kept_although_it_is_now_disabled(node: Node) -> None:
    invite = node.ring("+4930")
    node.gateway("north", enabled=False)
    assert [each.data for each in requests(node.crash())] == [invite.data]


def test_ring_timeout_keeps_its_deadline(node: Node) -> None:
    node.ring("bob", Auth="1")
    for _ in range(2):
        node.advance(7)
        assert summary(node.crash()) == [f"INVITE {BOB}"]
    assert not node.advance(5.9)
    assert summary(node.advance(0.2)) == [f"CANCEL {BOB}", f"INVITE {VOICEMAIL}"]


def test_phone_that_has_declined_does_not_ring_again(node: Node) -> None:
    node.register("sip:bob@example.com", "sip:bob@192.0.2.3")
    node.register("sip:bob@example.com", "sip:bob@192.0.2.4", q="0.1")
    busy, ringing = requests(node.request("INVITE", "sip:bob@example.com"))
    node.answer(busy, 486)
    assert [each.to for each in requests(node.crash())] == [ringing.to]
    assert summary(requests(node.answer(ringing, 480))) == ["INVITE 192.0.2.4"]


def test_forwarded_call_continues_at_its_new_destination(node: Node) -> None:
    contact = {"Contact": "<sip:+4940@example.com>"}
    (invite,) = requests(node.answer(node.dial("bob"), 302, headers=contact))
    assert [each.data for each in requests(node.crash())] == [invite.data]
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


@pytest.mark.parametrize(
    ("user", "after_busy"), [("strict", "486"), ("lenient", f"INVITE {VOICEMAIL}")]
)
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
    received = node._invites[-1][0].data
    node.crash(resumes=False)
    assert [each.data for each in requests(node.receive(received))] == [invite.data]


def test_changed_invite_cannot_reuse_the_credentials_of_a_stored_one(node: Node) -> None:
    node.dial("+4930", Auth="1")
    received = node._invites[-1][0].data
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
    resent = [len(node.crash()) for _ in range(MAX_TAKEOVERS + 1)]
    assert resent == [1] * MAX_TAKEOVERS + [0]


# -- One owner ------------------------------------------------------------------------------------


@pytest.mark.parametrize("user", ["bob", "+4930"])
def test_node_that_loses_the_address_has_no_further_effect(node: Node, user: str) -> None:
    node.dial(user)
    before = node.dialog.encoded_record, calls_on(node, "north")
    assert node.set_active(False) + node.advance(250) == []
    assert (node.dialog.encoded_record, calls_on(node, "north")) == before
    assert not node.world.layer.all_transactions()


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
    claim_setup_state(node.dialog, node.takeover.owner[0], 999)
    assert node.advance(25) + node.tick() == []


def test_active_node_takes_back_a_call_that_the_standby_claimed(node: Node) -> None:
    node.ring("bob")
    claim_setup_state(node.dialog, 2, 999)
    assert summary(node.advance(21) + node.tick()) == [f"INVITE {BOB}"]
    assert summary(node.advance(1.6)) == [f"CANCEL {BOB}", f"INVITE {VOICEMAIL}"]


@pytest.mark.parametrize("status", [0, 486])
def test_call_answered_through_the_peer_does_not_go_to_voicemail(node: Node, status: int) -> None:
    invite = node.ring("bob")
    dialog = node.dialog
    dialog.callee_leg_offset = node.takeover.calls.tracker.match_dialog(
        responses(node.answer(invite, 183))[0].message
    ).callee_leg_offset
    dialog.on_ack(True)
    sent = node.answer(invite, status) if status else node.advance(25)
    assert (requests(sent), requests(sent, "CANCEL"), responses(sent)) == ([], [], [])
    assert node.dialog.is_live


def test_cut_off_node_probes_once_and_then_waits(node: Node) -> None:
    node.ring("bob")
    node.cluster.set_peer_state(PEERS_CUT_OFF)
    assert summary(node.advance(21) + node.tick()) == [f"INVITE {BOB}"]
    assert node.advance(5) + node.tick() + node.advance(2) == []
    node.cluster.set_peer_state(PEERS_AWAITED)
    assert node.tick() + node.advance(5) == []
    assert summary(node.tick() + node.advance(1.6))[-1] == f"INVITE {VOICEMAIL}"


def test_cut_off_node_times_out_a_call_without_a_sharing_tag(node: Node) -> None:
    """No peer can continue a call at this node's own address, so the caller must not wait."""
    node.takeover.store.rules = DialogTrackingSettings(replicated=True)
    node.ring("bob")
    node.cluster.set_peer_state(PEERS_CUT_OFF)
    assert summary(node.advance(21))[:2] == [f"CANCEL {BOB}", f"INVITE {VOICEMAIL}"]


def test_ring_timeout_takes_effect_if_the_phone_responds_to_the_probe(node: Node) -> None:
    invite = node.ring("bob")
    node.cluster.set_peer_state(PEERS_CUT_OFF)
    node.advance(21)
    node.tick()
    node.answer(invite, 180)
    assert summary(node.advance(1.6)) == [f"CANCEL {BOB}", f"INVITE {VOICEMAIL}"]


def test_node_waits_for_its_peer_after_a_long_outage(node: Node) -> None:
    """The peer may have seen the end of the call."""
    node.ring("bob")
    node.cluster.set_peer_state(PEERS_CUT_OFF)
    for _ in range(23):
        node.advance(1)
        node.tick()
    node.cluster.set_peer_state(PEERS_AWAITED)
    assert node.tick() + node.advance(3) + node.tick() == []
    node.cluster.set_peer_state(PEERS_IN_SYNC)
    assert summary(node.tick()) == [f"INVITE {BOB}"]


def cut_off_until_ring_timeout(node: Node) -> Sent:
    """Isolate the node while a phone rings; return the 180, with the call resumed at the heal."""
    (ringing,) = responses(node.answer(node.dial("bob"), 180))
    node.cluster.set_peer_state(PEERS_CUT_OFF)
    for _ in range(25):
        node.advance(1)
        node.tick()
    node.set_active(False, True)
    return ringing


def test_call_resumed_by_the_returning_tag_does_not_time_out_before_the_sync(node: Node) -> None:
    cut_off_until_ring_timeout(node)
    node.cluster.set_peer_state(PEERS_AWAITED)
    assert summary(node.advance(2) + node.tick()) == []


def test_ack_that_the_peer_has_seen_is_applied_before_the_ring_timeout(node: Node) -> None:
    ringing, store = cut_off_until_ring_timeout(node).message, node.takeover.store
    record, did = node.dialog.encoded_record, node.dialog.did
    store.remove_record(node.key, node.dialog.stamp)
    parties = ringing.call_id, ringing.from_tag, ringing.to_tag, True, did
    apply_or_defer_observation(
        store, Observation(DialogEvent.ACK, *parties, store.wall_ms - 20_000, 0)
    )
    store.commit_record(node.key, 0, record)
    node.cluster.set_peer_state(PEERS_IN_SYNC)
    assert summary(node.advance(2) + node.tick() + node.advance(2)) == []
    assert node.record.state == DialogState.CONFIRMED


def test_487_from_the_peers_slightly_earlier_timeout_leads_to_voicemail(node: Node) -> None:
    invite = node.ring("bob")
    node.crash()
    node.advance(19.6)
    assert summary(node.answer(invite, 487)) == [f"ACK {BOB}", f"INVITE {VOICEMAIL}"]


def test_bye_of_an_unreplicated_call_has_a_cseq_above_the_carriers(node: Node) -> None:
    (invite,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    (answer,) = responses(node.answer(invite, 200))
    node.takeover.store.remove_record(node.key, node.dialog.stamp)
    node.cluster.set_peer_state(PEERS_AWAITED)
    (bye,) = requests(node.follow_up(answer, "BYE"), "BYE")
    assert responses(node.answer(bye, 200))[0].message.cseq == bye.message.cseq - 1_001


@pytest.mark.parametrize(("state", "expected"), [(PEERS_AWAITED, []), (PEERS_IN_SYNC, ["481"])])
def test_unknown_cancel_gets_no_481_while_a_peer_may_know_it(node: Node, state, expected) -> None:
    node.ring("+4930")
    node.crash(resumes=False)
    node.takeover.store.remove_record(node.key, node.dialog.stamp)
    node.cluster.set_peer_state(state)
    assert summary(node.hang_up()) == expected


# -- A call that only the peer knows --------------------------------------------------------------


def answer_through_peer(node: Node, contact: str = "") -> tuple[Sent, Sent, bytes]:
    """Answer a call at an authenticating carrier; return its INVITE, 200 and removed record."""
    (invite,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    headers = {"Contact": contact or f"<sip:{NORTH}>"}
    (answer,) = responses(node.answer(invite, 200, headers=headers))
    record = node.dialog.encoded_record
    node.takeover.store.remove_record(node.key, node.dialog.stamp)
    node.crash()
    node.cluster.set_peer_state(PEERS_AWAITED)
    return invite, answer, record


def test_route_gives_an_unreplicated_call_the_carriers_cseq(node: Node) -> None:
    invite, answer, _ = answer_through_peer(node)
    assert [each.message.cseq for each in node.answer(invite, 200)] == [answer.message.cseq]
    assert [each.message.cseq for each in node.follow_up(answer, "ACK")] == [invite.message.cseq]
    (hold,) = requests(node.follow_up(answer, "INVITE"))
    assert responses(node.answer(hold, 200))[0].message.cseq == hold.message.cseq - 1


def test_next_gateway_gets_no_cseq_shift(node: Node) -> None:
    (north,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    (south,) = requests(node.answer(north, 503))
    assert [read_cseq_shift(each.data) for each in (north, south)] == [1, 0]


@pytest.mark.parametrize("value", [b"", b"-1", b"x", b"4294967296", b"\xb2"])
def test_invalid_cseq_shift_is_ignored(value: bytes) -> None:
    assert read_cseq_shift(b";callee-cseq=%b;k=0" % value) == 0


def test_hold_waits_for_the_record_instead_of_getting_403(node: Node) -> None:
    _, answer, record = answer_through_peer(node, f"<sip:+4930@{NORTH}>")
    assert node.follow_up(answer, "INVITE") + node.advance(7.5) == []
    node.takeover.store.commit_record(node.key, 0, record)
    assert summary(node.follow_up(answer, "INVITE")) == [f"INVITE {NORTH}"]


@pytest.mark.parametrize(("state", "early"), [(PEERS_AWAITED, []), (PEERS_IN_SYNC, ["403"])])
def test_hold_is_denied_if_the_record_does_not_arrive(node: Node, state, early) -> None:
    _, answer, _ = answer_through_peer(node, f"<sip:+4930@{NORTH}>")
    node.cluster.set_peer_state(state)
    serial = node._request_serial
    assert summary(node.follow_up(answer, "INVITE")) == early
    node.advance(7.5)
    node._request_serial = serial  # the same branch and CSeq: a retransmission
    assert summary(node.follow_up(answer, "INVITE")) == ["403"]


def forget_call(node: Node) -> bytes:
    """Make the node one that has never seen the call in setup; return the call's record."""
    record = node.dialog.encoded_record
    node.takeover.store.remove_record(node.key, node.dialog.stamp)
    node.crash()
    node.cluster.set_peer_state(PEERS_AWAITED)
    return record


def test_busy_phone_leads_to_voicemail_once_the_record_arrives(node: Node) -> None:
    invite = node.ring("bob")
    record = forget_call(node)
    assert node.answer(invite, 486) == []
    node.takeover.store.commit_record(node.key, 0, record)
    assert summary(node.answer(invite, 486) + node.advance(0))[-1] == f"INVITE {VOICEMAIL}"


@pytest.mark.parametrize(("status", "wait_s"), [(486, 7.5), (487, 0)])
def test_carriers_failure_reaches_the_caller_without_the_record(node: Node, status, wait_s) -> None:
    first = node.dial("+4930")
    (invite,) = requests(node.answer(first, 407, headers=challenge()))
    forget_call(node)
    if wait_s:
        assert node.answer(invite, status) + node.advance(wait_s) == []
    failure = responses(node.answer(invite, status))[0].message
    assert (failure.status, failure.cseq) == (status, first.message.cseq)


@pytest.mark.parametrize(("state", "statuses"), [(PEERS_AWAITED, [100]), (PEERS_IN_SYNC, [])])
def test_invite_that_the_peer_may_not_learn_of_gets_100_at_once(node: Node, state, statuses):
    node.world.worker.trying_after = 0.2
    node.cluster.set_peer_state(state)
    sent = node.request("INVITE", "sip:bob@example.com")
    assert [each.message.status for each in sent if not each.message.is_request] == statuses


def test_route_gives_the_carriers_cseq_to_a_record_that_missed_the_answer(node: Node) -> None:
    (invite,) = requests(node.answer(node.dial("+4930"), 407, headers=challenge()))
    (answer,) = responses(node.answer(invite, 200, headers={"Contact": f"<sip:{NORTH}>"}))
    node.follow_up(answer, "ACK")

    def forget_shift(record) -> bool:
        record.callees[0].generated_cseq = 0
        return True

    assert node.dialog.edit_record(forget_shift)
    (bye,) = requests(node.follow_up(answer, "BYE"), "BYE")
    callers_cseq = answer.message.cseq + node._request_serial
    assert bye.message.cseq == callers_cseq + 1
