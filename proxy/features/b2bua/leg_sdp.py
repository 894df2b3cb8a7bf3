"""The offer/answer state of each leg, and the last step of every SDP that a party gets within a dialog.

After a transfer, the two parties of a call have negotiated different sessions. `sdp_for_leg` makes
any SDP continue the receiver's: its o= line, its m= lines and, for an answer, the offered direction.
Encryption, ICE and rtcp-mux are converted before that, by the media relay (`ReceivingLeg`).
"""

from __future__ import annotations

from typing import Final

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
from proxy.features.media.anchoring import MediaAnchor, SdpRewriteCallback, load_media_session
from proxy.features.media.commands import dialog_caller_tag
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.sdp import copy_message_with_sdp, extract_sdp
from proxy.sip.sdp_streams import fit_streams, outline_streams

# The two kinds of message in which a party makes offers. An offer in a request is answered in the
# response, and one in a response is answered in the ACK.
PARTY_REQUEST: Final = b"request of "
PARTY_RESPONSE: Final = b"response of "


def sdp_for_leg(tracker: DialogTracker, receiver: CallPartyReference, sdp: bytes, replies_to: bytes = b"") -> bytes:
    """Return `sdp` as the next SDP in the session of `receiver` (RFC 3264 §6, §8).

    `replies_to` is `PARTY_REQUEST` for the SDP of a response, `PARTY_RESPONSE` for that of an ACK,
    and empty for that of any other request.
    """
    dialog = tracker.get_dialog(receiver.dialog_key) if sdp else None
    if dialog is not None and has_server_sent_sdp(dialog, receiver):
        offer = replies_to and read_stream_outline(dialog, receiver, replies_to)
        sdp = fit_streams(sdp, offer or _streams_of_leg(dialog, receiver), is_answer=bool(offer))
    return rewrite_sdp_origin(tracker, receiver, sdp)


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


def message_for_leg(tracker: DialogTracker, receiver: CallPartyReference, message: Message) -> Message:
    """Return a message whose SDP has passed `sdp_for_leg`."""
    sdp = extract_sdp(message)
    replies_to = PARTY_REQUEST if not message.is_request else PARTY_RESPONSE if message.method == "ACK" else b""
    new_sdp = sdp_for_leg(tracker, receiver, sdp, replies_to)
    return message if new_sdp == sdp else copy_message_with_sdp(message, new_sdp)


class LegSdpRewriter:
    """Applies `sdp_for_leg` to a relayed in-dialog request and its responses.

    It is used in place of `MediaAnchor`. If the call has a media relay, `media_anchor` rewrites the
    SDP first. `sender_dialog` is the dialog of the request's sender, and `receiver_dialog` is the
    dialog of its receiver.
    """

    def __init__(
        self,
        dialog_tracker: DialogTracker,
        media_anchor: MediaAnchor | None,
        sender_dialog: Dialog,
        receiver_dialog: Dialog,
    ) -> None:
        self.dialog_tracker = dialog_tracker
        self.media_anchor = media_anchor
        self.request_sender = party_of(sender_dialog, sender_dialog.from_caller)
        self.request_receiver = party_of(receiver_dialog, not receiver_dialog.from_caller)

    def rewrite_sdp(
        self,
        dialog: Dialog,
        message: Message,
        callback: SdpRewriteCallback,
        destination: Address | None,
        branch: bytes = b"",
    ) -> bool:
        """Rewrite a message's SDP for its receiver. For arguments and result, see `MediaAnchor.rewrite_sdp`."""
        media, parties = self.media_anchor, (self.request_sender, self.request_receiver)
        sender, receiver = parties if message.is_request else parties[::-1]
        on_message_from_leg(self.dialog_tracker, sender, message)
        if not extract_sdp(message):
            return media is not None and media.rewrite_sdp(dialog, message, callback, destination, branch)

        def finish(rewritten: Message | None) -> None:
            callback(None if rewritten is None else message_for_leg(self.dialog_tracker, receiver, rewritten))

        if media is not None and (current := self.dialog_tracker.get_dialog(receiver.dialog_key)) is not None:
            store_media_relay_sdp_origins(current)
        if media is None or not media.rewrite_sdp(dialog, message, finish, destination, branch):
            finish(message)
        return True

    def roll_back_offer(self, dialog: Dialog, request: Message) -> None:
        """Undo a rejected SDP offer at the media relay; the o= version number is not rolled back."""
        if self.media_anchor is not None:
            self.media_anchor.roll_back_offer(dialog, request)
