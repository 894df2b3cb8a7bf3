"""SDP offer/answer during a call transfer. The INVITE to the transfer target normally carries the
transferee's latest SDP as its offer.

Some carriers require an offer in the INVITE. The transferee gets a re-INVITE only after the target
has answered. The transferee may then choose another port or other codecs, and the target gets a
re-INVITE with those changes. If the target changes its port too, the transferee is asked for an
offer, which the target answers. The policy can also request this last method from the start.

SRTP keys and ICE credentials are valid for one answer only. If they are used without a media relay,
or no SDP is known, the INVITE has no offer and the target makes one (RFC 3261 §13.2.1).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.dialog.bridge import STEP_REINVITING_TARGET, CallPartyReference, TransferState
from proxy.dialog.dialog import Dialog
from proxy.features.b2bua.attended_transfer import is_hold_offer
from proxy.features.b2bua.bridged_media import has_media_relay, move_link, sdp_after_relay
from proxy.features.b2bua.connected_line import connected_line_header
from proxy.features.b2bua.reinvite import Reinvite, SdpCallback
from proxy.features.b2bua.states import TransferEvent
from proxy.sip.message import Message
from proxy.sip.sdp import NULL_ADDRESSES, extract_sdp, parse_sdp
from proxy.sip.sdp_streams import as_plain_rtp, without_direction

if TYPE_CHECKING:
    from proxy.features.b2bua.transfer import Transfer

_SRTP_ICE_ATTRIBUTE_PATTERN: Final = re.compile(rb"(?m)^a=(?:crypto|fingerprint|ice-ufrag|candidate):")
_RTPMAP_PATTERN: Final = re.compile(rb"(?m)^a=rtpmap:(\S+ [^/\r\n]+)")  # payload type and codec name
STATUS_REQUEST_PENDING: Final = 491
# two parties could each change their port in every answer, endlessly
_MAX_SDP_RENEGOTIATIONS: Final = 4


def reusable_sdp_offer(dialog: Dialog, call_party: CallPartyReference) -> bytes:
    """Return a party's latest SDP as an offer for another call; empty if it is not reusable."""
    if has_media_relay(dialog):
        # The relay's ports for an encrypted peer are provisional: the link will get its own.
        text = as_plain_rtp(sdp_after_relay(dialog, call_party))
    else:
        text = dialog.party(call_party).sdp
    addresses = parse_sdp(text).addresses
    if not addresses or _SRTP_ICE_ATTRIBUTE_PATTERN.search(text) or not set(addresses).isdisjoint(NULL_ADDRESSES):
        return b""
    return without_direction(text)  # the party may be on hold


def is_new_sdp_usable_without_reinvite(
    new_sdp: bytes, previously_offered_sdp: bytes, peer_answer: bytes, may_move: bool = False
) -> bool:
    """Return True if a party's new SDP has changed so little that its peer needs no re-INVITE.

    `new_sdp` is the party's new SDP. `previously_offered_sdp` is its earlier SDP, which the peer
    was offered, and `peer_answer` is the peer's answer. `new_sdp` must have the same addresses,
    transport and direction as `previously_offered_sdp`, and all codecs of `peer_answer`. With
    `may_move`, the addresses may differ.
    """
    streams = [parse_sdp(item).streams for item in (new_sdp, previously_offered_sdp, peer_answer)]
    common_count = len(streams[1])  # either party's session may have further, rejected streams
    streams = [item[:common_count] + [extra for extra in item[common_count:] if extra.port] for item in streams]
    if len({len(item) for item in streams}) > 1:
        return False
    for current, previous, other_stream in zip(*streams, strict=True):
        if not current.port and not other_stream.port:
            continue
        if not current.port or (current.protocol, current.direction) != (previous.protocol, previous.direction):
            return False
        if not may_move and (current.port, current.address) != (previous.port, previous.address):
            return False
        if not set(other_stream.codecs) <= set(current.codecs):
            return False
    return True


def is_valid_sdp_answer(sdp: bytes, offer: bytes) -> bool:
    """Return True if an SDP can serve as the answer to `offer`: same streams and codecs.

    Payload types must match too, because some phones receive only those that they send.
    """
    answer_streams, offer_streams = (
        [(stream.kind, stream.protocol, stream.direction, {*stream.codecs}) for stream in parsed.streams]
        for parsed in map(parse_sdp, (sdp, offer))
    )
    return answer_streams == offer_streams != [] and {*_RTPMAP_PATTERN.findall(sdp)} == {
        *_RTPMAP_PATTERN.findall(offer)
    }


def has_media_address_changed(sdp: bytes, previous_sdp: bytes) -> bool:
    """Return True if two SDPs differ in any media address or port."""
    addresses = [[(stream.port, stream.address) for stream in parse_sdp(item).streams] for item in (sdp, previous_sdp)]
    return addresses[0] != addresses[1]


