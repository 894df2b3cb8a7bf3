"""Tests that the response fast path forwards exactly what the general path does."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.core.local_names import ServerIdentity
from proxy.limits import counters
from proxy.sip.address import address_with_transport
from proxy.sip.message import Message, parse
from tests.support.calls.world import Policy, World, address
from workers.settings.storage import DialogSettings

pytestmark = pytest.mark.compiled

ALICE, BOB = address("192.0.2.1:5060"), address("192.0.2.2:5060")
INSIDE = "sip:bob@10.0.0.7:5060"
CHANGES = [  # edits to an ordinary response
    ("Via: ", "Via:"),
    (";i=tcp-5", ";i=tcp-6"),
    (";i=tcp-5", ""),
    (";i=tcp-5\r\n", ";i=tcp-5;x=1\r\n"),
    ("Via: ", "v: "),
    ("\r\nVia: SIP/2.0/UDP 192.0.2.1", "\r\nVia: SIP/2.0/UDP 192.0.2.9"),
    ("\r\nVia: SIP/2.0/UDP 192.0.2.1", ", SIP/2.0/UDP 192.0.2.1"),
    ("z9hG4bK", "z9hG4bk"),
    ("From: ", "f: "),
    ("From: ", "FROM:  "),
    ("From: ", "From:\r\n "),
    ("From: <", 'From: "Alice" <'),
    ("\r\nTo: ", " \r\nTo: "),
    (";tag=b", ";tag=b;x=1"),
    (";tag=b", ""),
    (";tag=b", ";tag="),
    (";tag=b", ";TAG=b"),
    (";tag=b", ";tag=" + "b" * 300),
    (";tag=b", " ;tag=b"),
    ("Call-ID: ", "Call-ID: x"),
    ("CSeq: 1 ", "CSeq: 2 "),
    ("CSeq: 1 ", "CSeq: 01 "),
    ("INVITE\r\n", "BYE\r\n"),
    ("Contact: ", "m: "),
    ("Contact: ", "Contact: <sip:other@192.0.2.2>\r\nContact: "),
    ("Contact: <", 'Contact: "Bob" <'),
    ("@192.0.2.2:5060>", "@192.0.2.2:5099>"),
    ("@192.0.2.2:5060>", "@10.0.0.9:5060>;expires=5"),
    ("@192.0.2.2:5060>", "@192.0.2.22:5060>"),
    ("@192.0.2.2:5060>", "@phone.example.net>"),
    ("Contact: ", "Privacy: id\r\nContact: "),
    ("Contact: ", "Remote-Party-ID: <sip:b@c>;privacy=full\r\nContact: "),
    ("Contact: ", "Record-Route: <sip:192.0.2.100;lr>\r\nContact: "),
    ("Contact: ", "X-Something-Of-Many-Letters: 1\r\nContact: "),
    ("Contact: ", "X Y: 1\r\nContact: "),
    ("Contact: ", "X: \x01\r\nContact: "),
    ("Contact: ", "X: é\r\nContact: "),
    ("Contact: ", "X: 1\r\n\t2\r\nContact: "),
    ("Contact: ", "X: 1\nContact: "),
    ("Contact: ", "Max-Forwards: 7\r\nContact: "),
    ("Contact: ", "Max-Forwards: many\r\nContact: "),
    ("Contact: ", "Expires: 7\r\nExpires: 7\r\nContact: "),
    ("Contact: ", "Supported: timer\r\nSupported: path\r\nContact: "),
    ("Contact: ", "X: " + "x" * 9_000 + "\r\nContact: "),
    ("Contact: ", "X: 1\r\n" * 130 + "Contact: "),
    ("Content-Length: ", "Content-Length: 1"),
    ("Content-Length: ", "Content-Length: -"),
    ("Content-Length: ", "l: "),
    ("Content-Length: ", "Content-Length: 0\r\nX: "),
    ("Content-Length: ", "X: "),
    ("Content-Length: ", "X-Content-Length: "),
    ("SIP/2.0 ", "SIP/2.0  "),
    ("SIP/2.0 ", "sip/2.0 "),
    ("SIP/2.0 ", "SIP/3.0 "),
    (" Answer\r\n", "\r\n"),
    (" Answer\r\n", " \r\n"),
    (" Answer\r\n", " Ânswer\r\n"),
    (" Answer\r\n", " Answer\n"),
    ("\r\n\r\n", "\r\n"),
    ("\r\n\r\n", "\r\n\r\nmore"),
]


def policy_for(dialogs: DialogSettings | None) -> Policy | None:
    """Return None (the default policy), or with `dialogs` one that stores SDP for re-INVITE pings."""

    async def route(request: sipherd.Request) -> None:
        if request.method == "INVITE" and not request.in_dialog:
            request.create_dialog("rR")
            request.relay(request.lookup())
        elif request.method == "REGISTER":
            request.save()
        else:
            request.relay()

    return route if dialogs else None


class PathPair:
    """Two nodes with the same secret that get the same messages and must behave identically.

    A leading CRLF forces the general path. With `by_stream` both phones use TCP.
    """

    def __init__(
        self,
        directory: Path,
        contact: str,
        vias: str = "",
        by_stream: bool = False,
        dialogs: DialogSettings | None = None,
    ) -> None:
        self.worlds = []
        for name in ("usual", "general"):
            (directory / name).mkdir(parents=True)
            self.worlds.append(World(directory / name, policy_for(dialogs), dialogs=dialogs))
        self.alice, self.bob = ScriptedPhone("alice", ALICE), ScriptedPhone("bob", BOB)
        self.listener = 0
        if by_stream:
            self.listener = FIRST_STREAM_LISTENER_ID
            self.alice.at, self.bob.at = (address_with_transport(ALICE, TCP, 5), address_with_transport(BOB, TCP, 6))
            for world in self.worlds:
                streams = (address_with_transport(world.listeners[0], TCP),)
                world.worker.server_identity = ServerIdentity(world.listeners, world.domains, streams)
        self.to_both(self.bob.register(contact=f"<{contact}>"), self.bob)
        self.contact, self.vias = contact, vias

    def to_both(self, data: bytes, phone: ScriptedPhone) -> list[Message]:
        """Deliver a request to both nodes, assert equal output, and return it."""
        outputs = [
            [datagram.data for datagram in world.deliver(data, phone.at, self.listener)] for world in self.worlds
        ]
        assert outputs[0] == outputs[1]
        return [parse(output) for output in outputs[0]]

    def call(self, method: str = "INVITE") -> Message:
        """Send a request to bob and return it as forwarded."""
        sent = self.alice.request(method, "sip:bob@example.com", headers=self.vias)
        return self.to_both(sent, self.alice)[-1]

    def build_response(self, request: Message, status: int, changes: list[tuple[str, str]]) -> bytes:
        """Build bob's response to `request`, with the text replacements in `changes` applied."""
        self.bob.received.append(request)
        text = self.bob.reply(status, request.method, contact=self.contact).decode()
        for old, new in changes:
            text = text.replace(old, new, 1)
        return text.encode()

    def compare_paths(self, data: bytes) -> bool:
        """Deliver a response to both nodes; return True if the fast path handled it."""
        from proxy.core.fast_response import forward_response_fast

        fast, general = self.worlds
        before = snapshot(fast)
        is_fast_path = forward_response_fast(fast.worker, data, self.listener)
        if not is_fast_path:
            assert snapshot(fast) == before, data
            fast.core.receive(b"\r\n" + data, self.bob.at, self.listener)
        general.core.receive(b"\r\n" + data, self.bob.at, self.listener)
        assert snapshot(fast) == snapshot(general), data
        sent = [[(datagram.data, datagram.to) for datagram in world.collect_sent_messages()] for world in self.worlds]
        assert sent[0] == sent[1], data
        return is_fast_path


