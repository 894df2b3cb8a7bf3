"""Tests for locally generated requests: one result each, and cleanup of INVITEs."""

from __future__ import annotations

import weakref
from functools import partial
from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.constants import TCP, UDP
from proxy.core.client_request import UacRequest
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.encoding.layout import BYE_PENDING_FLAGS, FLAG_BYE_TO_CALLEE_PENDING, FLAG_BYE_TO_CALLER_PENDING
from proxy.dialog.legs.pending_byes import mark_bye_as_completed, mark_byes_pending
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.timers.intervals import DialogTimerSettings
from proxy.features.gateways.health_check import build_options_ping
from tests.support.calls.dialog_views import view_of
from tests.support.calls.world import Sent, World, address

LONG = 400


def build(method: str, via: bytes, hostport: bytes) -> bytes:
    name = method.encode()
    return (
        b"%b sip:bob@192.0.2.2 SIP/2.0\r\n%bMax-Forwards: 70\r\nFrom: <sip:%b>;tag=1\r\n"
        b"To: <sip:bob@192.0.2.2>\r\nCall-ID: 1\r\nCSeq: 1 %b\r\nContact: <sip:%b>\r\n\r\n"
    ) % (name, via, hostport, name, hostport)


class ClientScenario:
    """A worker that sends a request to bob; `statuses` collects the reported statuses."""

    def __init__(self, directory: Path, method: str) -> None:
        self.world = World(directory)
        self.bob = ScriptedPhone("bob", address("192.0.2.2:5060"))
        self.statuses: list[int] = []
        self.request = UacRequest(self.world.worker, method, b"x", build, self.statuses.append)
        self.received_methods: list[str] = []

    def send_to(self, uri: bytes = b"sip:192.0.2.2") -> None:
        self.request.send_to(uri, b"")
        self.collect(self.world.collect_sent_messages())

    def collect(self, sent: list[Sent]) -> None:
        for datagram in sent:
            if datagram.message.data not in [message.data for message in self.bob.received]:
                self.received_methods.append(datagram.message.method)
            self.bob.received.append(datagram.message)

    def reply(self, status: int) -> None:
        self.collect(self.world.deliver(self.bob.reply(status, self.request.method), self.bob.at))


@pytest.mark.parametrize(
    ("method", "statuses", "results", "methods"),
    [
        ("OPTIONS", [200], [200], ["OPTIONS"]),
        ("OPTIONS", [100, 404], [404], ["OPTIONS"]),
        ("OPTIONS", [], [408], ["OPTIONS"]),
        ("OPTIONS", [180], [408], ["OPTIONS"]),
        ("INVITE", [180, 200], [200], ["INVITE", "ACK"]),
        ("INVITE", [202], [202], ["INVITE", "ACK"]),
        ("INVITE", [486], [486], ["INVITE", "ACK"]),
        ("INVITE", [], [408], ["INVITE"]),
        ("INVITE", [180], [0], ["INVITE", "CANCEL"]),  # no final response
    ],
)
def test_result_and_follow_up_requests_per_response(tmp_path, method, statuses, results, methods):
    scenario = ClientScenario(tmp_path, method)
    scenario.send_to()
    for status in statuses:
        scenario.reply(status)
    scenario.collect(scenario.world.wait(LONG))
    assert (scenario.statuses, scenario.received_methods) == (results, methods)
    assert scenario.world.transaction_and_timer_counts() == (0, 0, 0)


def test_abandoned_invite_reports_no_second_result(tmp_path):
    scenario = ClientScenario(tmp_path, "INVITE")
    scenario.send_to()
    scenario.reply(180)
    scenario.collect(scenario.world.wait(33))
    scenario.reply(487)
    assert (scenario.statuses, scenario.received_methods) == ([0], ["INVITE", "CANCEL", "ACK"])


def test_each_late_2xx_to_abandoned_invite_gets_ack(tmp_path):
    scenario = ClientScenario(tmp_path, "INVITE")
    scenario.send_to()
    scenario.reply(180)
    for seconds in (60, 10):
        scenario.collect(scenario.world.wait(seconds))
        scenario.reply(200)
    assert [message.method for message in scenario.bob.received].count("ACK") == 2


def test_each_2xx_gets_its_ack(tmp_path):
    scenario = ClientScenario(tmp_path, "INVITE")
    scenario.send_to()
    for number in (1, 2, 3):
        scenario.reply(200)
        assert [message.method for message in scenario.bob.received] == ["INVITE"] + ["ACK"] * number
    invite, ack, *_ = scenario.bob.received
    assert invite.branch != ack.branch, "the ACK is a separate transaction (RFC 3261 §17.1.1.3)"
    assert scenario.statuses == [200]


