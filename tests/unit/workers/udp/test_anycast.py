"""Tests for anycast: forwarding messages to the node that handles their transaction."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.core.local_names import ServerIdentity
from proxy.dialog.rules import DialogTrackingSettings
from proxy.errors import BadClusterFrame
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.sip.address import Address
from proxy.sip.message import parse
from tests.support.calls.flow import Flow
from tests.support.calls.world import World
from workers.runtime.anycast_messages import (
    ANYCAST_BROADCAST_MESSAGE_TYPE,
    ANYCAST_DATAGRAM_MESSAGE_TYPE,
    AnycastDatagram,
)
from workers.runtime.mailbox import IpcMailbox
from workers.udp import anycast as siblings
from workers.udp.anycast import DIALOG_ID_PARAM, AnycastRouter, setup_anycast_router

PHONE = bytes(16)


def anycast_router_at(world: World, mailbox: IpcMailbox, number: int = 2) -> AnycastRouter:
    """Create the anycast forwarder for a worker of node `number`."""
    cluster = SimpleNamespace(anycast=True)
    config = SimpleNamespace(node=SimpleNamespace(id=number), cluster=cluster)
    context: Any = SimpleNamespace(config=config, clusterer_mailbox=mailbox)
    process_table = SimpleNamespace(counters=lambda _row: world.counters)
    context.tables, context.process_table_row = SimpleNamespace(process_table=process_table), 0
    context.tables.worker_table = SimpleNamespace(is_stopping=False)
    world.worker.server_identity = ServerIdentity(world.listeners, (b"example.com",), node=number)
    siblings = setup_anycast_router(context, world.worker)
    assert world.worker.internal_message_handlers[ANYCAST_BROADCAST_MESSAGE_TYPE] == siblings.on_sip_broadcast_from_peer
    return siblings


class Node:
    """Node 2 of two, which has a replica of a call that node 1 is setting up."""

    def __init__(self, directory: Path, options: str = "") -> None:
        self.flow = Flow(directory)
        self.flow.run(
            [
                f"world dialogs=100 {options}",
                "registered alice 192.0.2.1:5060",
                "registered bob 192.0.2.2:5060",
                "invite alice bob",
                "reply bob 180",
            ]
        )
        self.world = self.flow.world
        self.world.worker.trying_delay_s = 0.2
        self.mailbox = IpcMailbox.open(1 << 16)
        self.anycast_router = anycast_router_at(self.world, self.mailbox)

    def receive(self, data: bytes) -> int:
        """Receive `data` and return the node it is forwarded to, or 0 if it is handled here."""
        is_forwarded = self.anycast_router.forward_if_owned_by_other_node(0, PHONE, data)
        node = self.target_node(data)
        assert is_forwarded == bool(node)
        return node

    def target_node(self, data: bytes = b"") -> int:
        """Return the node to which the clusterer was asked to send a datagram, or 0 if none."""
        messages = [each for each in self.mailbox.pop_messages(9) if not each.startswith(b"ACK ", 1)]  # not its copies
        if not messages:
            return 0
        assert messages[0][0] == ANYCAST_DATAGRAM_MESSAGE_TYPE
        assert not data or AnycastDatagram.decode(messages[0][3:]) == (0, PHONE, data)
        return int.from_bytes(messages[0][1:3], "little")


def nonce_from(node: bytes) -> bytes:
    """Return a nonce that was issued by `node`."""
    return b"0" * 12 + node + b"0" * 28


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


@pytest.mark.parametrize(
    ("via", "to"),
    [
        (b"192.0.2.100:5060;node=1;branch=z9hG4bKx", 1),
        (b"192.0.2.100:5060;node=2;branch=z9hG4bKx", 0),
        (b"192.0.2.100:5060;node=65535;branch=z9hG4bKx", 65535),
        (b"192.0.2.100:5060;node=123456;branch=z9hG4bKx", 0),
        (b"192.0.2.100:5060;node=-1;branch=z9hG4bKx", 0),
        (b"192.0.2.100:5060;node=\xb2;branch=z9hG4bKx", 0),
        (b"192.0.2.100:5060;branch=z9hG4bKx", 0),
        (b"192.0.2.9:5060;node=1;branch=z9hG4bKx", 0),
    ],
)
def test_response_is_forwarded_to_node_that_sent_request(node, via, to):
    assert node.receive(b"SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP " + via + b"\r\n\r\n") == to


def test_response_is_matched_by_listener_via_and_keeps_listener(node):
    node.world.listeners = (*node.world.listeners, Address.parse(b"198.51.100.1", 5070))
    response = b"SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP 198.51.100.1:5070;node=1;branch=z9\r\n\r\n"
    assert anycast_router_at(node.world, node.mailbox).forward_if_owned_by_other_node(1, PHONE, response)
    assert AnycastDatagram.decode(node.mailbox.pop_messages(9)[0][3:]) == (1, PHONE, response)
    assert node.receive(b"SIP/2.0 200 " + b"1;" * 40) == node.receive(b"SIP/2.0 200 1" + b"1;" * 40) == 0


@pytest.mark.parametrize("own", [12, 259, 65_535])
def test_multi_digit_node_id_in_via_is_recognized(node, own):
    node.anycast_router = anycast_router_at(node.world, node.mailbox, own)
    response = b"SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP 192.0.2.100:5060;node=%d;branch=z9"
    assert (node.receive(response % 3), node.receive(response % own)) == (3, 0)


def test_via_contains_node_id(node):
    assert node.world.worker.server_identity.via_prefixes == (b"Via: SIP/2.0/UDP 192.0.2.100:5060;node=2;branch=",)


def test_invite_retransmission_and_cancel_go_to_node_setting_up_call(node):
    alice = node.flow.phones["alice"]
    assert node.receive(alice.last_sent("INVITE")) == 1
    assert node.receive(alice.cancel()) == 1
    assert node.receive(alice.request("INVITE", "sip:bob@example.com")) == 0
    assert node.receive(b"CANCEL sip:x SIP/2.0\r\n\r\n") == 0
    node.flow.run(["reply bob 200", "ack alice"])
    assert node.receive(alice.last_sent("ACK")) == 0, "any node handles an in-dialog request"
    assert node.receive(alice.register()) == 0


@pytest.mark.parametrize(("seconds", "has_failed", "owner"), [(1.5, False, 0), (0.5, False, 1), (1.5, True, 1)])
def test_retransmitted_cancel_stays_here_only_if_its_handover_has_had_no_effect(node, seconds, has_failed, owner):
    cancel = node.flow.phones["alice"].cancel()
    assert node.receive(cancel) == 1
    node.flow.run(["reply bob 487"] * has_failed)
    node.world.wait(seconds)
    assert node.receive(cancel) == owner


def test_cancel_goes_to_node_that_last_changed_early_dialog(node):
    """The dialog record belongs to another node, which has forwarded the same INVITE."""
    alice, tracker = node.flow.phones["alice"], node.world.worker.dialog_tracker
    tracker.store.rules = DialogTrackingSettings(node_id=3, is_anycast_cluster=True)
    ((key, _),) = tracker.store.table.scan(0, 100)[0]
    assert tracker.get_dialog(key).update(bool)
    assert node.receive(alice.cancel()) == 3
    node.flow.run(["reply bob 200", "ack alice"])
    assert node.receive(alice.in_dialog("INVITE")) == 1


def test_ack_for_failure_goes_to_node_that_retransmits_it(node):
    alice = node.flow.phones["alice"]
    node.world.worker.dialog_tracker.store.rules = DialogTrackingSettings(node_id=3, is_anycast_cluster=True)
    node.flow.run(["reply bob 603"])
    assert node.receive(alice.ack(alice.final_response())) == 3


def test_reinvite_and_its_ack_go_to_node_that_owns_call(node):
    node.flow.run(["reply bob 200", "ack alice"])
    alice = node.flow.phones["alice"]
    first, again = str(alice.invite.cseq), alice.in_dialog("INVITE")
    assert node.receive(again) == 1
    assert node.receive(again.replace(b"INVITE", b"ACK")) == 1
    assert node.receive(again.replace(b"INVITE", b"CANCEL")) == 1
    assert node.receive(alice.in_dialog("BYE")) == 0
    bob = node.flow.phones["bob"]
    assert node.receive(bob.in_dialog("ACK", cseq=first)) == 1, "the callee has its own CSeq space"
    assert node.receive(alice.in_dialog("INVITE", cseq=first)) == 1


def test_bye_of_a_transferor_follows_its_refer(node):
    node.flow.run(["reply bob 200", "ack alice"])
    alice = node.flow.phones["alice"]
    assert [node.receive(alice.in_dialog(method)) for method in ("BYE", "REFER", "BYE")] == [0, 1, 1]
    assert node.receive(node.flow.phones["bob"].in_dialog("BYE")) == 0, "this node may have completed the transfer"


def test_bye_at_a_worker_that_cannot_have_seen_a_refer_goes_to_the_node_of_its_call(node):
    node.flow.run(["reply bob 200", "ack alice"])
    node.world.worker.features[PolicyServices].is_call_id_owned_by_worker = lambda _: False
    assert node.receive(node.flow.phones["alice"].in_dialog("BYE")) == 1


def test_initial_ack_stays_local_even_with_large_cseq(node):
    alice = node.flow.phones["alice"]
    alice.cseq = 70_000
    node.flow.run(["invite alice bob", "reply bob 200", "ack alice"])
    ack = alice.last_sent("ACK")
    assert (parse(ack).cseq > 0xFFFF, node.receive(ack)) == (True, 0)


def test_cancel_waits_for_dialog_replication(node):
    alice = node.flow.phones["alice"]
    invite = alice.request("INVITE", "sip:bob@example.com")
    cancel = alice.cancel()
    assert node.anycast_router.forward_if_owned_by_other_node(0, PHONE, cancel)
    assert node.target_node() == 0
    node.flow.deliver(alice, invite)
    node.flow.run(["wait 0.1"])
    assert node.target_node() == 1
    assert node.anycast_router.requests_awaiting_dialog_count == 0


def test_cancel_of_local_invite_does_not_wait(node):
    store = node.world.worker.dialog_tracker.store
    ((key, _),) = store.table.scan(0, 100)[0]
    assert store.remove_record(key, store.read_record(key)[1])
    assert node.receive(node.flow.phones["alice"].cancel()) == 0


def test_reinvite_waits_for_dialog_replication(node):
    node.flow.run(["reply bob 200", "ack alice"])
    alice = node.flow.phones["alice"]
    again = alice.in_dialog("INVITE")
    store = node.world.worker.dialog_tracker.store
    call = node.world.worker.dialog_tracker.match_dialog(parse(again))
    assert store.remove_record(call.key, call.cas_token)
    assert node.receive(again.replace(b"INVITE", b"ACK")) == 0, "an ACK is routed by its own Route"
    assert node.receive(again.replace(DIALOG_ID_PARAM, b"")) == 0, "a call without a dialog ID is not replicated"
    assert node.receive(again.replace(b";tag=" + parse(again).to_tag, b"")) == 0, "an initial INVITE does not wait"
    assert node.anycast_router.forward_if_owned_by_other_node(0, PHONE, again)
    assert node.target_node() == 0
    store.commit_record(call.key, 0, call.encoded_record)
    node.flow.run(["wait 1"])
    assert node.target_node(again) == 1


@pytest.mark.parametrize("policy", ["hide_topology", "hide_in_user_part", "b2bua"])
@pytest.mark.parametrize("method", ["ACK", "BYE"])
def test_request_in_topology_hidden_call_waits_for_replication(tmp_path, policy, method):
    """Only the dialog record says where the callee is."""
    node = Node(tmp_path, f"policy={policy}")
    node.world.worker.features[TopologyHiding].policy_uses_topology_hiding = True
    node.flow.run(["reply bob 200"])
    store = node.world.worker.dialog_tracker.store
    ((key, call),) = store.table.scan(0, 100)[0]
    alice = node.flow.phones["alice"]
    alice.enter_dialog(alice.final_response(), caller=True)
    request = alice.in_dialog(method, cseq=str(alice.invite.cseq))
    assert node.receive(request) == 0, "the 2xx has been replicated"
    assert node.receive(alice.register()) == node.receive(b"BYE sip:a SIP/2.0\r\n\r\n") == 0
    hidden_request = request.replace(request.split()[1], b"sip:bob@192.0.2.9").replace(b"tag=", b"tag=x")
    assert node.receive(hidden_request) == 0, "this call has no topology hiding"
    broken = request.replace(request.split()[1], b"sip:192.0.2.100;=;th=2")
    assert node.receive(broken) == 0, "handled locally, without crashing the worker"
    assert store.remove_record(key, store.read_record(key)[1])
    node.world.worker.features[TopologyHiding].policy_uses_topology_hiding = False
    assert node.receive(request) == 0, "no wait if the policy does not use topology hiding"
    node.world.worker.features[TopologyHiding].policy_uses_topology_hiding = True
    assert node.anycast_router.forward_if_owned_by_other_node(0, PHONE, request)
    assert node.target_node() == 0
    store.commit_record(key, 0, call)
    node.flow.run(["wait 1"])
    assert node.target_node(request) == 2
    assert node.anycast_router.requests_awaiting_dialog_count == 0


def test_cancel_of_unknown_call_is_handled_locally_after_timeout(node):
    node.flow.phones["alice"].request("INVITE", "sip:bob@example.com")
    assert node.anycast_router.forward_if_owned_by_other_node(0, PHONE, node.flow.phones["alice"].cancel())
    announced = []
    for pause in (0.49, 0.02, 1):
        node.flow.run([f"wait {pause}"])
        announced.append(node.target_node())
    assert announced == [0, 2, 0]


def test_cancel_waits_long_enough_for_announcement_of_pending_invite(node):
    """The INVITE's node announces it after 0.2 s, and delivery may take 0.3 s."""
    alice = node.flow.phones["alice"]
    invite, cancel = alice.request("INVITE", "sip:bob@example.com"), alice.cancel()
    assert node.anycast_router.forward_if_owned_by_other_node(0, PHONE, cancel)
    node.flow.run(["wait 0.49"])
    node.anycast_router.on_sip_broadcast_from_peer(b"\1\0" + invite)
    node.flow.run(["wait 0.02"])
    assert node.target_node(cancel) == 1


