"""Anycast calls in which each message reaches a random node and replication lags."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.dialog.encoding.layout import NEXT_TIMER_CHECK_AT_S_OFFSET, STATE_OFFSET
from proxy.dialog.encoding.record import packed_early_and_active_count
from proxy.dialog.replication.replica_merge import DialogCodec
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogState
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.shm.little_endian import get_u32
from proxy.sip.message import Message, parse
from proxy.versions.record_codec import merge_peer_record
from tests.support.calls.flow import dialog_settings
from tests.support.calls.world import Policy, Sent, World, address

ALICE, BOB = address("192.0.2.1:5060"), address("192.0.2.2:5060")
DESK = address("192.0.2.3:5060")
VOICEMAIL = address("192.0.2.9:5060")
CALLS = 60
HOP_S = 0.0005  # maximum delay between a phone and a node
SETTLED_S = 60.0


class Node:
    """One of two anycast nodes, which tracks what it has already replicated."""

    def __init__(self, directory: Path, number: int, policy: Policy | None = None) -> None:
        directory.mkdir()
        self.world = World(directory, policy, dialogs=dialog_settings({"dialogs": "500"}))
        self.world.node_id = number
        self.world.trying_delay_s = 3.0
        self.world.start_worker()
        assert self.world.worker.dialog_tracker is not None
        self.store = self.world.worker.dialog_tracker.store
        self.store.rules = DialogTrackingSettings(node_id=number, replicated=True, is_anycast_cluster=True)
        self.table = self.world.dialog_table
        self.table.reseed_dialog_id_generator(number)
        self.table.set_opensips_hash_size(4_096)
        self.replicated: dict[bytes, bytes] = {}
        self.codec = DialogCodec()
        for user, at in (("alice", ALICE), ("bob", BOB)):
            assert self.world.deliver(ScriptedPhone(user, at).register(), at)[0].message.status == 200

    def changed_records(self) -> list[tuple[bytes, bytes]]:
        """Return the dialog records that have changed since the last call."""
        changed = [row for row in self.table.scan(0, 500)[0] if self.replicated.get(row[0]) != row[1]]
        self.replicated.update(changed)
        return changed

    def merge_records(self, records: list[tuple[bytes, bytes]]) -> None:
        """Merge dialog records replicated from the other node."""
        for key, remote in records:
            local, cas_token = self.table.read_with_cas_token(key)
            body = merge_peer_record(self.codec, local, remote, (self.world.node_id, 0, 0, 0))
            if body is not None:
                due, units = (
                    get_u32(body, NEXT_TIMER_CHECK_AT_S_OFFSET),
                    packed_early_and_active_count(body[STATE_OFFSET]),
                )
                assert self.table.commit(key, cas_token, body, due, units)


class AnycastCalls:
    """Simulates short calls in which each datagram goes to a random node."""

    def __init__(
        self, directory: Path, seed: int, lag_s: float, retransmissions: int = 0, rings_s: float = 0.0
    ) -> None:
        self.retransmissions = retransmissions  # retransmissions of each INVITE
        # if set, all responses follow Via to the node whose INVITE came first
        self.rings_s = rings_s
        self.rng = random.Random(seed)
        self.lag_s = lag_s
        self.nodes = [Node(directory / str(number), number) for number in (1, 2)]
        self.now = self.nodes[0].world.now
        self.event_queue: list[tuple[float, int, Callable[[], None]]] = []
        self.order = count()
        self.phones: dict[tuple[str, Any], ScriptedPhone] = {}
        self.talking: set[str] = set()
        self.answers: dict[str, tuple[bytes, bytes]] = {}
        self.first_node_by_phone: dict[str, Node] = {}  # the node whose INVITE each phone got first

    def call_later(self, seconds: float, step: Callable[[], None]) -> None:
        heappush(self.event_queue, (self.now + seconds, next(self.order), step))

    def call(self, name: str) -> None:
        caller = self.phones[name, ALICE] = ScriptedPhone(name, ALICE, "alice")
        self.phones[name, BOB] = ScriptedPhone(f"{name}.callee", BOB, "bob")
        invite = caller.request("INVITE", "sip:bob@example.com")
        self.send(caller, invite, *[invite] * self.retransmissions)

    def send(self, phone: ScriptedPhone, *datagrams: bytes) -> None:
        for data in datagrams:
            self.send_to(self.rng.choice(self.nodes), phone, data)

    def send_to(self, node: Node, phone: ScriptedPhone, data: bytes) -> None:
        self.call_later(self.rng.uniform(0, HOP_S), partial(self.arrive, node, phone, data))

    def arrive(self, node: Node, phone: ScriptedPhone, data: bytes) -> None:
        self.deliver(node, node.world.deliver(data, phone.at))

    def deliver(self, node: Node, sent: list[Sent]) -> None:
        for datagram in sent:
            phone = self.phones[datagram.message.call_id.decode().partition("-")[0], datagram.to]
            receive = partial(self.on_phone_message, phone, parse(datagram.data), node)
            self.call_later(self.rng.uniform(0, HOP_S), receive)

    def on_phone_message(self, phone: ScriptedPhone, message: Message, node: Node) -> None:
        """Handle a message at a phone: the callee answers at once, then the caller hangs up."""
        phone.received.append(message)
        if message.is_request and message.method == "INVITE":
            if phone.name not in self.answers:  # a retransmission gets the same responses
                self.answers[phone.name] = phone.reply(180, "INVITE"), phone.reply(200, "INVITE")
                if self.rings_s:
                    self.first_node_by_phone[phone.name] = node
                    answer = partial(self.send_to, node, phone, self.answers[phone.name][1])
                    self.call_later(self.rings_s, answer)
            if self.rings_s:
                self.send_to(self.first_node_by_phone[phone.name], phone, self.answers[phone.name][0])
            else:
                self.send(phone, *self.answers[phone.name])
        elif message.is_request and message.method == "BYE":
            if self.rings_s:
                self.send_to(node, phone, phone.reply(200, "BYE"))
            else:
                self.send(phone, phone.reply(200, "BYE"))
        elif message.status == 200 and phone.name not in self.talking and phone.at == ALICE:
            self.talking.add(phone.name)
            self.send(phone, phone.ack(message), phone.in_dialog("BYE"))

    def replicate(self, node: Node, other: Node) -> None:
        """Replicate a node's changes to the other node in order after the lag, periodically."""
        self.call_later(self.lag_s, partial(other.merge_records, node.changed_records()))
        self.call_later(0.01, partial(self.replicate, node, other))

    def pay(self) -> None:
        for node in self.nodes:
            node.store.retry_failed_commits(node.world.now)
        self.call_later(0.25, self.pay)

    def run(self) -> None:
        """Start all calls within one second and simulate until they have settled."""
        for number in range(CALLS):
            self.call_later(self.rng.random(), partial(self.call, f"call{number}"))
        self.replicate(*self.nodes)
        self.replicate(*reversed(self.nodes))
        self.pay()
        end = self.now + SETTLED_S
        while self.event_queue[0][0] < end:
            self.now, _, step = heappop(self.event_queue)
            for node in self.nodes:
                self.deliver(node, node.world.wait(self.now - node.world.now))
            step()


