"""After a failover, no phone rings on and no caller waits, also on a connection or in a call that was answered."""

from __future__ import annotations

from functools import partial

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP, WS
from proxy.dialog.rules import DialogTrackingSettings
from proxy.features.dialog_tracking.failover.takeover_scan import TakeoverScan
from proxy.features.uac.resumption import resume_answered_calls
from proxy.shm.flows import FlowTable, FlowTables
from proxy.sip.address import address_with_transport, parse_address
from proxy.sip.message import parse
from sipherd.testing.tables import without_descriptor
from tests.support.features.gateway_calls import requests, responses
from tests.support.features.takeover_node import BOB, Node

DESK, CALLER = "192.0.2.3", "192.0.2.1"
each_hiding = pytest.mark.parametrize("headers", [{}, {"Hide": "1"}], ids=["plain", "hidden"])


class Connections:
    """The TCP connections of a node's phones."""

    def __init__(self, node: Node) -> None:
        self.node, self._slots, self._phones = node, [], {}
        self._table = without_descriptor(FlowTable.create(0, 7))
        self._table.reset()
        node.world.worker.open_connection_tables = FlowTables([self._table])

    def open(self, host: str, transport: int = TCP):
        """Return the address of a new connection."""
        slot = len(self._slots) + 1
        source = parse_address(host.encode(), 40_000 + slot)
        flow = self._table.add_connection(slot, FIRST_STREAM_LISTENER_ID, transport, False, 0, source.sockaddr)
        address = address_with_transport(source, transport, flow)
        self._slots.append((slot, address))
        return address

    def register(self, user: str, host: str):
        """Register a phone over a new connection, and return that."""
        address = self.open(host)
        phone = self._phones.setdefault(host, ScriptedPhone(host, address, user))
        phone.contact, phone.at = f"sip:{user}@{host};transport=tcp", address
        worker = self.node.world.worker
        socket = worker.server_identity.listeners[FIRST_STREAM_LISTENER_ID].hostport_with_uri_params
        assert worker.registrar.save(parse(phone.register()), address, socket, worker.wall_ms).status == 200
        return address

    def close(self):
        """Close all connections."""
        for slot, address in self._slots:
            self._table.mark_connection_closed(slot)
            self.node.world.unreachable_addresses.add(address)

    def fail_over(self):
        """Close all connections, let another node take over, and return what that sends."""
        self.close()
        return take_over(self.node, FlowTables([self._table]))


def take_over(node: Node, connections=None):
    node.crash(resumes=False)
    node.world.worker.open_connection_tables = connections
    node.takeover.dialog_store.rules = DialogTrackingSettings(node_id=2, default_sharing_tag=b"vip", replicated=True)
    node.takeover.own_node_and_pid = 2, node.takeover.own_node_and_pid[1]
    resume = partial(resume_answered_calls, node.world.worker, 0, lambda _: True)
    TakeoverScan(node.world.worker, node.takeover.dialog_store.table, [resume], includes_answered=True).start_now()
    return node.set_active(True) + node.advance(1.4) + node.tick()


def ring_two_phones(node: Node, headers: dict):
    """Return the INVITEs to Bob's phone on UDP and to his desk phone."""
    names = {f"X-{name}": value for name, value in headers.items()}
    invites = sorted(requests(node.request("INVITE", "sip:bob@example.com", headers=names)), key=lambda x: x.to.host)
    for invite in invites:
        node.answer(invite, 180)
    node.key = next(iter(node.takeover.dialog_store.table.scan(0, 100_000)[0]))[0]
    return invites


@each_hiding
@pytest.mark.parametrize("has_stopped", [False, True])
def test_other_branch_of_an_answered_call_is_cancelled_again_unless_it_has_stopped(node, headers, has_stopped):
    node.register("sip:bob@example.com", f"sip:bob@{DESK}")
    winner, loser = ring_two_phones(node, headers)
    (cancel,) = requests(node.answer(winner, 200), "CANCEL")
    if has_stopped:
        node.answer(cancel, 200), node.answer(loser, 487), node.advance(1.1)
    resent = {(each.data, each.to) for each in take_over(node)}
    assert resent == (set() if has_stopped else {(cancel.data, cancel.to)})
    node.answer(loser, 487)
    assert (node.dialog.is_live, node.dialog.get_optional_field(b"cancels")) == (True, b"")


