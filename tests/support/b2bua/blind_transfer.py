"""A blind transfer in a simulated office, with the SDP of each party."""

from __future__ import annotations

import re

from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp
from tests.support.b2bua.transferor_phone import SDP, Phone
from tests.support.b2bua.transferred_dialog import transferred_call_key
from tests.support.calls.policies import holds, renegotiates, with_registrar
from tests.support.features.blf_harness import Harness


def build_sdp(port: int, codecs: str = "0 8", more: str = "", host: str = "198.51.100.7") -> str:
    """Build an SDP body with one audio stream."""
    lines = ["v=0", f"o=- 1 1 IN IP4 {host}", "s=-", f"c=IN IP4 {host}", "t=0 0"]
    return "\r\n".join([*lines, f"m=audio {port} RTP/AVP {codecs}", *more.split(), ""])


ASKS, HOLDS = with_registrar(renegotiates), with_registrar(holds)
CARRIER = build_sdp(4000)
THIRD = build_sdp(6000, "0", host="192.0.2.3")


class BlindTransfer(Harness):
    """A blind transfer: a carrier calls 102, which transfers the call to 103."""

    def __init__(self, directory, said: str = CARRIER, policy=None) -> None:
        super().__init__(directory, "101", "102", "103", policy=policy)
        self.third = self.phones["103"] = Phone("103", "192.0.2.3:5060")
        self.second = self.phones["102"] = Phone("102", "192.0.2.2:5060")
        self.carrier = self.phones["carrier"] = Phone("49301234567", "198.51.100.7:5060")
        self.connect(said)
        self.refer()
        self.turn(1)
        self.received_counts = {phone.name: len(phone.received) for phone in self.phones.values()}

    def connect(self, said: str) -> None:
        """Set up the call from the carrier to 102."""
        self.call(self.carrier, self.second, said, build_sdp(5000))

    def call(self, caller, callee, offer: str, answer: str, **options: str) -> None:
        """Set up an answered call from `caller` to `callee`."""
        uri = callee.contact if callee is self.carrier else callee.aor
        self.send(caller, caller.request("INVITE", uri, headers=SDP, body=offer, **options))
        self.send(callee, callee.reply(200, "INVITE", headers=SDP, body=answer))
        self.send(caller, caller.ack(caller.final_response()))

    def refer(self) -> None:
        """Send the REFER from 102."""
        self.send(
            self.second, self.second.in_dialog("REFER", headers="Refer-To: <sip:103@example.com>")
        )

    def answer(self, phone, text: str = "", status: int = 200) -> None:
        """Respond to the last INVITE that `phone` received."""
        self.send(phone, phone.reply(status, "INVITE", headers=SDP if text else "", body=text))
        self.turn(1)

    def new_methods(self, phone) -> list[str]:
        """Return the methods `phone` received since the last check, without retransmissions."""
        heard = phone.received[self.received_counts[phone.name] :]
        self.received_counts[phone.name] = len(phone.received)
        return list({each.data: each.method for each in heard if each.is_request}.values())


def assert_reconnected(harness) -> None:
    """Assert that the transferee is reconnected to the transferor."""
    second, carrier = harness.second, harness.carrier
    assert second.last("INVITE").body == b""
    harness.answer(second, build_sdp(5000))
    assert media_of(carrier.last("INVITE").body) == media_of(build_sdp(5000))
    harness.answer(carrier, CARRIER)
    assert media_of(second.last("ACK").body) == media_of(CARRIER)


def follow(harness, asked) -> list[str]:
    """Replace the worker and assert that the new one retransmits the pending INVITE to `asked`.

    Return the methods of all requests that the new worker sends to that phone.
    """
    before = asked.last("INVITE")
    harness.new_methods(asked)
    harness.world.start_worker()
    harness.world.bridge_manager.in_dialog_sender.run_pending_dialog_actions(
        transferred_call_key(harness)
    )
    harness.hand_out(harness.world.collect())
    heard = harness.new_methods(asked)
    assert heard[-1] == "INVITE"
    assert asked.last("INVITE").branch == before.branch
    return heard


def media_of(sdp: str | bytes) -> str:
    """Return an SDP without its o= line, which `assert_sessions_continue` checks per dialog."""
    return re.sub(r"(?m)^o=.*\n", "", sdp if isinstance(sdp, str) else sdp.decode())


def assert_sessions_continue(received: list[Message]) -> None:
    """Assert that each dialog has one SDP session, whose version rises with each change."""
    last: dict[tuple[bytes, frozenset[bytes]], tuple[list[bytes], int, str]] = {}
    for message in {each.data: each for each in received}.values():
        sdp = extract_sdp(message)
        if (origin := re.search(rb"(?m)^o=(\S+ \S+) (\d+) (.*)", sdp)) is None:
            continue
        session, version, media = [origin[1], origin[3]], int(origin[2]), media_of(sdp)
        dialog = message.call_id, frozenset((message.from_tag, message.to_tag))
        before = last.get(dialog) or last.get((message.call_id, frozenset((message.from_tag, b""))))
        if before is not None:
            assert (session, version) == (before[0], before[1] + (media != before[2])), sdp
        last[dialog] = session, version, media
