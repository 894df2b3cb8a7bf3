"""Tests that the dialog record follows policy changes to an INVITE and its responses."""

from __future__ import annotations

from pathlib import Path

import pytest

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.dialog.encoding.decoded import DialogRecord
from proxy.dialog.encoding.layout import LEG_FLAG_CALLEE_IS_EXTERNAL, LEG_FLAG_GATEWAY
from proxy.dialog.states import EndReason
from proxy.dialog.validation import Validity
from proxy.features.uac.dialog_requests import InDialogSender
from tests.support.calls.world import Sent, World, address, script_of
from workers.settings.storage import DialogSettings

ALICE, BOB = address("192.0.2.1:5060"), address("192.0.2.2:5060")
ALICE_CONTACT = b"sip:alice@198.51.100.1:4444"
BOB_CONTACT = b"sip:bob@198.51.100.2:5555"
MOVED = b"sip:sales@moved.example.com"


class Call:
    """A call from Alice to Bob through a policy that changes From, To and Contact."""

    def __init__(self, directory: Path, contact: bytes = ALICE_CONTACT) -> None:
        self.contact = contact
        self.validities: list[Validity] = []
        self.fixed: list[tuple[bytes, bytes]] = []
        script = script_of(self.route, self.on_reply)
        self.world = World(directory, script, dialogs=DialogSettings(enabled=True))
        self.alice, self.bob = ScriptedPhone("alice", ALICE), ScriptedPhone("bob", BOB)

    async def route(self, request: sipherd.Request) -> None:
        if request.in_dialog:
            self.validities.append(request.validate_dialog())
            before = str(request.uri).encode()
            assert request.fix_route()
            self.fixed.append((before, str(request.uri).encode()))
            if request.method == "INVITE":
                request.headers["m"] = f"<{MOVED.decode()}>"
            request.relay()
            return
        request.create_dialog()
        request.change_from(uri="sip:+4930123456@example.com")
        request.change_from(name="Sales")
        request.change_to(uri="sip:555@gateway.example.com")
        request.headers["m"] = f"<{self.contact.decode()}>"
        request.relay("sip:bob@192.0.2.2:5060")

    def on_reply(self, request: sipherd.Request, reply: sipherd.Reply) -> None:
        if reply.method == "INVITE":
            reply.headers["Contact"] = f"<{BOB_CONTACT.decode()}>"

    def deliver(self, data: bytes, source: ScriptedPhone) -> list[Sent]:
        sent = self.world.deliver(data, source.at)
        for phone in (self.alice, self.bob):
            phone.received += [datagram.message for datagram in sent if datagram.to == phone.at]
        return sent

    def set_up(self) -> Call:
        self.deliver(self.alice.request("INVITE", "sip:bob@example.com"), self.alice)
        self.deliver(self.bob.reply(180, "INVITE"), self.bob)
        self.deliver(self.bob.reply(200, "INVITE"), self.bob)
        self.deliver(self.alice.ack(self.alice.final_response()), self.alice)
        return self

    def record(self) -> DialogRecord:
        tracker = self.world.worker.dialog_tracker
        assert tracker is not None
        ((key, _),) = self.world.dialog_table.scan(0, 1000)[0]
        dialog = tracker.get_dialog(key)
        assert dialog is not None
        return dialog.record()


def test_record_stores_headers_as_forwarded(tmp_path):
    call = Call(tmp_path).set_up()
    assert call.bob.received[0].from_addr.display == b"Sales"
    record = call.record()
    assert (record.caller.contact, record.callees[0].contact) == (ALICE_CONTACT, BOB_CONTACT)
    assert (record.from_uri, record.to_uri) == (b"sip:alice@example.com", b"sip:bob@example.com")
    assert record.mangled_from_uri == b"sip:+4930123456@example.com"
    assert record.mangled_to_uri == b"sip:555@gateway.example.com"


def test_early_dialog_stores_rewritten_contact(tmp_path):
    call = Call(tmp_path)
    call.deliver(call.alice.request("INVITE", "sip:bob@example.com"), call.alice)
    call.deliver(call.bob.reply(180, "INVITE"), call.bob)
    (leg,) = call.record().callees
    assert (leg.contact, leg.flags) == (BOB_CONTACT, LEG_FLAG_CALLEE_IS_EXTERNAL | LEG_FLAG_GATEWAY)


def test_target_refresh_stores_contact_rewritten_by_policy(tmp_path):
    call = Call(tmp_path).set_up()
    call.bob.at = address("198.51.100.2:5555")
    call.deliver(call.alice.in_dialog("INVITE"), call.alice)
    call.deliver(call.bob.reply(200, "INVITE"), call.bob)
    record = call.record()
    assert (record.caller.contact, record.callees[0].contact) == (MOVED, BOB_CONTACT)


def test_requests_to_rewritten_contact_are_valid(tmp_path):
    call = Call(tmp_path).set_up()
    assert call.alice.peer.encode() == BOB_CONTACT
    call.deliver(call.alice.in_dialog("INFO"), call.alice)
    call.deliver(call.bob.in_dialog("INFO", cseq="7"), call.bob)
    elsewhere = "sip:alice@192.0.2.1:5060"
    call.deliver(call.bob.in_dialog("INFO", cseq="8", uri=elsewhere), call.bob)
    assert call.validities == [Validity.VALID, Validity.VALID, Validity.BAD_TARGET]
    assert call.fixed == [
        (BOB_CONTACT, BOB_CONTACT),
        (ALICE_CONTACT, ALICE_CONTACT),
        (elsewhere.encode(), ALICE_CONTACT),
    ]


def test_local_bye_uses_from_and_to_known_to_each_party(tmp_path):
    call = Call(tmp_path).set_up()
    tracker = call.world.worker.dialog_tracker
    assert tracker is not None
    dialog = tracker.get_dialog(call.record().key)
    assert dialog is not None
    InDialogSender(call.world.worker, tracker).end_call(dialog, EndReason.MI_TERMINATION)
    to_bob, to_alice = (datagram.message for datagram in call.world.collect_sent_messages())
    assert to_bob.from_addr.uri == b"sip:+4930123456@example.com"
    assert to_bob.to_addr.uri == b"sip:555@gateway.example.com"
    assert (to_bob.request_uri, to_alice.request_uri) == (BOB_CONTACT, ALICE_CONTACT)
    assert to_alice.from_addr.uri == b"sip:bob@example.com"
    assert to_alice.to_addr.uri == b"sip:alice@example.com"


@pytest.mark.parametrize(
    "contact", [b"sip:token-17@192.0.2.100:5060", b"sip:alice@example.com", b"sip:%b@h" % (b"x" * 600)]
)
def test_rewritten_contact_that_is_local_or_too_long_is_not_stored(tmp_path, contact):
    record = Call(tmp_path, contact).set_up().record()
    assert record.caller.contact == b"sip:alice@192.0.2.1:5060"