def snapshot(world: World) -> tuple[object, ...]:
    """Return a snapshot of all state that a response may change."""
    layer = world.layer
    states = [
        (transaction.state, transaction.datagram, transaction.transaction_user is None)
        for transaction in layer.server_transactions.all_entries() + layer.client_transactions.all_entries()
    ]
    counts = [world.counters.get(counters.shm_column_for_counter(at)) for at in range(len(counters.COUNTER_NAMES))]
    records = world.dialog_table.scan(0, 100)[0] if world.dialogs else []
    return (states, counts, len(layer.outbox), len(layer.timers), layer.get_stats(), layer.capacity_slots_used, records)


@pytest.mark.parametrize("method", ["INVITE", "MESSAGE"])
@pytest.mark.parametrize("contact", ["sip:bob@192.0.2.2:5060", INSIDE])
@pytest.mark.parametrize("vias", ["", "Via: SIP/2.0/UDP 198.51.100.7;branch=z9hG4bKfar"])
@pytest.mark.parametrize("by_stream", [False, True])
def test_ordinary_response_takes_fast_path(
    tmp_path: Path, method: str, contact: str, vias: str, by_stream: bool
) -> None:
    path_pair = PathPair(tmp_path, contact, vias, by_stream)
    request = path_pair.call(method)
    for status in (100, 180, 183, 200):
        assert path_pair.compare_paths(path_pair.build_response(request, status, []))
    # retransmission: the request state is already gone
    assert not path_pair.compare_paths(path_pair.build_response(request, 200, []))