@pytest.mark.parametrize("lag_s", [0.001, 0.3, 8.0])
def test_every_call_ends_on_both_nodes(tmp_path, lag_s):
    calls = AnycastCalls(tmp_path, 47, lag_s)
    calls.run()
    for node in calls.nodes:
        states = [decode_dialog_record(*row).state for row in node.table.scan(0, 500)[0]]
        assert states == [DialogState.DELETED] * CALLS


def test_invite_retransmitted_to_both_nodes_makes_one_dialog(tmp_path):
    calls = AnycastCalls(tmp_path, 47, 0.3, retransmissions=2)
    calls.run()
    for node in calls.nodes:
        dialog_records = [decode_dialog_record(*row) for row in node.table.scan(0, 500)[0]]
        assert [(dialog_record.state, dialog_record.end_reason_text) for dialog_record in dialog_records] == [
            (DialogState.DELETED, "Downstream BYE")
        ] * CALLS


def test_call_keeps_ringing_if_only_one_node_gets_the_180(tmp_path):
    calls = AnycastCalls(tmp_path, 47, 0.3, retransmissions=2, rings_s=40.0)
    calls.run()
    callers = [phone for (_, at), phone in calls.phones.items() if at == ALICE]
    statuses = [{message.status for message in caller.received if not message.is_request} for caller in callers]
    assert statuses == [{180, 200}] * CALLS
    for node in calls.nodes:
        end_reasons = [decode_dialog_record(*row).end_reason_text for row in node.table.scan(0, 500)[0]]
        assert end_reasons == ["Downstream BYE"] * CALLS