def test_node_without_dialog_tracking_handles_all_calls(tmp_path):
    flow = Flow(tmp_path)
    flow.run(["world", "phone alice 192.0.2.1:5060"])
    siblings = anycast_router_at(flow.world, IpcMailbox.open(1 << 16))
    invite = flow.phones["alice"].request("INVITE", "sip:bob@example.com")
    assert not siblings.forward_if_owned_by_other_node(0, PHONE, invite)


def test_invite_and_cancel_go_to_node_whose_policy_is_waiting(node):
    alice = node.flow.phones["alice"]
    invite = alice.request("INVITE", "sip:bob@example.com")
    node.anycast_router.on_sip_broadcast_from_peer(b"\1\1" + invite)
    assert node.receive(invite) == node.receive(alice.cancel()) == 257
    assert node.receive(alice.request("INVITE", "sip:bob@example.com")) == 0


def test_call_owner_takes_precedence_over_nonce_issuer(node):
    password = b'\r\nProxy-Authorization: Digest nonce="%b"\r\n' % nonce_from(b"0003")
    assert node.receive(node.flow.phones["alice"].cancel().replace(b"\r\n", password, 1)) == 1


def test_oldest_announced_invites_are_evicted(node, monkeypatch):
    monkeypatch.setattr(siblings, "MAX_REMEMBERED_INVITE_OWNERS", 2)
    alice = node.flow.phones["alice"]
    invites = [alice.request("INVITE", "sip:bob@example.com") for _ in range(3)]
    for invite in invites:
        node.anycast_router.on_sip_broadcast_from_peer(b"\1\0" + invite)
    assert [node.receive(invite) for invite in invites] == [0, 1, 1]


