"""SDP handling across bridged calls, each of which may have its own media relay or none.

To each call's relay, a party appears to have moved to the address of the other call's relay. Each
party thus keeps its encryption, codecs and network.

Relays learn the address of a phone behind NAT from incoming RTP. Towards another relay this is
turned off, because a replaced party may send RTP a moment longer and would get the audio back.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.bridge import AGREEING, MOVING, OFFERING, plan_in
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import LEG_TAG
from proxy.dialog.record import leg_string
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.anchoring import Anchoring, GoOn, caller_of, is_anchored, session_of
from proxy.sip.address import Address, address_of, address_reached
from proxy.sip.header_ids import FROM, TO
from proxy.sip.message import Message, parse
from proxy.sip.sdp import description_of, with_description

BRINGING: Final = (OFFERING, MOVING, AGREEING)  # steps that send one party the other's SDP
Hear = Callable[[Message], None]


def seen_by_engine(worker: WorkerContext, dialog: Dialog, message: Message, go_on: Hear) -> None:
    """Pass a message through the call's media relay, if any, then call `go_on` with it.

    A request here is server-generated and carries the SDP of a party in another call.
    """
    if message.is_request:
        source, receiver = newcomer(worker, dialog), receiver_of(dialog, message)
        pass_engine(worker, dialog, message, go_on, source, receiver)
    else:
        pass_engine(worker, dialog, message, go_on, None)


def receiver_of(dialog: Dialog, request: Message) -> Address | None:
    """Return the address of a server-generated request's receiver, to detect WebRTC clients."""
    record = dialog.record()
    leg = record.callee(request.to_tag)
    return address_at(record.source if leg is None else leg.destination)


def address_at(reach: bytes) -> Address | None:
    """Parse an address stored in a dialog record; return None if it is invalid."""
    host, _, port = reach.rpartition(b":")
    try:
        return address_reached(reach) or address_of(host, int(port))
    except ValueError:
        return None


def newcomer(worker: WorkerContext, dialog: Dialog) -> Dialog | None:
    """Return the dialog of the party that is being connected to this call, or None."""
    joints = worker.features[CallTracker].joints
    for each in (dialog, joints.partner(dialog)):
        plan = None if each is None else plan_in(each.payload)
        if plan is not None and plan.step in BRINGING:
            found: Dialog | None = joints.open(plan.new)
            return found and (joints.partner(found) or found)
    return None


def pass_engine(
    worker: WorkerContext,
    dialog: Dialog,
    message: Message,
    go_on: Hear,
    source: Dialog | None,
    receiver: Address | None = None,
) -> None:
    """Pass a message through a call's media relay; `source` is the SDP's call, if another."""
    media = worker.features.get(Anchoring) if is_carried(dialog) else None
    is_exact = source is not None and is_carried(source)
    if media is None or not media.describe(
        dialog, message, lambda seen: go_on(seen or message), receiver, is_exact=is_exact
    ):
        go_on(message)


def is_carried(dialog: Dialog) -> bool:
    """Return True if this leg has its own media relay; the MEDIA flag covers both legs."""
    return is_anchored(dialog) and session_of(dialog).engine != ""


class JoinedStreams:
    """Replacement for `Anchoring` that passes SDP through the relays of both bridged legs.

    `near` is the requester's dialog and `far` the receiver's, each oriented as if the request had
    arrived in it.
    """

    def __init__(self, media: Anchoring, near: Dialog, far: Dialog) -> None:
        self.media = media
        self.near = near
        self.far = far

    def describe(
        self,
        dialog: Dialog,
        message: Message,
        go_on: GoOn,
        receiver: Address | None = None,
        branch: bytes = b"",
    ) -> bool:
        """Pass a message's SDP through both media relays in turn; see `Anchoring.describe`."""
        if not description_of(message):
            # the response will carry the offer
            if message.is_request and message.method == "INVITE":
                for each in filter(is_carried, (self.near, self.far)):
                    self.media.describe(each, as_in(each, message), go_on)
            return False
        worker = self.media.worker
        first, last = (self.near, self.far) if message.is_request else (self.far, self.near)

        def finish(seen: Message) -> None:
            go_on(with_description(message, description_of(seen)))

        def pass_on(seen: Message) -> None:
            pass_engine(worker, last, as_in(last, seen), finish, first, receiver)

        behind = None if is_carried(last) else receiver  # only the last relay faces the receiver
        pass_engine(worker, first, as_in(first, message), pass_on, None, behind)
        return True

    def refused(self, dialog: Dialog, request: Message) -> None:
        """Roll back a rejected offer at both media relays; see `Anchoring.refused`."""
        for each in filter(is_carried, (self.far, self.near)):
            self.media.refused(each, as_in(each, request))


def as_in(dialog: Dialog, message: Message) -> Message:
    """Return a message with the From and To tags of `dialog`, for that call's media relay."""
    caller, callee = caller_of(dialog), leg_string(dialog.payload, dialog.leg, LEG_TAG)
    tags = (caller, callee) if dialog.from_caller else (callee, caller)
    values = [b"<sip:side@invalid>;tag=" + tag for tag in tags]
    return with_values(message, dict(zip((FROM, TO), values, strict=True)))


def with_values(message: Message, values: dict[int, bytes]) -> Message:
    """Return a copy of a message with new values for the headers in `values`."""
    data = message.data
    places = [message.span(message.first_of(name)) for name in values]
    for name, _, start, end, _ in sorted(places, key=lambda place: place[2], reverse=True):
        data = data[:start] + values[name] + data[end:]
    return parse(data)