async def with_voicemail(request: sipherd.Request) -> None:
    if request.method == "REGISTER":
        request.save()
        return
    if request.in_dialog:
        request.relay()
        return
    request.record_route()
    outcome = await request.relay(request.lookup(request.original_uri), timeout=10)
    if outcome.status >= 300:
        await request.relay("sip:voicemail@192.0.2.9")


@pytest.mark.parametrize(("after_s", "statuses"), [(0.1, [180]), (0.1, [180, 200]), (9.0, [180, 486])])
def test_node_without_responses_does_not_route_to_voicemail(tmp_path, after_s, statuses):
    """Both nodes have forwarded the INVITE, and the phone responds only to the first."""
    one, two = (Node(tmp_path / str(number), number, with_voicemail) for number in (1, 2))
    alice, bob = ScriptedPhone("call", ALICE, "alice"), ScriptedPhone("callee", BOB, "bob")
    invite = alice.request("INVITE", "sip:bob@example.com")
    for node in (one, two):
        (forwarded,) = node.world.deliver(invite, ALICE)
        assert forwarded.to == BOB
    bob.received.append(forwarded.message)
    for node in (one, two):
        node.world.wait(after_s)
    for status in statuses:
        one.world.deliver(bob.reply(status, "INVITE"), BOB)
    two.merge_records(one.changed_records())
    assert two.world.wait(200) == []
    assert two.world.transaction_and_timer_counts() == (0, 0, 0)
    (row,) = two.table.scan(0, 500)[0]
    assert decode_dialog_record(*row).state == DialogState.EARLY + statuses.count(200)


class TwoPhones:
    """An INVITE forked by both nodes; `desk` responds to node 1 and `bob` to node 2."""

    def __init__(self, directory: Path) -> None:
        self.one, self.two = (Node(directory / str(number), number) for number in (1, 2))
        self.bob, self.desk = (ScriptedPhone("callee", BOB, "bob"), ScriptedPhone("desk", DESK, "bob"))
        invite = ScriptedPhone("call", ALICE, "alice").request("INVITE", "sip:bob@example.com")
        for node in (self.one, self.two):
            node.world.deliver(self.desk.register(), DESK)
            invites = {datagram.to: datagram.message for datagram in node.world.deliver(invite, ALICE)}
        self.bob.received.append(invites[BOB])
        self.desk.received.append(invites[DESK])

    def respond(self, node: Node, phone: ScriptedPhone, *statuses: int) -> set[int]:
        """Send responses to a node, replicate, and return the caller's final statuses."""
        sent = [datagram for status in statuses for datagram in self.reply(node, phone, status)]
        other = self.two if node is self.one else self.one
        other.merge_records(node.changed_records())
        return final_statuses(sent)

    def reply(self, node: Node, phone: ScriptedPhone, status: int) -> list[Sent]:
        return node.world.deliver(phone.reply(status, "INVITE"), phone.at)


def final_statuses(sent: list[Sent]) -> set[int]:
    """Return the final statuses sent to the caller."""
    return {datagram.message.status for datagram in sent if datagram.to == ALICE} - {100, 180}


