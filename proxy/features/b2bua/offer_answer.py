"""What the new party of a transfer is offered: the last description of who is to talk to it.

So its INVITE is one that every carrier takes. Who is moved hears of it only when it has answered,
and may then name another port or other codecs than before. In that case the new party gets a
re-INVITE with them. If that makes it name another port as well, or if the policy wants it from the
start, who is moved is asked for an offer, which the new party answers: then both know the same.

Encrypted media and ICE have keys for one answer alone, so they are offered by the new party, whose
INVITE has no description then (RFC 3261 §13.2.1). The same holds where none is known.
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
NUMBERS: Final = re.compile(rb"(?m)^a=rtpmap:(\S+ [^/\r\n]+)")  # of codecs
PENDING: Final = 491


def offer_of(dialog: Dialog, end: End) -> bytes:
    """What somebody in a call has said last, as an offer to another; empty: nothing of use."""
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
    return DIRECTION.sub(b"", text)  # he may be on hold until now


def is_as_told(said: bytes, told: bytes, chosen: bytes) -> bool:
    """Whether somebody is where another was told, and takes all that this one has chosen."""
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
    """Whether a description can stand for the answer to an offer: it takes just that.

    By the same numbers as well, for not every phone listens to others than it sends.
    """
    taken, offered = (
        [(each.kind, each.protocol, each.direction, {*each.codecs}) for each in found.streams]
        for found in map(parse_description, (said, offer))
    )
    return taken == offered != [] and {*NUMBERS.findall(said)} == {*NUMBERS.findall(offer)}


def has_moved(said: bytes, before: bytes) -> bool:
    """Whether somebody wants media elsewhere than before."""
    places = [
        [(stream.port, stream.address) for stream in parse_description(each).streams]
        for each in (said, before)
    ]
    return places[0] != places[1]


class Demand(Reinvite):
    """The re-INVITE by which who is moved is asked for an offer; its ACK brings the answer.

    Until then the offer is open: the Plan has `held_as`, and nothing `held`. The new party answers
    it, or the media server where he waits, or he is on hold.
    """

    def __init__(self, transfer: Transfer, moved: End, then: Then) -> None:
        super().__init__(transfer, moved, "held_as", b"", then)
        self.is_settled = False

    def answer(self, text: bytes, then: Callable[[], None]) -> bool:
        """Let him have the answer; False: he has one or has offered nothing, or is gone."""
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
        """Send the ACK, which stands in the Plan first."""
        if self.transfer.note(held=answer, brought_as=self.cseq):
            super().acknowledge(answer)


def demanded(transfer: Transfer, said: bytes, offer: bytes) -> None:
    """Who is moved has made an offer to the new party, or does not want to."""
    reply = None if transfer.demand is None else transfer.demand.reply
    if offer and reply is not None:
        transfer.bring_answer(reply)
    else:
        transfer.give_up(b"488 Not Acceptable Here")


class Move(Reinvite):
    """The re-INVITE by which who is moved hears of the new party."""

    def __init__(self, transfer: Transfer, moved: End, offer: bytes) -> None:
        super().__init__(transfer, moved, "moved_as", offer, partial(left_alone, transfer))

    def report(self, status: int) -> None:
        """It is over. If it has crossed another, that may come first."""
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
    """Who was to be moved has hung up."""
    transfer.give_up(b"481 Call/Transaction Does Not Exist")


class Correction(Reinvite):
    """The re-INVITE to a new party that was told something else of who is moved."""

    def __init__(self, transfer: Transfer, plan: Plan) -> None:
        super().__init__(transfer, plan.newcomer, "agreed_as", plan.said, partial(agreed, transfer))

    def report(self, status: int) -> None:
        """It is over. If it has crossed another, that may come first."""
        _, plan = self.transfer.opened()
        if plan is None or plan.step != AGREEING:
            return
        if status != PENDING:
            super().report(status)
        elif not self.transfer.settle(plan.offer, self.transfer.pause):
            self.transfer.pause()


def correct(transfer: Transfer, text: bytes) -> None:
    """Let the new party hear what who is moved says instead, or ask it, if it has called."""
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
    """The new party has heard it; who is moved has to hear if it is elsewhere now."""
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