def test_invite_is_announced_while_policy_waits(tmp_path):
    flow, announced = Flow(tmp_path), []
    flow.run(["world policy=sleep_then_relay", "phone alice 192.0.2.1:5060"])
    flow.world.worker.trying_delay_s = 0.2
    flow.world.worker.send_to_anycast_peers = announced.append
    assert flow.run(["invite alice bob", "wait 0.9"]) == []
    assert announced == [flow.phones["alice"].last_sent("INVITE")]


def test_response_to_several_nodes_is_copied_to_all(node):
    """Bob gets a MESSAGE from two nodes, and answers both with the Via of the first."""
    node.flow.run(["request alice MESSAGE sip:bob@example.com", "reply bob 200 MESSAGE"])
    assert node.mailbox.pop_messages(9) == []
    node.flow.run(["retransmit bob"])
    answer = node.flow.phones["bob"].last_sent("200")
    assert node.mailbox.pop_messages(9) == [bytes((ANYCAST_BROADCAST_MESSAGE_TYPE,)) + answer]
    node.anycast_router.on_sip_broadcast_from_peer(b"\1\0" + answer)
    assert node.mailbox.pop_messages(9) == [], "a copy is not copied again"


def test_response_copied_from_peer_stops_retransmissions(node):
    node.flow.run(["request alice MESSAGE sip:bob@example.com"])
    bob = node.flow.phones["bob"]
    node.anycast_router.on_sip_broadcast_from_peer(b"\1\0" + bob.reply(200, "MESSAGE"))
    assert node.anycast_router.owner_node_by_pending_invite == {}
    (response,) = node.world.collect_sent_messages()
    assert (response.to, response.message.status) == (node.flow.phones["alice"].at, 200)
    assert node.flow.run(["wait 40"]) == []


