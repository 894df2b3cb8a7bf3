"""Steps of a call transfer against a running server, and access to its CDRs."""

from __future__ import annotations

from typing import Any

from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.party import AutoReplyUserAgent
from loadtests.phones.phone import Phone
from loadtests.phones.rtp_endpoint import RtpEndpoint
from loadtests.phones.wire import Dialog, ReceivedSipMessage
from workers.control.commands.b2b import SESSION_STATE_BRIDGED


def read_cdrs(server: Sipherd) -> list[dict[str, Any]]:
    """Return the CDRs, ordered by start time."""
    return sorted(read_cdr_file(server.directory / "calls.json"), key=lambda call: call["start"])


def expect_history(server: Sipherd, subject: str, text: str) -> None:
    """Wait for text in the history, which is updated after the CDR is written."""

    def history() -> str:
        return "\n".join(event["event"] for event in server.ctl("history", about=subject)["events"])

    assert wait_until(lambda: text in history(), 20, 0.1), history()


def expect_bridged(server: Sipherd, party: AutoReplyUserAgent) -> None:
    """Wait until the transfer to a party is complete, including the transferor's BYE."""

    def states() -> list[int]:
        sessions = server.ctl("b2b_list")["Tuples"]
        return [session["state"] for session in sessions if party.user in str(session["BRIDGE_ENTITIES"])]

    assert wait_until(lambda: states() == [SESSION_STATE_BRIDGED], 20, 0.1), states()


def update_remote_media(rtp: RtpEndpoint, message: ReceivedSipMessage) -> None:
    """Update the remote media address if the message has an SDP body."""
    if message.body:
        rtp.set_remote_from_sdp(message)


def refer(phone: Phone, call: Dialog, to: str) -> None:
    """Send a REFER for the remote party and acknowledge the first NOTIFY."""
    extra = f"Contact: {phone.contact}\r\nRefer-To: <sip:{to}>\r\n"
    phone.send(call.build_in_dialog_request(phone, "REFER", extra=extra, via=phone.via()))
    phone.expect(202, "REFER")
    phone.respond(phone.expect(method="NOTIFY"), 200, "OK")


def answer_reinvite(phone: Phone, rtp: RtpEndpoint) -> None:
    """Expect a re-INVITE and answer it."""
    packet = phone.expect(method="INVITE")
    update_remote_media(rtp, packet)
    phone.respond(packet, 200, "OK", body=rtp.sdp)
    update_remote_media(rtp, phone.expect(method="ACK"))
