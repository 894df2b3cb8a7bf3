"""An attended transfer in a simulated office."""

from __future__ import annotations

from proxy.sip.message import Message
from tests.support.b2bua.blind_transfer import THIRD, BlindTransfer, build_sdp
from tests.support.b2bua.transferor_phone import Phone


class AutoAnswerTransfer(BlindTransfer):
    """A transfer scenario in which every phone responds on its own, unless it has hung up."""

    def refer(self, wanted: str = "sip:103@example.com") -> None:
        self.done = {message.branch for phone in self.phones.values() for message in phone.received}
        self.send(self.second, self.second.in_dialog("REFER", headers=f"Refer-To: <{wanted}>"))

    def go_on(self, answers: int, left=None) -> None:
        """Respond to the next `answers` pending INVITE or BYE requests, skipping phone `left`."""
        own = {self.third: THIRD, self.carrier: build_sdp(4002, "0"), self.second: build_sdp(5000)}
        for _ in range(answers):
            for phone, text in own.items():
                messages = [each for each in phone.received if each.method in ("INVITE", "BYE")]
                messages = [
                    each for each in messages if each.is_request and each.branch not in self.done
                ]
                if messages and phone is not left:
                    self.done.add(messages[-1].branch)
                    if messages[-1].method == "BYE":
                        self.send(phone, phone.reply(200, "BYE"))
                    else:
                        self.answer(phone, text)
                    break


class AttendedTransfer(AutoAnswerTransfer):
    """An attended transfer: the transferor has called the transfer target on a second line."""

    def refer(self, wanted: str = "") -> None:
        line, third = Phone("102", "192.0.2.2:5062"), self.third
        self.line = self.phones["line"] = line
        here = {"contact": self.second.contact, "call_id": "consultation"}
        call = self.consult(**here)
        tags = f"to-tag%3D{call.to_tag.decode()}%3Bfrom-tag%3D{call.from_tag.decode()}"
        super().refer(f"{third.contact}?Replaces={call.call_id.decode()}%3B{tags}")

    def consult(self, **options: str) -> Message:
        """Set up the consultation call and return its 200."""
        self.call(self.line, self.third, build_sdp(5002), THIRD, **options)
        return self.line.final_response()