def test_listener_determines_transport(tmp_path):
    world = World(tmp_path, streams=("tcp:192.0.2.100:5060",))
    for socket, transport in ((b"", UDP), (b"192.0.2.100:5060;transport=tcp", TCP)):
        client_request = UacRequest(world.worker, "OPTIONS", b"x" + socket, build, print)
        client_request.send_to(b"sip:192.0.2.2:5060", socket)
        assert [datagram.to.transport for datagram in world.collect_sent_messages()] == [transport]


def test_cancel_uses_listener_of_its_invite(tmp_path):
    world = World(tmp_path, listeners=("192.0.2.100:5060", "192.0.2.100:5070"))
    bob = ScriptedPhone("bob", address("192.0.2.2:5060"))
    UacRequest(world.worker, "INVITE", b"x", build, print).send_to(b"sip:192.0.2.2", b"192.0.2.100:5070")
    bob.received.append(world.collect_sent_messages()[0].message)
    world.deliver(bob.reply(180, "INVITE"), bob.at, 1)
    assert {(datagram.message.method, datagram.listener) for datagram in world.wait(33)} == {("CANCEL", 1)}


def test_options_ping_over_tcp_uses_our_name_in_all_headers(tmp_path):
    world, uri = World(tmp_path, streams=("tcp:192.0.2.100:5060",)), b"sip:192.0.2.2;transport=tcp"
    client_request = UacRequest(world.worker, "OPTIONS", b"x", partial(build_options_ping, uri, b"1@a"), print)
    client_request.send_to(uri, b"", b"sbc.example.net:5060")
    (sent,) = world.collect_sent_messages()
    assert sent.message.via.host == b"sbc.example.net"
    assert sent.header("Contact") == "<sip:sbc.example.net:5060;transport=tcp>"
    assert sent.header("From") == "<sip:probe@sbc.example.net:5060>;tag=1"


def test_unsendable_request_reports_503_immediately(tmp_path):
    uris = b"tel:110", b"sip:", b"sip:nowhere.example", b"sip:192.0.2.2", b"sip:[2001:db8::2]"
    for number, uri in enumerate(uris):
        (directory := tmp_path / f"{number}").mkdir()
        scenario = ClientScenario(directory, "OPTIONS")
        scenario.world.unreachable_addresses.add(scenario.bob.at)
        scenario.send_to(uri)
        assert (scenario.statuses, scenario.received_methods) == ([503], [])


def test_byes_planned_again_after_crash_keep_their_cseq():
    """An identical BYE is a retransmission; with another CSeq it would be a second BYE."""
    leg = LegRecord(b"b", state=int(DialogState.CONFIRMED))
    record = view_of(DialogRecord(b"key", state=int(DialogState.CONFIRMED), callees=[leg]))
    assert mark_byes_pending(record, EndReason.MI_TERMINATION, 7)
    planned = record.record()
    assert not mark_byes_pending(record, EndReason.LIFETIME_TIMEOUT, 9)
    assert (record.record(), record.next_check_at) == (planned, 7)
    assert record.callees[0].flags == FLAG_BYE_TO_CALLEE_PENDING | FLAG_BYE_TO_CALLER_PENDING


@pytest.mark.parametrize("last", [FLAG_BYE_TO_CALLEE_PENDING, FLAG_BYE_TO_CALLER_PENDING])
def test_byes_stay_pending_until_last_callee_completes(last):
    legs = [LegRecord(b"a", flags=FLAG_BYE_TO_CALLEE_PENDING), LegRecord(b"b", flags=last)]
    record = view_of(DialogRecord(b"key", state=int(DialogState.DELETED), flags=BYE_PENDING_FLAGS, callees=legs))
    for tag, bit, flags in ((b"a", FLAG_BYE_TO_CALLEE_PENDING, BYE_PENDING_FLAGS), (b"b", last, 0)):
        assert mark_bye_as_completed(
            record.find_party(tag, bit == FLAG_BYE_TO_CALLER_PENDING), 7, DialogTimerSettings()
        )
        assert record.flags == flags


def test_callback_is_released_after_result(tmp_path):
    """The callback's owner references the request, and workers run without a cycle collector."""
    scenario = ClientScenario(tmp_path, "OPTIONS")

    def callback(status: int) -> None:
        """A callback that only the request references."""

    scenario.request.final_status_callback, reference = callback, weakref.ref(callback)
    del callback
    scenario.send_to()
    scenario.reply(200)
    assert reference() is None
