"""Media relay handling for stateless messages: ACKs, and responses after a worker crash."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import AT_FLAGS, JOINT
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.anchoring import DESCRIBING, Anchoring
from proxy.shm.words import get_u32
from proxy.sip.address import Address
from proxy.sip.header_ids import VIA
from proxy.sip.headers import parse_via
from proxy.sip.message import Message


def awaits_engine(
    worker: WorkerContext,
    message: Message,
    go_on: Callable[[Message], None],
    receiver: Address | None = None,
) -> bool:
    """Pass a stateless message through the media relay, then call `go_on` with it.

    Return False if no relay is involved and the message can be forwarded at once.
    """
    media = worker.features.get(Anchoring)
    if media is None or message.method not in DESCRIBING:
        return False
    dialog = dialog_of(worker, message)
    media = None if dialog is None else media_of(worker, dialog)
    if dialog is None or media is None:
        return False
    if message.status >= 300:
        media.refused(dialog, message)
        return False
    return media.describe(dialog, message, partial(passed, message, go_on), receiver)


def media_of(worker: WorkerContext, dialog: Dialog) -> Anchoring | None:
    """Return the object that rewrites a call's SDP; for bridged calls it covers both relays."""
    calls = worker.features.get(CallTracker)
    if calls is None or dialog.leg < 0 or not get_u32(dialog.payload, AT_FLAGS) & JOINT:
        return worker.features.get(Anchoring)
    streams: Anchoring | None = calls.joints.streams(dialog)
    return streams or worker.features.get(Anchoring)


def passed(came: Message, go_on: Callable[[Message], None], seen: Message | None) -> None:
    """Call `go_on` with the rewritten message, or with the original if the relay failed."""
    go_on(seen or came)


def dialog_of(worker: WorkerContext, message: Message) -> Dialog | None:
    """Return the dialog that a message belongs to or creates, or None."""
    tracker = worker.dialogs
    if tracker is None:
        return None
    found = None
    if not message.is_request and message.method == "INVITE":
        found = tracker.of_invite(message, parse_via(message.values(VIA)[1]).branch)
    return found or tracker.find(message)
