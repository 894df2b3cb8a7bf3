"""Tests for reaching phones through their home node, with a Route signed for each call."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.core.proxy_request import make_proxy_request
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.core.targets import is_reached_over_tls, reachable_targets
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter, filter_reachable_bindings
from proxy.features.push.wake_up import PushNotifier
from proxy.features.stored_requests.request_store import RequestStore
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.commit import commit_location_record
from proxy.registrar.lookup import Target, lookup
from proxy.registrar.push import PushRecipient, PushRules
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.location_table import LocationTable
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_response
from tests.support.calls.bench import CALLER, request
from tests.support.calls.world import World, address
from workers.settings.storage import DialogSettings

BERLIN, MUNICH = b"192.0.2.1:5060", b"198.51.100.1:5060"
CALLED = b"sip:bob@example.com"
PHONE_ADDRESSES = {"alice": "192.0.2.9:5060", "bob": "198.51.100.2:5060"}


def home_router(own: bytes, others: dict[int, bytes]) -> RegistrarNodeRouter:
    return RegistrarNodeRouter(BranchAndRouteSigner(b"s" * 32), own, others)


def invite(call_id: bytes = b"call", route: bytes = b"") -> Message:
    head = b"INVITE %b SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.9;branch=z9hG4bKx\r\n" % CALLED
    names = b"From: <sip:a@example.com>;tag=a\r\nTo: <%b>\r\n" % CALLED
    more = b"Route: %b\r\n" % route if route else b""
    return parse(head + names + more + b"Call-ID: %b\r\nCSeq: 1 INVITE\r\n\r\n" % call_id)


def received_invite(directory: Path) -> Any:
    worker = World(directory).worker
    return SimpleNamespace(message=invite(), is_from_peer_node=False, worker=worker)


def looked_up(directory: Path, bindings: list[Binding]) -> list[Target]:
    table = LocationTable.create(str(directory / "location"), 64)
    assert table.commit(b"bob", 0, encode_bindings(bindings), 2_000, len(bindings))
    targets = lookup(table, b"bob", "INVITE", 1_000)
    table.close()
    return targets


def phones(directory: Path, *registered: tuple[int, int]) -> list[Target]:
    """Return targets for bindings given as (registering node, q value) pairs."""
    bindings = []
    for number, (origin, q) in enumerate(registered):
        binding = Binding(b"sip:bob@10.0.0.%d" % number)
        binding.origin_node, binding.q = origin, q
        bindings.append(binding)
    return looked_up(directory, bindings)


def test_each_remote_contact_has_its_own_branch_and_q(tmp_path):
    received = received_invite(tmp_path)
    targets = phones(tmp_path, (1, 700), (2, 900), (3, 500), (2, 100))
    router = home_router(BERLIN, {2: MUNICH, 3: MUNICH})
    remote, local, *others = router.select_contacts(received, CALLED, targets)
    assert [target.q for target in others] == [500, 100]
    assert len({target.path for target in (remote, *others)}) == 3
    assert (remote.uri, remote.q, remote.response_timeout_s) == (CALLED, 900, 4.0)
    assert remote.path.startswith(b"<sip:%b;lr;binding=" % MUNICH)
    assert local.uri == b"sip:bob@10.0.0.0"
    local.push_notification_data = PushRecipient._make([b""] * len(PushRecipient._fields))
    assert router.build_target_after_push_wakeup(invite(), CALLED, local) is None, (
        "a phone that re-registers here after a push is called from here"
    )
    received.is_from_peer_node = True
    assert router.select_contacts(received, CALLED, targets) == [local], "a call from a peer is never forwarded back"


@pytest.mark.parametrize("origin", [1, 2])
@pytest.mark.parametrize("socket", [BERLIN, MUNICH, b"10.0.0.5:5060"])
def test_binding_follows_its_address_if_the_nodes_swap_addresses(tmp_path, origin, socket):
    binding = Binding(b"sip:bob@10.0.0.1")
    binding.origin_node, binding.socket = origin, socket
    router, phones = home_router(BERLIN, {2: MUNICH}), looked_up(tmp_path, [binding])
    (target,) = router.select_contacts(received_invite(tmp_path), CALLED, phones)
    assert target.path.startswith(b"<sip:" + MUNICH) == {BERLIN: False, MUNICH: True}.get(socket, origin == 2)


def test_remote_contact_keeps_its_lowered_priority(tmp_path):
    received = received_invite(tmp_path)
    binding = Binding(b"sip:bob@10.0.0.1")
    binding.origin_node, binding.is_unresponsive = 2, True  # it does not respond to pings
    router, (phone,) = home_router(BERLIN, {2: MUNICH}), looked_up(tmp_path, [binding])
    assert router.select_contacts(received, CALLED, [phone])[0].q < 0
    assert router.build_target_after_push_wakeup(invite(), CALLED, phone) is None, (
        "it is not a push notification client"
    )
    phone.push_notification_data = PushRecipient._make([b""] * len(PushRecipient._fields))
    assert router.build_target_after_push_wakeup(invite(), CALLED, phone).q == phone.q


def test_home_node_accepts_peer_route_signed_for_this_call_only(tmp_path):
    received = received_invite(tmp_path)
    (remote,) = home_router(BERLIN, {2: MUNICH}).select_contacts(received, CALLED, phones(tmp_path, (2, 1)))
    munich = home_router(MUNICH, {1: BERLIN})
    assert munich.is_from_peer(invite(route=remote.path))
    assert munich.is_from_peer(invite(route=b"<sip:192.0.2.7;lr>, " + remote.path))
    assert not munich.is_from_peer(invite(b"another", remote.path))
    assert not munich.is_from_peer(parse(invite(route=remote.path).data.replace(b"tag=a", b"tag=b")))
    assert not home_router(BERLIN, {2: MUNICH}).is_from_peer(invite(route=remote.path))


@pytest.mark.parametrize(
    ("uri", "received", "private"),
    [
        (b"sips:bob@192.0.2.7", b"", True),
        (b"sip:bob@192.0.2.7", b"192.0.2.7:1;transport=tls;flow=1.1", True),
        (b"sip:bob@192.0.2.7", b"192.0.2.7:1;transport=wss;flow=1.1", True),
        (b"sips:bob@192.0.2.7", b"192.0.2.7:1;transport=tcp;flow=1.1", False),
        (b"sip:bob@192.0.2.7", b"", False),
    ],
)
def test_phone_reached_over_tls_is_private(tmp_path, uri, received, private):
    binding = Binding(uri)
    binding.received = received
    (target,) = looked_up(tmp_path, [binding])
    assert is_reached_over_tls(target) == private


def test_phone_connected_to_another_home_node_counts_as_reachable(tmp_path):
    results = []
    for origin in (2, 9):
        binding = Binding(b"sip:bob@10.0.0.7")
        binding.origin_node, binding.received = origin, b"203.0.113.7:1;transport=tcp;flow=5"
        (tmp_path / str(origin)).mkdir()
        results += looked_up(tmp_path / str(origin), [binding])
    worker = World(tmp_path).worker
    worker.features[RegistrarNodeRouter], worker.open_connection_tables = (
        home_router(BERLIN, {2: MUNICH}),
        FlowTables([FlowTable.create(0, 7)]),
    )
    assert [phone.origin for phone in filter_reachable_bindings(worker, results)] == [2]


@pytest.mark.parametrize(("method", "count"), [("INVITE", 1), ("OPTIONS", 0)])
def test_disconnected_push_phone_is_reachable_for_methods_that_wake_it(tmp_path, method, count):
    binding = Binding(b"sip:bob@10.0.0.7")
    binding.received = b"203.0.113.7:1;transport=tcp;flow=5"
    (phone,) = looked_up(tmp_path, [binding])
    phone.push_notification_data = PushRecipient._make([b""] * len(PushRecipient._fields))
    (directory := tmp_path / "node").mkdir()
    worker = World(directory, push=PushRules((b"apns",), 604_800)).worker
    request_store = RequestStore(worker, LocationTable.create(str(directory / "kept"), 9), 0)
    worker.features[PushNotifier], worker.open_connection_tables = (
        PushNotifier(worker, request_store),
        FlowTables([FlowTable.create(0, 7)]),
    )
    received = make_proxy_request(worker, request(method), CALLER, 0)
    assert len(reachable_targets(worker, received, CALLED, [phone])) == count


async def rejecting_policy(request) -> None:
    """A home node policy that saves registrations and rejects everything else."""
    if request.method == "REGISTER":
        request.save()
    else:
        request.reply(403)


async def messaging_policy(request) -> None:
    """A policy that sends a MESSAGE of its own."""
    await request.send_request("MESSAGE", "sip:bob@example.com", body="Hello")


def two_homes(parent: Path, policy=None, **more: Any) -> tuple[World, World, ScriptedPhone]:
    """Return node Berlin running `policy`, node Munich, and bob's phone registered at Munich."""
    nodes = []
    for number, (own, script) in enumerate(((BERLIN, policy), (MUNICH, rejecting_policy)), 1):
        directory = parent / str(number)
        directory.mkdir()
        push = PushRules((b"apns",), 604_800)
        node = World(directory, script, listeners=(own.decode(),), node=number, push=push, **more)
        node.worker.features[RegistrarNodeRouter] = RegistrarNodeRouter(
            node.worker.branch_and_route_signer, own, {3 - number: (MUNICH, BERLIN)[number - 1]}
        )
        nodes.append(node)
    berlin, munich = nodes
    bob = ScriptedPhone("bob", address(PHONE_ADDRESSES["bob"]))
    munich.deliver(bob.register(), bob.at)
    payload = munich.location.read_with_cas_token(b"bob@example.com")[0]
    assert decode_bindings(payload)[0].origin_node == 2
    commit_location_record(berlin.location, b"bob@example.com", 0, payload)
    return berlin, munich, bob


