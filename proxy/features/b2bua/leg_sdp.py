"""The offer/answer state of each leg, which `produce_sdp` continues after any media relays.

After a transfer, the two parties of a call have negotiated different sessions. Any SDP must continue
the receiver's: its o= line, its m= lines and, for an answer, the offered direction.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.bridge import CallPartyReference
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import LEG_TAG_INDEX
from proxy.dialog.record import read_leg_field
from proxy.dialog.tracker import DialogTracker
from proxy.features.b2bua.refer import find_leg_of_party
from proxy.features.b2bua.sdp_origin import (
    has_server_sent_sdp,
    read_stream_outline,
    rewrite_sdp_origin,
    store_media_relay_sdp_origins,
    store_stream_outline,
)
from proxy.features.media.anchoring import load_media_session
from proxy.features.media.commands import dialog_caller_tag
from proxy.features.media.receiving_leg import CallLegs, MessageEditor, ReceivingLeg
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.sdp import copy_message_with_sdp, extract_sdp
from proxy.sip.sdp_streams import fit_streams, outline_streams

# The two kinds of message in which a party makes offers. An offer in a request is answered in the
# response, and one in a response is answered in the ACK.
PARTY_REQUEST: Final = b"request of "
PARTY_RESPONSE: Final = b"response of "


def session_of(tracker: DialogTracker, receiver: CallPartyReference) -> MessageEditor:
    """Return the `continue_session` of a party's `ReceivingLeg`."""
    return partial(_continue_session, tracker, receiver)


def _continue_session(tracker: DialogTracker, receiver: CallPartyReference, message: Message) -> Message:
    """Return a message whose SDP is the next one in the session of `receiver` (RFC 3264 §6, §8)."""
    sdp = extract_sdp(message)
    replies_to = PARTY_REQUEST if not message.is_request else PARTY_RESPONSE if message.method == "ACK" else b""
    dialog = tracker.get_dialog(receiver.dialog_key) if sdp else None
    if dialog is not None and has_server_sent_sdp(dialog, receiver):
        offer = replies_to and read_stream_outline(dialog, receiver, replies_to)
        sdp = fit_streams(sdp, offer or _streams_of_leg(dialog, receiver), is_answer=bool(offer))
    sdp = rewrite_sdp_origin(tracker, receiver, sdp)
    return message if sdp == extract_sdp(message) else copy_message_with_sdp(message, sdp)


def on_message_from_leg(tracker: DialogTracker, sender: CallPartyReference, message: Message) -> None:
    """Store the m= lines of a party's request or response, for the SDP that it gets next."""
    sdp = extract_sdp(message)
    # an INVITE without SDP counts too, because its response is not an answer
    if (
        message.method == "ACK"
        or message.status >= 300
        or not (sdp or (message.is_request and message.method == "INVITE"))
    ):
        return
    if (dialog := tracker.get_dialog(sender.dialog_key)) is not None:
        store_stream_outline(
            dialog, sender, PARTY_REQUEST if message.is_request else PARTY_RESPONSE, outline_streams(sdp)
        )


def _streams_of_leg(dialog: Dialog, party: CallPartyReference) -> bytes:
    """Return an SDP or an outline with all m= lines of a party's session. Their number never decreases."""
    leg = find_leg_of_party(dialog.record(), party)
    known = [read_stream_outline(dialog, party, name) for name in (PARTY_RESPONSE, PARTY_REQUEST)]
    known.append(b"" if leg is None else outline_streams(leg.sdp))
    return load_media_session(dialog).sdp_from(party_tag(dialog, party)) or max(
        known, key=lambda text: text.count(b"m=")
    )


def party_tag(dialog: Dialog, party: CallPartyReference) -> bytes:
    """Return the From or To tag that identifies a party of `dialog`."""
    return dialog_caller_tag(dialog) if party.is_caller else party.callee_tag


def party_of(dialog: Dialog, is_caller: bool) -> CallPartyReference:
    """Return the caller or the callee of the leg that `dialog` refers to."""
    tag = read_leg_field(dialog.encoded_record, dialog.callee_leg_offset, LEG_TAG_INDEX)
    return CallPartyReference(dialog.key, dialog.did, tag, is_caller)


class TransferableLegs(CallLegs):
    """The legs of an in-dialog request in a call whose parties may change, so that their sessions are tracked.

    `dialog` is the dialog in which the request is handled, and `calls` has those of its sender and its
    receiver. Each one's `from_caller` gives the direction in which the request travels there.
    """

    def __init__(
        self, worker: WorkerContext, tracker: DialogTracker, dialog: Dialog, calls: tuple[Dialog, Dialog]
    ) -> None:
        super().__init__(worker, dialog)
        self.tracker, self.calls = tracker, calls
        self.parties = party_of(calls[0], calls[0].from_caller), party_of(calls[1], not calls[1].from_caller)

    def route_message(self, message: Message, address: Address | None) -> ReceivingLeg:
        """Note the sender's m= lines, and return the leg that gets the message."""
        sender, receiver = self.parties if message.is_request else self.parties[::-1]
        on_message_from_leg(self.tracker, sender, message)
        if extract_sdp(message) and (current := self.tracker.get_dialog(receiver.dialog_key)) is not None:
            store_media_relay_sdp_origins(current)
        return ReceivingLeg(self.list_relay_hops(message), address, session_of(self.tracker, receiver))