@pytest.mark.parametrize("final_step", ["reply desk 200", "reply desk 603", "cancel alice"])
def test_branch_on_other_node_is_cancelled_when_call_setup_ends(tmp_path, final_step):
    """Both nodes have forwarded the INVITE, and each gets responses from one of two phones."""
    flows, announced = [Flow(tmp_path / name) for name in ("one", "two")], []
    for flow, phone in zip(flows, ("desk", "bob"), strict=True):
        flow.directory.mkdir()
        flow.run(["world dialogs=100", "phone alice 192.0.2.1:5060"])
        flow.run(["registered bob 192.0.2.2:5060", "registered desk 192.0.2.3:5060 user=bob"])
        flow.run(["invite alice bob", f"reply {phone} 180"])
    one, two = flows
    one.world.worker.send_to_anycast_peers = announced.append
    one.run([final_step])
    ended = announced.pop()
    peer_router = anycast_router_at(two.world, mailbox := IpcMailbox.open(1 << 16))
    (peer_router.on_sip_broadcast_from_peer(b"\1\0" + ended), peer_router.on_sip_broadcast_from_peer(b"\1\0" + ended))
    (cancel,) = two.world.collect_sent_messages()
    assert two.describe([cancel]) == ["bob <- CANCEL sip:bob@192.0.2.2:5060 [vias 1, mf 70]"]
    assert cancel.message.named(b"Reason") == parse(ended).named(b"Reason")
    assert len(two.run(["reply bob 200 CANCEL", "reply bob 487", "wait 40"])) == 1, "only an ACK is sent"
    peer_router.on_sip_broadcast_from_peer(b"\1\0" + ended)
    assert (announced, two.world.collect_sent_messages()) == ([], []), "the call setup ended long ago"
    assert (peer_router.owner_node_by_pending_invite, mailbox.pop_messages(9)) == ({}, []), (
        "no state is kept and nothing is copied again"
    )


