"""Descriptions of joined calls: each of the two may have its own media engine, or none.

To the engine of a call somebody has moved to another address: that where the other call's engine
listens. So encryption, codecs and networks stay as each side has them.

Engines learn from what comes where phones behind a NAT are. Where another engine is they know, and
must not learn: who has left may talk on for a moment, and would get the sound back.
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

BRINGING: Final = (OFFERING, MOVING, AGREEING)  # one side hears where the other is
Hear = Callable[[Message], None]


def seen_by_engine(worker: WorkerContext, dialog: Dialog, message: Message, go_on: Hear) -> None:
    """Let the engine of a call see a message, if it has one; `go_on` gets what becomes of it.

    Requests are our own: they say where somebody in another call is.
    """
    if message.is_request:
        source, receiver = newcomer(worker, dialog), receiver_of(dialog, message)
        pass_engine(worker, dialog, message, go_on, source, receiver)
    else:
        pass_engine(worker, dialog, message, go_on, None)


def receiver_of(dialog: Dialog, request: Message) -> Address | None:
    """Where a side of a call is to which a request of ours goes: browsers need other media."""
    record = dialog.record()
    leg = record.callee(request.to_tag)
    return address_at(record.source if leg is None else leg.destination)


def address_at(reach: bytes) -> Address | None:
    """The address in a record."""
    host, _, port = reach.rpartition(b":")
    try:
        return address_reached(reach) or address_of(host, int(port))
    except ValueError:
        return None


def newcomer(worker: WorkerContext, dialog: Dialog) -> Dialog | None:
    """The call of who is about to talk to somebody in this one."""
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
    """The same, for a description that comes from the call `source`, if that is another."""
    media = worker.features.get(Anchoring) if is_carried(dialog) else None
    is_exact = source is not None and is_carried(source)
    if media is None or not media.describe(
        dialog, message, lambda seen: go_on(seen or message), receiver, is_exact=is_exact
    ):
        go_on(message)


def is_carried(dialog: Dialog) -> bool:
    """Whether an engine carries the media of a call; the flag stands for both that are joined."""
    return is_anchored(dialog) and session_of(dialog).engine != ""


class JoinedStreams:
    """What a description passes on its way through a joint, in the place of a single engine.

    `near` is the call of who asks, `far` that of who is asked, each as if its request came there.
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
        """As `Anchoring.describe`, by both engines one after the other."""
        if not description_of(message):
            if message.is_request and message.method == "INVITE":  # what comes back is an offer
                for each in filter(is_carried, (self.near, self.far)):
                    self.media.describe(each, as_in(each, message), go_on)
            return False
        worker = self.media.worker
        first, last = (self.near, self.far) if message.is_request else (self.far, self.near)

        def finish(seen: Message) -> None:
            go_on(with_description(message, description_of(seen)))

        def pass_on(seen: Message) -> None:
            pass_engine(worker, last, as_in(last, seen), finish, first, receiver)

        behind = None if is_carried(last) else receiver  # the last engine speaks to him
        pass_engine(worker, first, as_in(first, message), pass_on, None, behind)
        return True

    def refused(self, dialog: Dialog, request: Message) -> None:
        """As `Anchoring.refused`, for both."""
        for each in filter(is_carried, (self.far, self.near)):
            self.media.refused(each, as_in(each, request))


def as_in(dialog: Dialog, message: Message) -> Message:
    """A message with the tags that its sides have in a call, for an engine."""
    caller, callee = caller_of(dialog), leg_string(dialog.payload, dialog.leg, LEG_TAG)
    tags = (caller, callee) if dialog.from_caller else (callee, caller)
    values = [b"<sip:side@invalid>;tag=" + tag for tag in tags]
    return with_values(message, dict(zip((FROM, TO), values, strict=True)))


def with_values(message: Message, values: dict[int, bytes]) -> Message:
    """A message with other values in some of its headers."""
    data = message.data
    places = [message.span(message.first_of(name)) for name in values]
    for name, _, start, end, _ in sorted(places, key=lambda place: place[2], reverse=True):
        data = data[:start] + values[name] + data[end:]
    return parse(data)
