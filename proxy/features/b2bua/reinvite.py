"""Server-generated re-INVITEs for transfers and keepalives, and their responses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.dialog.bridge import End
from proxy.dialog.cseq_shift import take_number
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.local_requests import Content
from proxy.dialog.nat import is_inside, reached_at
from proxy.dialog.route_set import target_of
from proxy.errors import BadMessage
from proxy.features.b2bua.bridged_media import address_at, seen_by_engine
from proxy.features.b2bua.messages import PAUSE_S, Acknowledgement, within
from proxy.features.b2bua.refer import side_of
from proxy.features.topology_hiding.session_timers import note_told, own_answered, own_lines
from proxy.features.uac.dialog_requests import CROSSED
from proxy.sip.message import Message
from proxy.sip.sdp import description_of
from proxy.sip.uri import parse_uri
from proxy.transaction.timers import Timed

if TYPE_CHECKING:
    from proxy.features.b2bua.bridged_calls import MovedCalls
    from proxy.features.b2bua.transfer import Transfer

ROUNDS: Final = 5  # limit on retries after glare
Then = Callable[[bytes, bytes], None]


class Reinvite(Timed):
    """A transfer's re-INVITE to one party. Without an offer it requests one and delays its ACK.

    `number` is the name of the `Plan` field that stores its CSeq. `then` receives the response's
    SDP twice: as received, and as the other party must see it. Both are empty on failure.
    """

    def __init__(self, transfer: Transfer, end: End, number: str, offer: bytes, then: Then) -> None:
        self.transfer = transfer
        self.end = end
        self.number = number
        self.offer = offer
        self.then = then
        self.cseq = 0
        self.rounds = 0
        self.sent = b""  # the offer after the media relay has rewritten it
        self.reply: Message | None = None
        self.acknowledgement: Acknowledgement | None = None

    @property
    def said(self) -> bytes:
        """The SDP of the 2xx; empty for a failure, whose SDP is no offer (RFC 3261 §21.4.26)."""
        reply = self.reply
        return b"" if reply is None or reply.status >= 300 else description_of(reply)

    def begin(self) -> None:
        """Send the re-INVITE; after a worker crash, resend it with the stored CSeq."""
        _, plan = self.transfer.opened()
        self.cseq = 0 if plan is None else getattr(plan, self.number) or self.take()
        found = self.transfer.joints.found(self.end)
        if found is None or not self.cseq:
            self.then(b"", b"")
            return
        dialog, record, leg = found

        def send(message: Message) -> None:
            self.sent = description_of(message)
            content = Content(own_lines(record, self.end.is_caller), self.sent)
            what = ("INVITE", self.cseq, self.report, content)
            self.transfer.own.send(record, leg, self.end.is_caller, *what, None, self.hear)

        asked = within(record, leg, self.end.is_caller, "INVITE", self.cseq, self.offer)
        seen_by_engine(self.transfer.worker, dialog, asked, send)

    def take(self) -> int:
        """Allocate the next CSeq and store it in the plan; return 0 if the call has ended."""
        taken = [0]

        def take(record: DialogRecord) -> bool:
            leg = record.callee(self.end.tag)
            taken[0] = 0 if leg is None else take_number(leg, self.end.is_caller)
            return taken[0] > 0

        dialog = self.transfer.joints.open(self.end.key)
        if dialog is None or not dialog.is_live or not dialog.change(take):
            return 0
        return taken[0] if self.transfer.note(**{self.number: taken[0]}) else 0

    def hear(self, response: Message) -> bool:
        """Handle a final response; return True if this object sends the ACK itself."""
        is_new = self.reply is None or self.reply.status >= 300
        self.reply = response
        # it was resent with credentials
        if is_new and response.status < 300 and response.cseq > self.cseq:
            self.cseq = response.cseq
            self.transfer.note(**{self.number: self.cseq})
        waits = not self.offer and self.said != b""
        joints = self.transfer.joints
        has_moved = is_new and note_answer(joints, self.end, response, self.sent)
        if has_moved and not waits:  # the prepared ACK has the old Contact
            self.acknowledgement = joints.acknowledgement(self.end, response.cseq, b"")
        if self.acknowledgement is not None:
            self.acknowledgement.send()
        return waits or self.acknowledgement is not None

    def acknowledge(self, answer: bytes) -> None:
        """Send the delayed ACK with the SDP answer."""
        self.acknowledgement = self.transfer.joints.acknowledge(self.end, self.cseq, answer)

    def report(self, status: int) -> None:
        """Handle the final status: retry after glare, else pass the SDP to `then`."""
        worker, said = self.transfer.worker, self.said
        dialog = self.transfer.joints.open(self.end.key)
        if status in CROSSED and self.rounds < ROUNDS:
            self.rounds += 1
            worker.layer.timers.start(worker.now, PAUSE_S, self, 0)
        elif dialog is None or self.reply is None or not 200 <= status < 300:
            self.then(b"", b"")
        elif self.offer:
            answer = self.reply
            seen_by_engine(
                worker, dialog, answer, lambda seen: self.then(said, description_of(seen))
            )
        else:
            self.then(said, said)

    def fire(self, timer: int, now: float) -> None:
        """Retry the re-INVITE with a new CSeq after glare."""
        if self.take():
            self.begin()
        else:
            self.then(b"", b"")


class Refresh:
    """Response handler for a re-INVITE or UPDATE sent as a ping or session refresh."""

    def __init__(self, joints: MovedCalls, end: End) -> None:
        self.joints = joints
        self.end = end
        self.is_answered = False
        self.acknowledgement: Acknowledgement | None = None

    def hear(self, response: Message) -> bool:
        """Handle a final response; return True if the ACK is sent here, to a changed Contact."""
        has_moved = not self.is_answered and note_answer(self.joints, self.end, response)
        self.is_answered |= response.status < 300
        if has_moved and response.cseq_method == "INVITE":
            self.acknowledgement = self.joints.acknowledgement(self.end, response.cseq, b"")
        if self.acknowledgement is not None:
            self.acknowledgement.send()
        return self.acknowledgement is not None


def note_answer(joints: MovedCalls, end: End, response: Message, offer: bytes = b"") -> bool:
    """Store a 2xx's session timer, Contact and accepted offer; True if the Contact changed."""
    dialog = joints.open(end.key) if response.status < 300 else None
    if dialog is None or not dialog.is_live:
        return False
    own_answered(joints.worker, dialog, end.is_caller, response)
    note_told(dialog, end, offer)
    return dialog.change(partial(retarget, end=end, contact=target_of(response)))


def retarget(record: DialogRecord, end: End, contact: bytes) -> bool:
    """Store a party's new Contact from a 2xx (RFC 3261 §12.2.1.2); False if the old one stays."""
    side = side_of(record, end)
    if side is None or contact in (b"", side.contact):
        return False
    try:
        is_hidden = is_inside(parse_uri(contact).host)
        is_hidden &= not is_inside(parse_uri(side.contact).host)
    except BadMessage:
        return False
    seen = address_at(side.reached)
    if seen is not None:
        side.reached = reached_at(contact, side.contact, seen)
    elif is_hidden and not side.routes:  # a policy may have stored the real address
        return False
    side.contact = contact
    return True


def nothing(said: bytes, answer: bytes) -> None:
    """Ignore the result of a re-INVITE."""