def test_locally_generated_message_is_routed_via_home_node(tmp_path):
    berlin, munich, bob = two_homes(tmp_path, messaging_policy)
    alice = ScriptedPhone("alice", address(PHONE_ADDRESSES["alice"]))
    (message,) = berlin.deliver(alice.request("OPTIONS", "sip:example.com"), alice.at)
    assert str(message) == "198.51.100.1:5060 MESSAGE sip:bob@example.com"
    (delivered,) = munich.deliver(message.data, address(BERLIN.decode()))
    assert (delivered.to, delivered.message.body, delivered.header("Record-Route")) == (bob.at, b"Hello", None)


def test_locally_generated_message_has_one_branch_per_home_node(tmp_path):
    berlin, _, _ = two_homes(tmp_path, messaging_policy)
    berlin.worker.features[RegistrarNodeRouter].peer_addresses[3] = b"203.0.113.1:5060"
    payload, cas_token = berlin.location.read_with_cas_token(b"bob@example.com")
    (desk,), (mobile,) = decode_bindings(payload), decode_bindings(payload)
    mobile.contact, mobile.origin_node, mobile.socket = b"sip:bob@203.0.113.2", 3, b"203.0.113.1:5060"
    commit_location_record(berlin.location, b"bob@example.com", cas_token, encode_bindings([desk, mobile]))
    alice = ScriptedPhone("alice", address(PHONE_ADDRESSES["alice"]))
    sent = berlin.deliver(alice.request("OPTIONS", "sip:example.com"), alice.at)
    assert len({datagram.to for datagram in sent}) == len({datagram.message.branch for datagram in sent}) == 2


