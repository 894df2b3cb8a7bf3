"""Media relay SDP rewriting for messages that are forwarded without a transaction: ACKs, and
responses after a worker crash.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from proxy.core.context import WorkerContext
from proxy.core.forwarding import MEDIA_RELAY_VIA_PARAM
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_CDR_WRITE_STARTED
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.failover.unreplicated import has_sdp_of_anchored_call
from proxy.features.home_nodes.operations import belongs_to_replica
from proxy.features.media.anchoring import SIP_METHODS_WITH_SDP, MediaAnchor
from proxy.features.media.receiving_leg import CallLegs, produce_sdp
from proxy.sip.address import Address
from proxy.sip.header_ids import VIA
from proxy.sip.headers import parse_via
from proxy.sip.message import Message
from proxy.sip.placeholder_sdp import build_hold_sdp
from proxy.sip.sdp import copy_message_with_sdp, extract_sdp


def rewrite_sdp_for_stateless_forwarding(
    worker: WorkerContext, message: Message, callback: Callable[[Message], None], destination: Address | None = None
) -> bool:
    """Rewrite the SDP of a statelessly forwarded message through the media relay.

    Return True if `callback` will be called with the message to forward. Return False if no relay is involved, and the
    message can be forwarded at once.
    """
    if message.method not in SIP_METHODS_WITH_SDP:
        return False
    if message.body_start == message.body_end and (message.method == "ACK" or MediaAnchor not in worker.features):
        return False
    if belongs_to_replica(worker, message):
        return False
    dialog = _find_message_dialog(worker, message)
    if _answers_forgotten_anchored_call(worker, message, dialog):
        inactive = build_hold_sdp(extract_sdp(message), worker.server_identity.advertised_addresses[0])
        callback(copy_message_with_sdp(message, inactive))  # it must not show its sender's address
        return True
    legs = None if dialog is None else find_call_legs(worker, dialog)
    if legs is None:
        return False
    if message.status >= 300:
        legs.roll_back_offer(message)
        return False
    produce_sdp(
        worker,
        legs.route_message(message, destination),
        message,
        partial(_deliver_rewritten_message, message, callback),
    )
    return True


def _answers_forgotten_anchored_call(worker: WorkerContext, message: Message, dialog: Dialog | None) -> bool:
    """Return True for a 1xx or 2xx with the SDP of an anchored call that has only a tombstone, or no record."""
    if worker.dialog_tracker is None or message.is_request or message.status >= 300:
        return False
    if message.body_start == message.body_end or not (dialog is None or dialog.has_flag(FLAG_CDR_WRITE_STARTED)):
        return False
    return MEDIA_RELAY_VIA_PARAM in message.values(VIA)[0] or has_sdp_of_anchored_call(worker, message)


def find_call_legs(worker: WorkerContext, dialog: Dialog) -> CallLegs | None:
    """Return the legs between which a request of `dialog` is relayed; None if no SDP can need a change."""
    call_tracker = worker.features.get(CallTracker) if dialog.has_leg() else None
    if call_tracker is not None:
        legs: CallLegs | None = call_tracker.bridged_calls.find_call_legs(dialog, call_tracker.forks.stores_sdp)
        if legs is not None:
            return legs
    return CallLegs(worker, dialog) if MediaAnchor in worker.features else None


def _deliver_rewritten_message(
    original: Message, callback: Callable[[Message], None], rewritten_message: Message | None
) -> None:
    """Call `callback` with the rewritten message, or with the original if the relay failed."""
    callback(rewritten_message or original)


def _find_message_dialog(worker: WorkerContext, message: Message) -> Dialog | None:
    """Return the dialog that a message belongs to or creates, or None."""
    tracker = worker.dialog_tracker
    if tracker is None:
        return None
    dialog = None
    if not message.is_request and message.method == "INVITE":
        dialog = tracker.find_dialog_created_by_invite(message, parse_via(message.values(VIA)[1]).branch)
    return dialog or tracker.match_dialog(message)
