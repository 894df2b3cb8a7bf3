"""An attended transfer in a simulated office."""

from __future__ import annotations

from proxy.sip.message import Message
from tests.support.b2bua.blind_transfer import TARGET_SDP, BlindTransfer, build_sdp
from tests.support.b2bua.transferor_phone import Phone


class AutoAnswerTransfer(BlindTransfer):
    """A transfer scenario in which every phone responds on its own, unless it has hung up."""

    def refer(self, refer_to: str = "sip:103@example.com") -> None:
        self.handled_branches = {message.branch for phone in self.phones.values() for message in phone.received}
        self.send(self.transferor, self.transferor.in_dialog("REFER", headers=f"Refer-To: <{refer_to}>"))

    def respond_to_pending(self, count: int, skip=None) -> None:
        """Respond to the next `count` pending INVITE or BYE requests, skipping phone `skip`."""
        sdp_by_phone = {self.target: TARGET_SDP, self.carrier: build_sdp(4002, "0"), self.transferor: build_sdp(5000)}
        for _ in range(count):
            for phone, sdp in sdp_by_phone.items():
                messages = [message for message in phone.received if message.method in ("INVITE", "BYE")]
                messages = [
                    message
                    for message in messages
                    if message.is_request and message.branch not in self.handled_branches
                ]
                if messages and phone is not skip:
                    self.handled_branches.add(messages[-1].branch)
                    if messages[-1].method == "BYE":
                        self.send(phone, phone.reply(200, "BYE"))
                    else:
                        self.answer(phone, sdp)
                    break


class AttendedTransfer(AutoAnswerTransfer):
    """An attended transfer: the transferor has called the transfer target on a second line."""

    def refer(self, refer_to: str = "") -> None:
        line, target = Phone("102", "192.0.2.2:5062"), self.target
        self.line = self.phones["line"] = line
        options = {"contact": self.transferor.contact, "call_id": "consultation"}
        call = self.consult(**options)
        tags = f"to-tag%3D{call.to_tag.decode()}%3Bfrom-tag%3D{call.from_tag.decode()}"
        super().refer(f"{target.contact}?Replaces={call.call_id.decode()}%3B{tags}")

    def consult(self, **options: str) -> Message:
        """Set up the consultation call and return its 200."""
        self.call(self.line, self.target, build_sdp(5002), TARGET_SDP, **options)
        return self.line.final_response()