@pytest.mark.parametrize("contact", ["sip:bob@192.0.2.2:5060", INSIDE])
@pytest.mark.parametrize("by_stream", [False, True])
def test_response_to_bye_is_forwarded_identically(tmp_path: Path, contact: str, by_stream: bool) -> None:
    path_pair = PathPair(tmp_path, contact, "", by_stream)
    answer = path_pair.build_response(path_pair.call(), 200, [])
    assert path_pair.compare_paths(answer)
    path_pair.alice.enter_dialog(parse(answer), caller=True)
    bye = path_pair.to_both(path_pair.alice.in_dialog("BYE"), path_pair.alice)[-1]
    elsewhere = [("sip:bob@", "sip:bob@192.0.2.7;x=")]
    assert not path_pair.compare_paths(path_pair.build_response(bye, 200, elsewhere))
    bye = path_pair.to_both(path_pair.alice.in_dialog("BYE"), path_pair.alice)[-1]
    assert path_pair.compare_paths(path_pair.build_response(bye, 200, []))


@pytest.mark.parametrize("contact", ["sip:bob@192.0.2.2:5060", INSIDE])
@pytest.mark.parametrize("by_stream", [False, True])
def test_ordinary_responses_update_dialog_identically(tmp_path: Path, contact: str, by_stream: bool) -> None:
    path_pair = PathPair(tmp_path, contact, "", by_stream, DialogSettings(enabled=True))
    request = path_pair.call()
    for status in (100, 180, 183, 200):
        assert path_pair.compare_paths(path_pair.build_response(request, status, []))


@pytest.mark.parametrize("change", CHANGES)
def test_unusual_responses_update_dialog_identically(tmp_path: Path, change: tuple[str, str]) -> None:
    path_pair = PathPair(tmp_path, "sip:bob@192.0.2.2:5060", "", False, DialogSettings(enabled=True))
    request = path_pair.call()
    for status in (180, 200):
        path_pair.compare_paths(path_pair.build_response(request, status, [change]))


@pytest.mark.parametrize("status", [302, 486, 503, 603])
def test_failure_response_takes_general_path(tmp_path: Path, status: int) -> None:
    path_pair = PathPair(tmp_path, INSIDE)
    request = path_pair.call()
    assert not path_pair.compare_paths(path_pair.build_response(request, status, []))
    assert not path_pair.compare_paths(path_pair.build_response(request, 200, []))


def test_responses_after_cancel_are_forwarded_identically(tmp_path: Path) -> None:
    path_pair = PathPair(tmp_path, INSIDE)
    request = path_pair.call()
    path_pair.compare_paths(path_pair.build_response(request, 180, []))
    sent = path_pair.to_both(path_pair.alice.cancel(), path_pair.alice)
    cancel = next(message for message in sent if message.is_request)
    assert not path_pair.compare_paths(path_pair.build_response(cancel, 200, []))
    path_pair.compare_paths(path_pair.build_response(request, 200, []))  # the 200 has crossed the CANCEL


@settings(deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_random_responses_are_forwarded_identically(tmp_path_factory, data: st.DataObject) -> None:
    contact = data.draw(st.sampled_from(["sip:bob@192.0.2.2:5060", INSIDE]))
    path_pair = PathPair(tmp_path_factory.mktemp("twins"), contact, "", data.draw(st.booleans()))
    request = path_pair.call(data.draw(st.sampled_from(["INVITE", "MESSAGE"])))
    change_lists = st.lists(st.sampled_from(CHANGES), max_size=3)
    for status in data.draw(st.lists(st.sampled_from([99, 100, 180, 200, 202, 486]), max_size=4)):
        path_pair.compare_paths(path_pair.build_response(request, status, data.draw(change_lists)))


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("by_stream", [False, True])
def test_each_unusual_response_is_forwarded_identically(
    tmp_path: Path, change: tuple[str, str], by_stream: bool
) -> None:
    path_pair = PathPair(tmp_path, "sip:bob@192.0.2.2:5060", "", by_stream)
    request = path_pair.call()
    for status in (180, 200):
        path_pair.compare_paths(path_pair.build_response(request, status, [change]))
