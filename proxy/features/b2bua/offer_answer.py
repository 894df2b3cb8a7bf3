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
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import STEP_REINVITING_TARGET, CallPartyReference, TransferRequest, TransferState
from proxy.dialog.feature_state.bridged import find_transferee
from proxy.features.b2bua.attended_transfer import is_hold_offer
from proxy.features.b2bua.states import TransferEvent
from proxy.features.media.bridged_media import has_media_relay, move_link, sdp_after_relay
from proxy.features.uac.change import Change, Result
from proxy.features.uac.exchange import ignore_result
from proxy.sip.sdp import NULL_ADDRESSES, parse_sdp
from proxy.sip.sdp_streams import as_plain_rtp, without_direction

if TYPE_CHECKING:
    from proxy.features.b2bua.transfer import Transfer

_SRTP_ICE_ATTRIBUTE_PATTERN: Final = re.compile(rb"(?m)^a=(?:crypto|fingerprint|ice-ufrag|candidate):")
_RTPMAP_PATTERN: Final = re.compile(rb"(?m)^a=rtpmap:(\S+ [^/\r\n]+)")  # payload type and codec name
NOT_ACCEPTABLE: Final = b"488 Not Acceptable Here"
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


def on_transferee_offer(transfer: Transfer, result: Result) -> None:
    """Pass on the offer that the transferee was asked for. Without a usable one, offer it the target's SDP instead."""

    def offer_to_transferee() -> None:
        transfer.set_transfer_state_fields(needs_transferee_offer=0, transferee_reinvite_cseq=0)
        transfer.connect_transferee()

    if result.sdp and not is_hold_offer(result.relayed_sdp):
        transfer.pass_sdp_to_target(result.relayed_sdp)
    elif not result.sdp and not result.refuses_to_offer:
        transfer.abort_after_target_answered(NOT_ACCEPTABLE)
    elif not transfer.answer_transferee(b"", offer_to_transferee):
        offer_to_transferee()


def on_transferee_answer(transfer: Transfer, result: Result) -> None:
    """Continue a transfer after the transferee was offered the target's SDP."""
    if result.sdp:
        transfer.pass_sdp_to_target(result.relayed_sdp)
    else:
        transfer.abort_after_target_answered(NOT_ACCEPTABLE if 200 <= result.status < 300 else result.status_line)


def on_transferee_sdp(transfer: Transfer, state: TransferState, target_call: Dialog, sdp: bytes) -> None:
    """Bridge the calls if the transferee's new SDP suits what the target has answered; else renegotiate."""
    is_usable = partial(is_new_sdp_usable_without_reinvite, sdp, state.sdp_offered_to_target, state.target_sdp)

    def finish(is_agreed: bool) -> None:
        if is_agreed:
            transfer.start_bridging()
        else:
            _renegotiate_with_target(transfer, sdp)

    if state.needs_transferee_offer or not is_usable(may_move=True):
        finish(False)
    elif is_usable():
        finish(True)
    else:
        move_link(transfer.worker, target_call, state.target_endpoint, sdp, finish)


def _renegotiate_with_target(transfer: Transfer, sdp: bytes) -> None:
    """Offer the transferee's changed SDP to the transfer target, or ask a consulted target for a new offer."""
    _, state = transfer.load_dialog_and_state()
    if state is None:
        return
    advance = partial(
        transfer.advance_state_machine,
        transferee_updated_sdp=sdp,
        sdp_renegotiation_count=state.sdp_renegotiation_count + 1,
    )
    if state.sdp_renegotiation_count >= _MAX_SDP_RENEGOTIATIONS:
        transfer.mark_transferee_diverted(state)
        transfer.abort_after_target_answered(NOT_ACCEPTABLE)
    elif state.is_attended:
        event = TransferEvent.TARGET_OFFER_NEEDED
        advance(event, target_sdp=b"", sdp_offered_to_target=b"", accepted_target_sdp=state.target_sdp)
        transfer.has_target_sdp = False
        transfer.continue_attended_transfer()
    elif advance(TransferEvent.TRANSFEREE_CHANGED_SDP, target_reinvite_cseq=0):
        state.transferee_updated_sdp = sdp
        update_target(transfer, state)
    else:
        transfer.repeat_if_unwritten(_renegotiate_with_target, transfer, sdp)


def update_target(transfer: Transfer, state: TransferState) -> None:
    """Send the transfer target the transferee's changed SDP."""
    change = Change(state.transferee_updated_sdp, partial(_on_target_answer, transfer))
    # The transferee's 2xx must not wait that long for its ACK.
    change.on_postponed = partial(transfer.answer_transferee, state.target_sdp, ignore_result)
    if state.needs_transferee_offer:
        change.on_retry_due = partial(_ask_transferee_again, transfer)
    transfer.modify(state.target_endpoint, TransferRequest.UPDATE_TARGET, change)


def _ask_transferee_again(transfer: Transfer) -> None:
    """Ask the transferee for another offer after glare at the target, because its last one got a stand-in answer."""
    if transfer.advance_state_machine(TransferEvent.TARGET_BUSY, transferee_reinvite_cseq=0):
        transfer.connect_transferee()
    else:
        transfer.repeat_if_unwritten(_ask_transferee_again, transfer)


def _on_target_answer(transfer: Transfer, result: Result) -> None:
    """Bridge the calls. If the target has changed its media address, the transferee gets another re-INVITE first."""
    dialog, state = transfer.load_dialog_and_state()
    if dialog is None or state is None or state.step != STEP_REINVITING_TARGET:
        return
    if transfer.leg(find_transferee(dialog, state)).defer(partial(_on_target_answer, transfer, result)):
        return
    if not result.sdp:
        transfer.abort_after_target_answered(result.status_line if result.retry_after_s else NOT_ACCEPTABLE)
    elif transfer.answer_transferee(result.relayed_sdp, transfer.start_bridging):
        return
    elif has_media_address_changed(result.relayed_sdp, state.target_sdp):
        transfer.advance_state_machine(
            TransferEvent.TARGET_CHANGED_SDP,
            transferee_reinvite_cseq=0,
            needs_transferee_offer=1,
            target_sdp=result.relayed_sdp,
            sdp_offered_to_target=state.transferee_updated_sdp,
        )
        transfer.connect_transferee()
    else:
        transfer.start_bridging()