def has_transferee_accepted_target_sdp(transfer_state: TransferState) -> bool:
    """Return True if an attended transfer needs no further re-INVITE to the transferee.

    That is so if the transfer target has accepted the transferee's SDP without changing the media
    address that the transferee already knows.
    """
    if not transfer_state.accepted_target_sdp or not transfer_state.sdp_offered_to_target:
        return False
    return not has_media_address_changed(transfer_state.target_sdp, transfer_state.accepted_target_sdp)


class OfferlessReinviteToTransferee(Reinvite):
    """A re-INVITE without SDP, which makes the transferee send an SDP offer in its 2xx.

    The ACK must carry the SDP answer, so it is delayed until the transfer target or the
    music-on-hold server has supplied one. If neither does, this server generates an answer that
    puts the transferee on hold.

    While the ACK is delayed, the stored `TransferState` has an `interim_ack_cseq` but no
    `interim_answer_sdp`.
    """

    def __init__(self, transfer: Transfer, transferee: CallPartyReference, on_sdp: SdpCallback) -> None:
        super().__init__(transfer, transferee, "interim_ack_cseq", b"", on_sdp)
        self.has_sdp_answer = False

    def send_ack_with_sdp_answer(self, sdp: bytes, on_done: Callable[[], None]) -> bool:
        """Send the ACK that answers the transferee's SDP offer with `sdp`, and then call `on_done`.

        If `sdp` is empty, the answer puts the transferee on hold. Return False if no offer is
        waiting for an answer or the call is gone.
        """
        party = self.transfer.bridged_calls.find_party(self.recipient)
        is_rejected = self.final_response is not None and not self.received_sdp
        if party is None or self.has_sdp_answer or is_rejected:
            return False
        self.has_sdp_answer = True
        self.answer_offer(sdp, on_done)
        return True

    def send_ack(self, sdp_answer: bytes) -> None:
        """Store the SDP answer in the transfer state, then send it to the transferee in the ACK."""
        if self.transfer.set_transfer_state_fields(interim_answer_sdp=sdp_answer, moh_reinvite_cseq=self.cseq):
            super().send_ack(sdp_answer)


def on_transferee_offer(transfer: Transfer, raw_sdp: bytes, offer: bytes) -> None:
    """Continue a transfer after the transferee was asked for an SDP offer.

    Its offer is passed on to the transfer target. If it makes none, or one that only continues a
    hold, it is offered the target's SDP instead.
    """
    request = transfer.offerless_reinvite_to_transferee
    if request is None or request.final_response is None or not (offer or request.response_lacks_offer):
        transfer.abort_after_target_answered(b"488 Not Acceptable Here")
    elif offer and not is_hold_offer(offer):
        transfer.pass_sdp_to_target(request.final_response)
    elif not offer or not request.send_ack_with_sdp_answer(b"", partial(_offer_sdp_to_transferee, transfer)):
        _offer_sdp_to_transferee(transfer, interim_ack_cseq=0)


def _offer_sdp_to_transferee(transfer: Transfer, **values: int) -> None:
    """Re-INVITE the transferee with the target's SDP, instead of asking for an offer."""
    transfer.set_transfer_state_fields(needs_transferee_offer=0, transferee_reinvite_cseq=0, **values)
    transfer.retry_transferee_reinvite()


class TransfereeReinvite(Reinvite):
    """The re-INVITE that gives the transferee the transfer target's SDP."""

    def __init__(self, transfer: Transfer, transferee: CallPartyReference, transfer_state: TransferState) -> None:
        super().__init__(
            transfer,
            transferee,
            "transferee_reinvite_cseq",
            transfer_state.target_sdp,
            partial(_on_transferee_hung_up, transfer),
        )
        self.connected_line_header = connected_line_header(
            transfer.bridged_calls.dialog_tracker, transfer_state.target_endpoint
        )

    def on_final_status(self, status: int) -> None:
        """Handle the final status of the re-INVITE to the transferee. The transfer continues,
        fails, or retries later after glare (491).
        """
        response = self.final_response
        if status == STATUS_REQUEST_PENDING:
            self.transfer.back_off_after_glare()
        elif response is None:
            self.transfer.abort_after_target_answered(b"408 Request Timeout")
        elif response.status < 300 and self.received_sdp:
            self.transfer.pass_sdp_to_target(response)
        elif response.status < 300:
            self.transfer.abort_after_target_answered(b"488 Not Acceptable Here")
        else:
            self.transfer.abort_after_target_answered(b"%d %b" % (response.status, response.reason))


def _on_transferee_hung_up(transfer: Transfer, raw_sdp: bytes, sdp_answer: bytes) -> None:
    """Fail the transfer with 481 because the transferee has hung up. The SDP arguments are unused;
    they are there because this function is an `SdpCallback`.
    """
    transfer.abort_after_target_answered(b"481 Call/Transaction Does Not Exist")


