"""SDP offer/answer in a transfer: the transfer target is offered the transferee's latest SDP.

Every carrier accepts such an INVITE. The transferee is re-INVITEd only after the target answers,
and may then choose another port or other codecs. In that case the target gets a re-INVITE with
them. If the target then changes its port too, or if the policy requests it from the start, the
transferee is asked for an offer that the target answers.

SRTP keys and ICE credentials are valid for one answer only. If they are used, or no SDP is known,
the INVITE has no offer and the target makes one (RFC 3261 §13.2.1).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.dialog.bridge import AGREEING, End, Plan
from proxy.dialog.dialog import Dialog
from proxy.features.b2bua.attended_transfer import DIRECTION, on_hold
from proxy.features.b2bua.bridged_media import is_carried, seen_by_engine
from proxy.features.b2bua.messages import within
from proxy.features.b2bua.refer import side_of
from proxy.features.b2bua.reinvite import Reinvite, Then
from proxy.features.b2bua.states import TransferEvent
from proxy.features.media.anchoring import caller_of, session_of
from proxy.features.media.session import Side
from proxy.sip.message import Message
from proxy.sip.sdp import NOWHERE, description_of, parse_description

if TYPE_CHECKING:
    from proxy.features.b2bua.transfer import Transfer

FOR_ONE: Final = re.compile(rb"(?m)^a=(?:crypto|fingerprint|ice-ufrag|candidate):")
NUMBERS: Final = re.compile(rb"(?m)^a=rtpmap:(\S+ [^/\r\n]+)")  # payload type and codec name
PENDING: Final = 491


def offer_of(dialog: Dialog, end: End) -> bytes:
    """Return a party's latest SDP as an offer for another call; empty if it is not reusable."""
    record = dialog.record()
    if is_carried(dialog):
        tag = caller_of(dialog) if end.is_caller else end.tag
        text = session_of(dialog).sides.get(tag, Side()).sent
    else:
        side = side_of(record, end)
        text = b"" if side is None else side.sdp
    places = parse_description(text).addresses
    if not places or FOR_ONE.search(text) or not set(places).isdisjoint(NOWHERE):
        return b""
    return DIRECTION.sub(b"", text)  # the party may be on hold


def is_as_told(said: bytes, told: bytes, chosen: bytes) -> bool:
    """Return True if the SDP `said` has the same transport as `told` and all codecs of `chosen`."""
    streams = [parse_description(each).streams for each in (said, told, chosen)]
    if len({len(each) for each in streams}) > 1:
        return False
    for now, before, other in zip(*streams, strict=True):
        if not now.port and not other.port:
            continue
        place = (now.port, now.address, now.protocol, now.direction)
        if place != (before.port, before.address, before.protocol, before.direction):
            return False
        if not set(other.codecs) <= set(now.codecs):
            return False
    return True


def is_answer(said: bytes, offer: bytes) -> bool:
    """Return True if an SDP can serve as the answer to `offer`: same streams and codecs.

    Payload types must match too, because some phones receive only those that they send.
    """
    taken, offered = (
        [(each.kind, each.protocol, each.direction, {*each.codecs}) for each in found.streams]
        for found in map(parse_description, (said, offer))
    )
    return taken == offered != [] and {*NUMBERS.findall(said)} == {*NUMBERS.findall(offer)}


def has_moved(said: bytes, before: bytes) -> bool:
    """Return True if two SDPs differ in any media address or port."""
    places = [
        [(stream.port, stream.address) for stream in parse_description(each).streams]
        for each in (said, before)
    ]
    return places[0] != places[1]