@pytest.mark.parametrize(
    ("start", "credentials", "to"),
    [
        (b"REGISTER", b'nonce="%b"' % nonce_from(b"0001"), 1),
        (b"INVITE", b'cnonce="%b", nonce="%b"' % (nonce_from(b"0003"), nonce_from(b"ffff")), 65535),
        (b"REGISTER", b'nonce="%b"' % nonce_from(b"0002"), 0),
        (b"REGISTER", b'cnonce="%b"' % nonce_from(b"0001"), 0),
        (b"REGISTER", b'nonce="0001"', 0),
        (b"ACK", b'nonce="%b"' % nonce_from(b"0001"), 0),
    ],
)
def test_credentials_go_to_node_that_issued_nonce(node, start, credentials, to):
    assert node.receive(start + b" sip:x SIP/2.0\r\nAuthorization: Digest " + credentials) == to


def test_requests_waiting_for_replication_are_limited(node, monkeypatch):
    monkeypatch.setattr(siblings, "MAX_REQUESTS_AWAITING_DIALOG", 2)
    alice, results = node.flow.phones["alice"], []
    for _ in range(3):
        alice.request("INVITE", "sip:bob@example.com")
        results.append(node.anycast_router.forward_if_owned_by_other_node(0, PHONE, alice.cancel()))
    assert results == [True, True, False]


def test_message_stays_local_if_mailbox_is_full(node):
    cancel = node.flow.phones["alice"].cancel()
    node.anycast_router.broadcast_message_to_peers(cancel)
    for size in (4_000, 1):
        while node.mailbox.put(bytes(size)):
            pass
    assert not node.anycast_router.forward_if_owned_by_other_node(0, PHONE, cancel)
    node.anycast_router.broadcast_message_to_peers(cancel)
    assert node.world.count("sipherd:inbox_full") == 2


@pytest.mark.parametrize("body", [b"", b"\0", b"\0\x10", bytes(18), b"\0\x10" + bytes(16)])
def test_malformed_forwarded_datagram_is_rejected(body):
    with pytest.raises(BadClusterFrame):
        AnycastDatagram.decode(body)
