"""The offer/answer state of each leg, which `produce_sdp` continues after any media relays.

After a transfer, the two parties of a call have negotiated different sessions. Any SDP must continue
the receiver's: its o= line, its m= lines and, for an answer, the offered direction.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import Party
from proxy.features.media.anchoring import is_media_anchored, load_media_session
from proxy.features.media.receiving_leg import CallLegs, MessageEditor, ReceivingLeg, RelayHop
from proxy.features.media.sdp_origin import (
    has_server_sent_sdp,
    read_stream_outline,
    rewrite_sdp_origin,
    store_media_relay_sdp_origins,
    store_stream_outline,
)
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
    replies_to = PARTY_REQUEST if not message.is_request else PARTY_RESPONSE if message.method == "ACK" else b""
    sdp = continue_sdp(tracker, receiver, extract_sdp(message), replies_to)
    return message if sdp == extract_sdp(message) else copy_message_with_sdp(message, sdp)


def continue_sdp(tracker: DialogTracker, receiver: CallPartyReference, sdp: bytes, replies_to: bytes) -> bytes:
    """Return an SDP as the next one in the session of `receiver` (RFC 3264 §6, §8).

    `replies_to` is the kind of the receiver's message that may have had an offer; empty if `sdp` cannot be an answer.
    """
    dialog = tracker.get_dialog(receiver.dialog_key) if sdp else None
    if dialog is not None and has_server_sent_sdp(dialog, receiver):
        offer = replies_to and read_stream_outline(dialog, receiver, replies_to)
        sdp = fit_streams(sdp, offer or _streams_of_leg(dialog, receiver), is_answer=bool(offer))
    return rewrite_sdp_origin(tracker, receiver, sdp)


def on_message_from_leg(sender: Party, message: Message) -> None:
    """Store the m= lines of a party's request or response, for the SDP that it gets next."""
    sdp = extract_sdp(message)
    # an INVITE without SDP counts too, because its response is not an answer
    if (
        message.method == "ACK"
        or message.status >= 300
        or not (sdp or (message.is_request and message.method == "INVITE"))
    ):
        return
    name = PARTY_REQUEST if message.is_request else PARTY_RESPONSE
    store_stream_outline(sender.dialog, sender.reference, name, outline_streams(sdp))


def _streams_of_leg(dialog: Dialog, party: CallPartyReference) -> bytes:
    """Return an SDP or an outline with all m= lines of a party's session. Their number never decreases."""
    known = [read_stream_outline(dialog, party, name) for name in (PARTY_RESPONSE, PARTY_REQUEST)]
    known.append(outline_streams(dialog.party(party).sdp))
    return load_media_session(dialog).sdp_from(dialog.party(party).tag) or max(
        known, key=lambda text: text.count(b"m=")
    )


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
        self.parties = calls[0].sender().reference, calls[1].recipient().reference
        self._is_anchored = is_media_anchored(dialog)

    def list_relay_hops(self, message: Message) -> list[RelayHop]:
        """Return the call, unless its request has not passed a relay. A transfer may mark it as anchored meanwhile."""
        return super().list_relay_hops(message) if self._is_anchored or not self.dialog.is_live else []

    def route_message(self, message: Message, address: Address | None) -> ReceivingLeg:
        """Note the sender's m= lines, and return the leg that gets the message."""
        sender, receiver = self.parties if message.is_request else self.parties[::-1]
        if (party := self.tracker.find_party(sender)) is not None:
            on_message_from_leg(party, message)
        if extract_sdp(message) and (current := self.tracker.get_dialog(receiver.dialog_key)) is not None:
            store_media_relay_sdp_origins(current)
        return ReceivingLeg(self.list_relay_hops(message), address, session_of(self.tracker, receiver))
