"""SDP handling across two bridged calls, each of which may have its own media relay or none.

If both calls have a relay, the two relays are chained. In each call, the other call's relay takes
the place of the party that the transfer has removed. The remaining parties thus keep their
encryption, codecs and network.

A relay normally learns the address of a phone behind NAT from incoming RTP. This learning is turned
off on the side that faces another relay. The removed party may send RTP a moment longer, and the
relay would otherwise learn that party's address and send the audio there.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.bridge import (
    STEP_REINVITING_TARGET,
    STEP_REINVITING_TRANSFEREE,
    STEP_REQUESTING_SDP_OFFER,
    read_transfer_state,
)
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import LEG_TAG_INDEX
from proxy.dialog.record import read_leg_field
from proxy.features.b2bua.sdp_origin import store_media_relay_sdp_origins
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.media.anchoring import (
    MediaAnchor,
    SdpRewriteCallback,
    dialog_caller_tag,
    is_media_anchored,
    load_media_session,
)
from proxy.sip.address import Address, parse_address, parse_hostport_with_uri_params
from proxy.sip.header_ids import FROM, TO
from proxy.sip.message import Message, parse
from proxy.sip.sdp import copy_message_with_sdp, extract_sdp

# steps that send one party the other's SDP
_TRANSFER_STEPS_THAT_EXCHANGE_SDP: Final = (
    STEP_REQUESTING_SDP_OFFER,
    STEP_REINVITING_TRANSFEREE,
    STEP_REINVITING_TARGET,
)
RewrittenMessageCallback = Callable[[Message], None]


def rewrite_sdp_for_leg(
    worker: WorkerContext, dialog: Dialog, message: Message, callback: RewrittenMessageCallback
) -> None:
    """Rewrite a message's SDP at the media relay of `dialog`, and pass the resulting message to `callback`.

    Without a media relay, `callback` gets the message unchanged.

    Use this for a response, or for a request that this server has generated. The SDP of such a
    request is taken to come from the call that a transfer is about to bridge with `dialog`, if any.
    """
    store_media_relay_sdp_origins(dialog)
    if message.is_request:
        source_dialog = _find_dialog_about_to_be_bridged(worker, dialog)
        receiver = _receiver_address(dialog, message)
        _rewrite_sdp_at_media_relay(worker, dialog, message, callback, source_dialog, receiver)
    else:
        _rewrite_sdp_at_media_relay(worker, dialog, message, callback, None)


def _receiver_address(dialog: Dialog, request: Message) -> Address | None:
    """Return the address of the party that a server-generated in-dialog request is for.

    Its transport tells the media relay whether that party is a WebRTC client.
    """
    record = dialog.record()
    leg = record.find_callee(request.to_tag)
    return parse_stored_address(record.source if leg is None else leg.destination)


def parse_stored_address(stored_address: bytes) -> Address | None:
    """Parse an address stored in a dialog record; return None if it is invalid."""
    host, _, port = stored_address.rpartition(b":")
    try:
        return parse_hostport_with_uri_params(stored_address) or parse_address(host, int(port))
    except ValueError:
        return None


def _find_dialog_about_to_be_bridged(worker: WorkerContext, dialog: Dialog) -> Dialog | None:
    """Return the dialog that a transfer in progress is about to bridge with `dialog`.

    The result is None unless a transfer is currently exchanging SDP between the two calls.
    """
    bridged_calls = worker.features[CallTracker].bridged_calls
    for item in (dialog, bridged_calls.find_dialog_bridged_to(dialog)):
        transfer_state = None if item is None else read_transfer_state(item.encoded_record)
        if transfer_state is not None and transfer_state.step in _TRANSFER_STEPS_THAT_EXCHANGE_SDP:
            target_call: Dialog | None = bridged_calls.load_dialog(transfer_state.target_call_key)
            return target_call and (bridged_calls.find_dialog_bridged_to(target_call) or target_call)
    return None


def _rewrite_sdp_at_media_relay(
    worker: WorkerContext,
    dialog: Dialog,
    message: Message,
    callback: RewrittenMessageCallback,
    source_dialog: Dialog | None,
    receiver: Address | None = None,
) -> None:
    """Rewrite a message's SDP at the media relay of `dialog`, and pass the resulting message to `callback`.

    Without a media relay, `callback` gets the message unchanged. If the SDP comes from a party in
    another call, `source_dialog` is that call's dialog. `receiver` is the address of the message's
    recipient, if known.
    """
    media = worker.features.get(MediaAnchor) if has_media_relay(dialog) else None
    is_exact = source_dialog is not None and has_media_relay(source_dialog)
    if media is None or not media.rewrite_sdp(
        dialog, message, lambda rewritten: callback(rewritten or message), receiver, is_exact=is_exact
    ):
        callback(message)


def has_media_relay(dialog: Dialog) -> bool:
    """Return True if this dialog itself has a session on a media relay.

    FLAG_USES_MEDIA_RELAY is not enough: it is also set if only the call bridged to it has one.
    """
    return is_media_anchored(dialog) and load_media_session(dialog).relay_name != ""


class BridgedSdpRewriter:
    """The SDP rewriter for two bridged calls, which passes SDP through the media relays of both.

    It has the interface of `MediaAnchor`, the rewriter for a single call. `sender_dialog` is the
    call of the request's sender and `receiver_dialog` that of its receiver. Each one's
    `from_caller` gives the direction in which the request travels within that call.
    """

    def __init__(self, media_anchor: MediaAnchor, sender_dialog: Dialog, receiver_dialog: Dialog) -> None:
        self.media_anchor = media_anchor
        self.sender_dialog = sender_dialog
        self.receiver_dialog = receiver_dialog

    def rewrite_sdp(
        self,
        dialog: Dialog,
        message: Message,
        callback: SdpRewriteCallback,
        receiver: Address | None = None,
        branch: bytes = b"",
    ) -> bool:
        """Pass a message's SDP through the media relay of each of the two bridged calls, starting
        on the side of the message's sender. For arguments and result, see
        `MediaAnchor.rewrite_sdp`.
        """
        if not extract_sdp(message):
            # the response will carry the offer
            if message.is_request and message.method == "INVITE":
                for item in filter(has_media_relay, (self.sender_dialog, self.receiver_dialog)):
                    self.media_anchor.rewrite_sdp(item, _with_dialog_tags(item, message), callback)
            return False
        worker = self.media_anchor.worker
        first_dialog, last_dialog = (
            (self.sender_dialog, self.receiver_dialog)
            if message.is_request
            else (self.receiver_dialog, self.sender_dialog)
        )

        def finish(rewritten: Message) -> None:
            callback(copy_message_with_sdp(message, extract_sdp(rewritten)))

        def pass_to_last_relay(rewritten: Message) -> None:
            _rewrite_sdp_at_media_relay(
                worker, last_dialog, _with_dialog_tags(last_dialog, rewritten), finish, first_dialog, receiver
            )

        # only the last relay faces the receiver
        first_receiver = None if has_media_relay(last_dialog) else receiver
        _rewrite_sdp_at_media_relay(
            worker, first_dialog, _with_dialog_tags(first_dialog, message), pass_to_last_relay, None, first_receiver
        )
        return True

    def roll_back_offer(self, dialog: Dialog, request: Message) -> None:
        """Roll back a rejected offer at both media relays; see `MediaAnchor.roll_back_offer`."""
        for item in filter(has_media_relay, (self.receiver_dialog, self.sender_dialog)):
            self.media_anchor.roll_back_offer(item, _with_dialog_tags(item, request))


def _with_dialog_tags(dialog: Dialog, message: Message) -> Message:
    """Return a copy of a message whose From and To headers carry the tags of `dialog`. That call's
    media relay identifies the parties by these tags.
    """
    caller = dialog_caller_tag(dialog)
    callee = read_leg_field(dialog.encoded_record, dialog.callee_leg_offset, LEG_TAG_INDEX)
    tags = (caller, callee) if dialog.from_caller else (callee, caller)
    values = [b"<sip:side@invalid>;tag=" + tag for tag in tags]
    return copy_message_with_header_values(message, dict(zip((FROM, TO), values, strict=True)))


def copy_message_with_header_values(message: Message, values_by_header: dict[int, bytes]) -> Message:
    """Return a copy of a message with new values for the headers in `values_by_header`."""
    data = message.data
    header_offsets = [message.header_line_offsets(message.first_header_index(name)) for name in values_by_header]
    for name, _, start, end, _ in sorted(header_offsets, key=lambda offsets: offsets[2], reverse=True):
        data = data[:start] + values_by_header[name] + data[end:]
    return parse(data)