def test_unresponsive_home_node_gets_four_seconds_and_the_direct_attempt_two(tmp_path):
    berlin, _, _ = two_homes(tmp_path)
    alice = ScriptedPhone("alice", address(PHONE_ADDRESSES["alice"]))
    berlin.deliver(alice.request("INVITE", "sip:bob@example.com"), alice.at)
    bob = address(PHONE_ADDRESSES["bob"])
    assert [any(datagram.to == bob for datagram in berlin.wait(time)) for time in (3.9, 0.2)] == [False, True]
    responses = [[datagram.line for datagram in berlin.wait(time) if datagram.to == alice.at] for time in (1.8, 0.3)]
    assert responses == [[], ["408 Request Timeout"]]


def test_message_via_home_node_has_no_short_timeout(tmp_path):
    """Unlike an INVITE, a MESSAGE gets no 100 that would show the home node is up."""
    berlin, _, _ = two_homes(tmp_path)
    alice = ScriptedPhone("alice", address(PHONE_ADDRESSES["alice"]))
    (sent,) = berlin.deliver(alice.request("MESSAGE", "sip:bob@example.com"), alice.at)
    berlin.wait(3)
    datagrams = berlin.deliver(build_response(sent.message, 200, b"Read", b"tag"), sent.to)
    assert [str(datagram) for datagram in datagrams] == ["192.0.2.9:5060 200 Read"]