@each_hiding
@pytest.mark.parametrize("absence_s", [0, 20, 70])
@pytest.mark.parametrize("is_before_failover", [True, False])
@pytest.mark.parametrize("ending", ["answer", "voicemail", "408"])
def test_ringing_phone_gets_its_cancel_on_its_new_connection(node, headers, ending, is_before_failover, absence_s):
    connections = Connections(node)
    connections.register("bob", DESK)
    other, desk = ring_two_phones(node, headers | ({"Direct": "1"} if ending == "408" else {}))
    assert (other.to.host.decode(), desk.to.transport) == (BOB, TCP)
    is_before_failover or connections.fail_over()
    node.answer(other, 200) if ending == "answer" else node.advance(20.5)
    is_before_failover and connections.fail_over()
    node.advance(absence_s + 0.1)
    address = connections.register("bob", DESK)
    cancels = [each.message for each in node.advance(5) if each.to == address]
    expected = [("CANCEL", desk.message.branch, desk.message.call_id)] if absence_s < 64 else []
    assert [(each.method, each.branch, each.call_id) for each in cancels] == expected
    assert node.count("sipherd:held_messages_dropped") == (not expected)


@pytest.mark.parametrize("is_before_failover", [True, False])
@pytest.mark.parametrize("reconnecting_host", [CALLER, DESK], ids=["the caller", "another device"])
@pytest.mark.parametrize("status", [200, 486])
def test_caller_gets_its_final_response_on_its_new_connection(node, is_before_failover, reconnecting_host, status):
    connections = Connections(node)
    source = connections.register("alice", CALLER)
    phone = connections._phones[CALLER]
    data = phone.request("INVITE", "sip:bob@example.com").replace(b"\r\n", b"\r\nX-Direct: 1\r\n", 1)
    (invite,) = requests(node.world.deliver(data, source, FIRST_STREAM_LISTENER_ID))
    node.answer(invite, 180)
    is_before_failover or connections.fail_over()
    node.answer(invite, status)
    is_before_failover and connections.fail_over()
    node.advance(8)
    address = connections.register("alice", reconnecting_host)
    sent = node.advance(5) + (node.answer(invite, 200) if status == 200 else [])  # the callee retransmits its 2xx
    statuses = {each.message.status for each in responses(sent) if each.to == address}
    assert statuses == ({status} if reconnecting_host == CALLER else set())


@each_hiding
@pytest.mark.parametrize("has_moved", [False, True], ids=["stayed", "registered while ringing"])
@pytest.mark.parametrize("case", ["failover", "lost connection", "still connected", "other host", "other transport"])
def test_phone_that_answers_on_a_new_connection_gets_its_requests_there(node, monkeypatch, headers, case, has_moved):
    """baresip opens a connection for its 200, and does not register again."""
    connections = Connections(node)
    old = connections.register("bob", DESK)
    _, invite = ring_two_phones(node, headers)
    node.advance(2)
    if has_moved:
        old = connections.register("bob", DESK)
    if case == "lost connection":
        connections.close()
    elif case != "still connected":
        connections.fail_over()
    new = connections.open(CALLER if case == "other host" else DESK, WS if case == "other transport" else TCP)
    with monkeypatch.context() as patch:
        patch.setattr(node, "_deliver", lambda data, _, listener: node.world.deliver(data, new, listener))
        (answer,) = responses(node.answer(invite, 200))
    sent = requests(node.follow_up(answer, "ACK"), "ACK") + requests(node.follow_up(answer, "BYE"), "BYE")
    flow = {"failover": new.flow, "lost connection": new.flow, "still connected": old.flow}.get(case, 0)
    assert [each.to.flow for each in sent] == [flow] * 2  # without a flow, the server tries a registered Contact