class Demand(Reinvite):
    """A re-INVITE without SDP that asks the transferee for an offer; the ACK has the answer.

    While the offer is open, `Plan.held_as` is set and `Plan.held` is empty. The answer comes from
    the transfer target or the music-on-hold server, or it is a hold answer.
    """

    def __init__(self, transfer: Transfer, moved: End, then: Then) -> None:
        super().__init__(transfer, moved, "held_as", b"", then)
        self.is_settled = False

    def answer(self, text: bytes, then: Callable[[], None]) -> bool:
        """Send the SDP answer in the ACK; return False if no offer is open or the call is gone."""
        found = self.transfer.joints.found(self.end)
        has_refused = self.reply is not None and not self.said
        if found is None or self.is_settled or has_refused:
            return False
        dialog, record, leg = found
        self.is_settled = True

        def send(message: Message) -> None:
            self.acknowledge(description_of(message))
            then()

        said = self.said or (record.caller if self.end.is_caller else leg).sdp
        ack = within(record, leg, self.end.is_caller, "ACK", self.cseq, text or on_hold(said))
        seen_by_engine(self.transfer.worker, dialog, ack, send)
        return True

    def acknowledge(self, answer: bytes) -> None:
        """Store the SDP answer in the plan, then send the ACK."""
        if self.transfer.note(held=answer, brought_as=self.cseq):
            super().acknowledge(answer)


def demanded(transfer: Transfer, said: bytes, offer: bytes) -> None:
    """Pass the transferee's offer on to the transfer target, or fail the transfer with 488."""
    reply = None if transfer.demand is None else transfer.demand.reply
    if offer and reply is not None:
        transfer.bring_answer(reply)
    else:
        transfer.give_up(b"488 Not Acceptable Here")


class Move(Reinvite):
    """The re-INVITE that gives the transferee the transfer target's SDP."""

    def __init__(self, transfer: Transfer, moved: End, offer: bytes) -> None:
        super().__init__(transfer, moved, "moved_as", offer, partial(left_alone, transfer))

    def report(self, status: int) -> None:
        """Handle the final status: continue, fail the transfer, or back off after glare."""
        reply = self.reply
        if status == PENDING:
            self.transfer.pause()
        elif reply is None:
            self.transfer.give_up(b"408 Request Timeout")
        elif reply.status < 300 and self.said:
            self.transfer.bring_answer(reply)
        elif reply.status < 300:
            self.transfer.give_up(b"488 Not Acceptable Here")
        else:
            self.transfer.give_up(b"%d %b" % (reply.status, reply.reason))


def left_alone(transfer: Transfer, said: bytes, answer: bytes) -> None:
    """Fail the transfer with 481 because the transferee has hung up."""
    transfer.give_up(b"481 Call/Transaction Does Not Exist")


class Correction(Reinvite):
    """The re-INVITE that corrects the transfer target's copy of the transferee's SDP."""

    def __init__(self, transfer: Transfer, plan: Plan) -> None:
        super().__init__(transfer, plan.newcomer, "agreed_as", plan.said, partial(agreed, transfer))

    def report(self, status: int) -> None:
        """Handle the final status; after glare, back off and retry."""
        _, plan = self.transfer.opened()
        if plan is None or plan.step != AGREEING:
            return
        if status != PENDING:
            super().report(status)
        elif not self.transfer.settle(plan.offer, self.transfer.pause):
            self.transfer.pause()


def correct(transfer: Transfer, text: bytes) -> None:
    """Send the transferee's changed SDP to the target; if attended, request a new offer."""
    _, plan = transfer.opened()
    if plan is not None and plan.is_known:
        transfer.advance(TransferEvent.TARGET_OFFER_NEEDED, offer=b"", offered=b"")
        transfer.taker = b""
        transfer.go_on()
    elif plan is not None:
        plan.said = text
        transfer.advance(TransferEvent.TRANSFEREE_CHANGED_SDP, said=text, agreed_as=0)
        Correction(transfer, plan).begin()


def agreed(transfer: Transfer, said: bytes, answer: bytes) -> None:
    """Handle the target's answer: bridge the calls, or renegotiate if its media moved."""
    _, plan = transfer.opened()
    if plan is None:
        return
    join = partial(transfer.join, plan.acked_as, b"")
    if not answer:
        transfer.give_up(b"488 Not Acceptable Here")
    elif transfer.settle(answer, join):
        return
    elif has_moved(answer, plan.offer):
        transfer.advance(TransferEvent.TARGET_CHANGED_SDP, moved_as=0, asks=1)
        transfer.move_again()
    else:
        join()