def test_home_node_forwards_call_from_peer_without_running_policy(tmp_path):
    berlin, munich, bob = two_homes(tmp_path, dialogs=DialogSettings(enabled=True, capacity=16))
    alice = ScriptedPhone("alice", address(PHONE_ADDRESSES["alice"]))
    (invite,) = berlin.deliver(alice.request("INVITE", "sip:bob@example.com"), alice.at)[1:]
    assert str(invite) == "198.51.100.1:5060 INVITE sip:bob@example.com"
    trying, ringing = munich.deliver(invite.data, address(BERLIN.decode()))
    assert ";did=0;" in str(ringing.header("Record-Route")), "the dialog is tracked on the Berlin node"
    assert (berlin.dialog_table.count, munich.dialog_table.count) == (1, 0)
    assert (trying.message.status, str(ringing)) == (100, f"{bob.at.hostport.decode()} INVITE {bob.contact}")
    munich.deliver(bob.register(expires="0"), bob.at)
    (again,) = berlin.deliver(alice.request("INVITE", "sip:bob@example.com"), alice.at)[1:]
    *_, response = munich.deliver(again.data, address(BERLIN.decode()))
    assert response.message.status == 480
    from_outside = munich.deliver(alice.request("INVITE", "sip:bob@example.com"), alice.at)
    assert from_outside[-1].message.status == 403


def test_cancel_after_crash_reaches_home_node(tmp_path):
    alice = ScriptedPhone("alice", address(PHONE_ADDRESSES["alice"]))
    sent = []
    for directory in ("before", "after"):
        (tmp_path / directory).mkdir()
        berlin, _, _ = two_homes(tmp_path / directory)
        message = alice.cancel() if sent else alice.request("INVITE", "sip:bob@example.com")
        sent.append(berlin.deliver(message, alice.at)[-1])
    invite, cancel = sent
    assert str(cancel) == "198.51.100.1:5060 CANCEL sip:bob@example.com"
    assert cancel.message.branch == invite.message.branch


def test_only_pushed_phone_rings_after_waking_at_another_home_node(tmp_path):
    berlin, munich, _ = two_homes(tmp_path)
    for number, node in enumerate((berlin, munich)):
        worker, table = node.worker, LocationTable.create(str(tmp_path / f"kept{number}"), 9)
        worker.features[PushNotifier] = PushNotifier(worker, RequestStore(worker, table, number))
    mobile, alice = (ScriptedPhone(name, address(PHONE_ADDRESSES["alice"])) for name in ("bob", "alice"))
    contact = "<sip:bob@192.0.2.9:{};pn-provider=apns;pn-param=T.a.voip;pn-prid=1>"
    berlin.deliver(mobile.register(contact=contact.format(5060)), mobile.at)
    berlin.deliver(alice.request("INVITE", "sip:bob@example.com"), alice.at)
    berlin.wait(2)
    for port, token in ((5062, "=1"), (5064, "=2")):
        new_contact = contact.format(port).replace("=1", token)
        munich.deliver(mobile.register(contact=new_contact), mobile.at)
    cas_token = berlin.location.read_with_cas_token(b"bob@example.com")[1]
    payload = munich.location.read_with_cas_token(b"bob@example.com")[0]
    commit_location_record(berlin.location, b"bob@example.com", cas_token, payload)
    (invite,) = (datagram for datagram in berlin.wait(0.4) if b";woken=" in datagram.message.request_uri)
    assert invite.to.hostport == MUNICH
    invites = munich.deliver(invite.data, address(BERLIN.decode()))[1:]
    assert [datagram.line for datagram in invites] == ["INVITE sip:bob@192.0.2.9:5062;wakes"]