@pytest.mark.parametrize(
    ("rejection", "rings_first"), [((486,), True), ((486,), False), ((180, 486), True), ((180, 486), False)]
)
def test_branch_keeps_ringing_when_other_node_gets_rejection(tmp_path, rejection, rings_first):
    call = TwoPhones(tmp_path)
    if rings_first:
        call.respond(call.two, call.bob, 180)
    call.respond(call.one, call.desk, *rejection)
    if not rings_first:
        call.respond(call.two, call.bob, 180)
    assert [final_statuses(node.world.wait(60)) for node in (call.one, call.two)] == [set(), set()]
    assert call.respond(call.two, call.bob, 200) == {200}


def test_branch_keeps_ringing_when_other_declines_late(tmp_path):
    call = TwoPhones(tmp_path)
    call.respond(call.two, call.bob, 180)
    call.respond(call.one, call.desk, 180)
    assert [final_statuses(node.world.wait(40)) for node in (call.one, call.two)] == [set(), set()]
    assert call.respond(call.one, call.desk, 486) == set()
    assert [final_statuses(node.world.wait(40)) for node in (call.one, call.two)] == [set(), set()]
    assert call.respond(call.two, call.bob, 486) == {486}


def test_rejected_call_gets_no_408_from_either_node(tmp_path):
    call = TwoPhones(tmp_path)
    assert call.respond(call.one, call.desk, 603) == set()
    key, _ = call.two.table.scan(0, 500)[0][0]
    assert call.two.world.worker.dialog_tracker.get_dialog(key).on_failure(603)
    assert final_statuses(call.two.world.wait(60)) == set()


def test_node_that_gets_603_forwards_it_to_caller(tmp_path):
    call = TwoPhones(tmp_path)
    call.respond(call.two, call.bob, 180)
    call.respond(call.one, call.desk, 603)
    assert final_statuses(call.one.world.wait(60)) == {603}


@pytest.mark.parametrize("hangs_up", [False, True])
def test_late_invite_at_other_node_is_not_forwarded(tmp_path, hangs_up):
    """Otherwise that node would count the call until it ended it for lack of an ACK."""
    node, two = (Node(tmp_path / str(number), number) for number in (1, 2))
    alice, bob = ScriptedPhone("call", ALICE, "alice"), ScriptedPhone("callee", BOB, "bob")
    invite = alice.request("INVITE", "sip:bob@example.com")
    bob.received.append(node.world.deliver(invite, ALICE)[0].message)
    (up,) = node.world.deliver(bob.reply(200, "INVITE"), BOB)
    node.world.deliver(alice.ack(up.message), ALICE)
    if hangs_up:
        bob.received.append(node.world.deliver(alice.in_dialog("BYE"), ALICE)[0].message)
        node.world.deliver(bob.reply(200, "BYE"), BOB)
    two.merge_records(node.changed_records())
    assert two.world.deliver(invite, ALICE) == []
    assert two.world.wait(40) == []
    assert two.world.transaction_and_timer_counts() == (0, 0, 0)
    assert two.changed_records() == node.table.scan(0, 500)[0]


def test_node_that_takes_over_continues_after_ring_timeout(tmp_path):
    node, two = (Node(tmp_path / str(number), number, with_voicemail) for number in (1, 2))
    alice, bob = ScriptedPhone("call", ALICE, "alice"), ScriptedPhone("callee", BOB, "bob")
    invite = alice.request("INVITE", "sip:bob@example.com")
    bob.received.append(node.world.deliver(invite, ALICE)[0].message)
    node.world.deliver(bob.reply(180, "INVITE"), BOB)
    two.merge_records(node.changed_records())
    two.world.worker.features[CallTracker].failover.take_over_orphaned_invite(parse(invite))
    two.world.deliver(invite, ALICE)
    assert VOICEMAIL in {datagram.to for datagram in two.world.wait(10.5)}
