"""A blind transfer in a simulated office, with the SDP of each party."""

from __future__ import annotations

import re

from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp
from tests.support.b2bua.transferor_phone import SDP, Phone
from tests.support.b2bua.transferred_dialog import transferred_call_key
from tests.support.calls.policies import transfer_on_hold, transfer_renegotiate, with_registrar
from tests.support.features.blf_harness import Harness


def build_sdp(port: int, codecs: str = "0 8", more: str = "", host: str = "198.51.100.7") -> str:
    """Build an SDP body with one audio stream."""
    lines = ["v=0", f"o=- 1 1 IN IP4 {host}", "s=-", f"c=IN IP4 {host}", "t=0 0"]
    return "\r\n".join([*lines, f"m=audio {port} RTP/AVP {codecs}", *more.split(), ""])


def hold_sdp_for(sdp: str) -> bytes:
    """Return the SDP with which the server puts the sender of a `build_sdp` result on hold."""
    return build_sdp(9, sdp.partition("RTP/AVP ")[2].splitlines()[0], "a=inactive", "192.0.2.100").encode()


RENEGOTIATING_POLICY, HOLDING_POLICY = (with_registrar(transfer_renegotiate), with_registrar(transfer_on_hold))
CARRIER_SDP = build_sdp(4000)
TARGET_SDP = build_sdp(6000, "0", host="192.0.2.3")


class BlindTransfer(Harness):
    """A blind transfer: a carrier calls 102, which transfers the call to 103."""

    def __init__(self, directory, carrier_sdp: str = CARRIER_SDP, policy=None) -> None:
        super().__init__(directory, "101", "102", "103", policy=policy)
        self.target = self.phones["103"] = Phone("103", "192.0.2.3:5060")
        self.transferor = self.phones["102"] = Phone("102", "192.0.2.2:5060")
        self.carrier = self.phones["carrier"] = Phone("49301234567", "198.51.100.7:5060")
        self.connect(carrier_sdp)
        self.refer()
        self.advance(1)
        self.received_counts = {phone.name: len(phone.received) for phone in self.phones.values()}

    def connect(self, carrier_sdp: str) -> None:
        """Set up the call from the carrier to 102."""
        self.call(self.carrier, self.transferor, carrier_sdp, build_sdp(5000))

    def call(self, caller, callee, offer: str, answer: str, **options: str) -> None:
        """Set up an answered call from `caller` to `callee`."""
        uri = callee.contact if callee is self.carrier else callee.aor
        self.send(caller, caller.request("INVITE", uri, headers=SDP, body=offer, **options))
        self.send(callee, callee.reply(200, "INVITE", headers=SDP, body=answer))
        self.send(caller, caller.ack(caller.final_response()))

    def refer(self) -> None:
        """Send the REFER from 102."""
        self.send(self.transferor, self.transferor.in_dialog("REFER", headers="Refer-To: <sip:103@example.com>"))

    def answer(self, phone, sdp: str = "", status: int = 200) -> None:
        """Respond to the last INVITE that `phone` received."""
        self.send(phone, phone.reply(status, "INVITE", headers=SDP if sdp else "", body=sdp))
        self.advance(1)

    def new_methods(self, phone) -> list[str]:
        """Return the methods `phone` received since the last check, without retransmissions."""
        messages = phone.received[self.received_counts[phone.name] :]
        self.received_counts[phone.name] = len(phone.received)
        return list({message.data: message.method for message in messages if message.is_request}.values())


def assert_reconnected(harness) -> None:
    """Assert that the transferee is reconnected to the transferor."""
    transferor, carrier = harness.transferor, harness.carrier
    assert transferor.last("INVITE").body == b""
    harness.answer(transferor, build_sdp(5000))
    assert media_of(carrier.last("INVITE").body) == media_of(build_sdp(5000))
    harness.answer(carrier, CARRIER_SDP)
    assert media_of(transferor.last("ACK").body) == media_of(CARRIER_SDP)


def assert_resumed_after_crash(harness, phone) -> list[str]:
    """Replace the worker and assert that the new one retransmits the pending INVITE to `phone`.

    Return the methods of all requests that the new worker sends to that phone.
    """
    pending_invite = phone.last("INVITE")
    harness.new_methods(phone)
    harness.world.start_worker()
    harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(transferred_call_key(harness))
    harness.deliver(harness.world.collect_sent_messages())
    methods = harness.new_methods(phone)
    assert methods[-1] == "INVITE"
    assert phone.last("INVITE").branch == pending_invite.branch
    return methods


def media_of(sdp: str | bytes) -> str:
    """Return an SDP without its o= line, which `assert_sessions_continue` checks per dialog."""
    return re.sub(r"(?m)^o=.*\n", "", sdp if isinstance(sdp, str) else sdp.decode())


def assert_sessions_continue(received: list[Message]) -> None:
    """Assert that each dialog has one SDP session, whose version rises with each change."""
    last: dict[tuple[bytes, frozenset[bytes]], tuple[list[bytes], int, str]] = {}
    for message in {copy.data: copy for copy in received}.values():
        sdp = extract_sdp(message)
        if (origin := re.search(rb"(?m)^o=(\S+ \S+) (\d+) (.*)", sdp)) is None:
            continue
        session, version, media = [origin[1], origin[3]], int(origin[2]), media_of(sdp)
        dialog = message.call_id, frozenset((message.from_tag, message.to_tag))
        before = last.get(dialog) or last.get((message.call_id, frozenset((message.from_tag, b""))))
        if before is not None:
            assert (session, version) == (before[0], before[1] + (media != before[2])), sdp
        last[dialog] = session, version, media