class ReinviteToTransferTarget(Reinvite):
    """The re-INVITE that sends the transfer target the transferee's changed SDP.

    It is needed if the transferee's answer differs from the SDP that the target was first offered.
    """

    def __init__(self, transfer: Transfer, transfer_state: TransferState) -> None:
        super().__init__(
            transfer,
            transfer_state.target_endpoint,
            "target_reinvite_cseq",
            transfer_state.transferee_updated_sdp,
            partial(_on_target_sdp_answer, transfer),
        )

    def on_final_status(self, status: int) -> None:
        """Handle the final status of the re-INVITE to the transfer target; after glare (491), retry later."""
        _, transfer_state = self.transfer.load_dialog_and_state()
        if transfer_state is None or transfer_state.step != STEP_REINVITING_TARGET:
            return
        if status != STATUS_REQUEST_PENDING:
            super().on_final_status(status)
        elif not self.transfer.send_ack_with_sdp_answer(transfer_state.target_sdp, self.transfer.back_off_after_glare):
            self.transfer.back_off_after_glare()


def on_transferee_sdp(transfer: Transfer, state: TransferState, target_call: Dialog, message: Message) -> None:
    """Bridge the calls if the transferee's new SDP suits what the target has answered; else renegotiate."""
    sdp = extract_sdp(message)
    is_usable = partial(is_new_sdp_usable_without_reinvite, sdp, state.sdp_offered_to_target, state.target_sdp)

    def finish(is_agreed: bool) -> None:
        if is_agreed:
            transfer.start_bridging(state.target_ack_cseq, b"")
        else:
            _update_target_sdp(transfer, sdp)

    if state.needs_transferee_offer or not is_usable(may_move=True):
        finish(False)
    elif is_usable():
        finish(True)
    else:
        move_link(transfer.worker, target_call, state.target_endpoint, sdp, finish)


def _update_target_sdp(transfer: Transfer, sdp: bytes) -> None:
    """Send the transfer target a re-INVITE because the transferee has changed its SDP.

    In an attended transfer, the target is asked for a new offer instead. The transfer fails after
    too many such renegotiations.
    """
    _, transfer_state = transfer.load_dialog_and_state()
    if transfer_state is not None and transfer_state.sdp_renegotiation_count >= _MAX_SDP_RENEGOTIATIONS:
        transfer.set_transfer_state_fields(moh_reinvite_cseq=transfer_state.transferee_reinvite_cseq)
        transfer.abort_after_target_answered(b"488 Not Acceptable Here")
    elif transfer_state is not None and transfer_state.is_attended:
        transfer.advance_state_machine(
            TransferEvent.TARGET_OFFER_NEEDED,
            target_sdp=b"",
            sdp_offered_to_target=b"",
            accepted_target_sdp=transfer_state.target_sdp,
            transferee_updated_sdp=sdp,
            sdp_renegotiation_count=transfer_state.sdp_renegotiation_count + 1,
        )
        transfer.target_to_tag = b""
        transfer.continue_attended_transfer()
    elif transfer_state is not None:
        transfer_state.transferee_updated_sdp = sdp
        transfer.advance_state_machine(
            TransferEvent.TRANSFEREE_CHANGED_SDP,
            transferee_updated_sdp=sdp,
            target_reinvite_cseq=0,
            sdp_renegotiation_count=transfer_state.sdp_renegotiation_count + 1,
        )
        ReinviteToTransferTarget(transfer, transfer_state).send_reinvite()


def _on_target_sdp_answer(transfer: Transfer, raw_sdp: bytes, sdp_answer: bytes) -> None:
    """Handle the transfer target's SDP answer to the transferee's changed SDP.

    Normally the two calls are now bridged. If the target has changed its media address, the
    transferee gets another re-INVITE first. The transfer fails if there is no SDP answer.
    """
    _, transfer_state = transfer.load_dialog_and_state()
    if transfer_state is None:
        return
    start_bridging = partial(transfer.start_bridging, transfer_state.target_ack_cseq, b"")
    if not sdp_answer:
        transfer.abort_after_target_answered(b"488 Not Acceptable Here")
    elif transfer.send_ack_with_sdp_answer(sdp_answer, start_bridging):
        return
    elif has_media_address_changed(sdp_answer, transfer_state.target_sdp):
        transfer.advance_state_machine(
            TransferEvent.TARGET_CHANGED_SDP,
            transferee_reinvite_cseq=0,
            needs_transferee_offer=1,
            target_sdp=sdp_answer,
            sdp_offered_to_target=transfer_state.transferee_updated_sdp,
        )
        transfer.retry_transferee_reinvite()
    else:
        start_bridging()
