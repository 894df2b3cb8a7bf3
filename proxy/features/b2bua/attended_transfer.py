"""Attended transfer: the transferor has a consultation call with the transfer target.

The consultation call has its own Call-ID and may belong to another worker. Each worker sends
requests only in its own calls. To have a request sent in the other call, it writes a
`TransferState` into that call's dialog record and notifies the owning worker, so nothing is lost if
either worker crashes.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import (
    STEP_AWAITING_TARGET_OFFER,
    STEP_REQUESTING_SDP_OFFER,
    CallPartyReference,
    TransferRequest,
    TransferState,
)
from proxy.dialog.feature_state.bridged import store_transfer_state
from proxy.dialog.legs.pending_byes import mark_byes_pending
from proxy.dialog.states import EndReason
from proxy.features.b2bua.bridged_calls import BridgedCalls
from proxy.features.media.bridged_media import has_media_relay, sdp_after_relay
from proxy.features.media.profiles import profile_of_sdp
from proxy.features.media.sdp_origin import keep_rewriting_sdp_origin
from proxy.features.uac.change import Change, LegState, Result
from proxy.features.uac.exchange import ignore_result
from proxy.features.uac.sdp_path import RelayPath
from proxy.sip.sdp import NULL_ADDRESSES, parse_sdp
from proxy.sip.sdp_narrowing import with_codec_of
from proxy.sip.sdp_streams import without_direction

if TYPE_CHECKING:
    from proxy.features.b2bua.transfer import Transfer


def cancel_ringing_consultation_call(
    bridged_calls: BridgedCalls, call_party: CallPartyReference, record: Dialog
) -> bytes:
    """Cancel a consultation call that is still ringing, and return its target's URI.

    The target is then called again on behalf of the transferee, because an early dialog can be
    neither bridged nor replaced at its UAS (RFC 3891 §3).
    """
    dialog = bridged_calls.load_dialog(call_party.dialog_key)
    if dialog is not None:
        dialog.update_or_retry(mark_byes_pending, EndReason.CANCELLED, bridged_calls.worker.wall)
        bridged_calls.notify_owning_worker(call_party.dialog_key)
    return record.to_uri


def ask_transfer_target_for_sdp_offer(
    bridged_calls: BridgedCalls,
    dialog_key: bytes,
    transfer_state: TransferState,
    transferee_sdp: bytes,
    asserted_identity_line: bytes,
) -> bool:
    """Request an SDP offer from the target of an attended transfer.

    The re-INVITE for that belongs to the consultation call, between transferor and target. The
    request is therefore stored in that call's dialog record, and its worker is notified. Return
    False if that call has ended or is used by another transfer.

    Args:
        dialog_key: The key of the dialog in which the transfer was requested.
        transferee_sdp: The transferee's SDP, which is offered if the target makes no usable offer
            itself.
        asserted_identity_line: The P-Asserted-Identity line for the re-INVITE, or empty.
    """
    target_call = bridged_calls.load_dialog(transfer_state.target_call_key)

    def store_offer_request(record: Dialog) -> bool:
        if record.bridge_state or (
            record.transfer_state and TransferState.decode(record.transfer_state).target_call_key != dialog_key
        ):
            return False
        if record.transfer_state:
            previous_state = TransferState.decode(record.transfer_state)
        else:
            previous_state = TransferState(
                STEP_REQUESTING_SDP_OFFER,
                callee_tag=transfer_state.target_call_callee_tag,
                transferor_is_caller=int(not transfer_state.target_is_caller),
                suppress_notify=1,
            )
            previous_state.target_call_key = dialog_key
            previous_state.connected_identity_header = asserted_identity_line
        if (
            not record.transfer_state
            or previous_state.sdp_renegotiation_count != transfer_state.sdp_renegotiation_count
        ):
            previous_state.sdp_renegotiation_count = transfer_state.sdp_renegotiation_count
            previous_state.transferee_updated_sdp = transferee_sdp
            previous_state.target_reinvite_cseq = 0
            bridged_calls.store_transfer_and_update_timers(record, previous_state)
        return True

    if target_call is None or not target_call.is_live:
        return False
    # Writing the request again would override the changes that an anycast peer has made since.
    if not _has_offer_request(target_call, dialog_key, transfer_state) and not target_call.update(store_offer_request):
        return False
    bridged_calls.notify_owning_worker(transfer_state.target_call_key)
    return True


def _has_offer_request(consultation: Dialog, dialog_key: bytes, transfer_state: TransferState) -> bool:
    """Return True if a consultation call stores this round's request of the transfer in the dialog `dialog_key`."""
    stored = None if consultation.bridge_state else consultation.transfer
    round_number = transfer_state.sdp_renegotiation_count
    return stored is not None and (stored.target_call_key, stored.sdp_renegotiation_count) == (dialog_key, round_number)


class Consultation:
    """The part of an attended transfer in the consultation call: getting the transfer target's SDP.

    The target is asked for an offer. If it makes none, or offers to stay on hold, it is offered the transferee's SDP,
    and the transfer continues with the answer.
    """

    def __init__(self, transfer: Transfer, state: TransferState) -> None:
        self._transfer, self._bridged_calls, self._state = transfer, transfer.bridged_calls, state
        self._target = state.transferor_endpoint(transfer.dialog_key).opposite_party

    def resume(self) -> None:
        """Take the step that the consultation call's stored state calls for, unless it is in progress."""
        call = self._bridged_calls.load_dialog(self._state.target_call_key)
        if self._state.failure_reason or call is None or not call.is_live:
            self._clean_up()
        elif self._is_awaited(call):
            leg = self._transfer.leg(self._target)
            if leg.state is LegState.IDLE:
                self._ask()
            elif leg.open_offer is not None and self._has_lost_report(call):
                self._on_result(b"", leg.open_offer)

    def _has_lost_report(self, transfer_call: Dialog) -> bool:
        """Return True if an anycast peer wrote the transfer last, and may have overridden the target's offer."""
        rules = transfer_call.store.rules
        return rules.is_anycast_cluster and transfer_call.owner_node != rules.node_id

    def _is_awaited(self, transfer_call: Dialog) -> bool:
        state = transfer_call.transfer or TransferState()
        is_same_round = state.sdp_renegotiation_count == self._state.sdp_renegotiation_count
        return (
            state.step == STEP_AWAITING_TARGET_OFFER and is_same_round and not state.target_sdp + state.failure_reason
        )

    def _ask(self, **state_fields: int) -> None:
        if state_fields and self._transfer.set_transfer_state_fields(**state_fields):
            self._state = replace(self._state, **state_fields)  # type: ignore[arg-type]
        offer = self._state.transferee_updated_sdp if self._state.sends_offer_to_target else b""
        change = Change(offer, partial(self._on_result, offer), headers=self._state.connected_identity_header)
        request = TransferRequest.UPDATE_TARGET if offer else TransferRequest.CONNECT_TRANSFEREE
        self._transfer.modify(self._target, request, change)

    def _on_result(self, own_offer: bytes, result: Result) -> None:
        party = self._bridged_calls.find_party(self._target)
        is_on_hold = party is not None and not party.is_local and is_hold_offer(result.sdp)
        if not own_offer and (result.refuses_to_offer or is_on_hold) and self._retry_with_offer(result.sdp):
            return
        failure = b"488 No Offer" if 200 <= result.status < 300 else b"%d Refused" % (result.status or 408)
        sdp = with_codec_of(result.relayed_sdp, result.relayed_sdp) if own_offer else result.relayed_sdp
        self._report_to_transfer(own_offer, sdp, b"" if result.sdp else failure)

    def _retry_with_offer(self, target_sdp: bytes) -> bool:
        """Offer the transferee's SDP. If that is not usable, only take the target off hold, and then ask again.

        Return False if neither is possible.
        """
        dialog, state = self._transfer.load_dialog_and_state()
        if dialog is None or state is None:
            return False
        profile = None if has_media_relay(dialog) else profile_of_sdp(target_sdp)
        if state.transferee_updated_sdp and not (profile and profile.is_encrypted):
            retry = partial(self._ask, sends_offer_to_target=1)
        elif target_sdp and not state.target_reinvite_cseq:  # an answer cannot end a hold (RFC 3264 §6.1)
            sdp = without_direction(self._bridged_calls.hold_sdp(sdp_after_relay(dialog, self._target) or target_sdp))
            change = Change(sdp, lambda _: self._ask(transferee_reinvite_cseq=0))
            retry = partial(self._transfer.modify, self._target, TransferRequest.UPDATE_TARGET, change)
        else:
            return False
        if target_sdp:
            self._transfer.answer(self._target, TransferRequest.CONNECT_TRANSFEREE, b"", retry)
        else:
            retry()
        return True

    def _report_to_transfer(self, own_offer: bytes, target_sdp: bytes, failure: bytes) -> None:
        """Store the target's SDP, or the failure status, in the call with the transfer, and notify its worker."""

        def store_result(record: Dialog) -> bool:
            state = record.transfer
            if state is None or not self._is_awaited(record):
                return False
            state.sdp_offered_to_target, state.target_sdp, state.failure_reason = own_offer, target_sdp, failure
            store_transfer_state(record, state)
            return True

        call = self._bridged_calls.load_dialog(self._state.target_call_key)
        if call is not None and call.update(store_result):
            self._bridged_calls.notify_owning_worker(call.key)
        elif call is not None and call.commit_failed:
            call.store.queue_commit_retry(partial(self._report_to_transfer, own_offer, target_sdp, failure))

    def _clean_up(self) -> None:
        """Hold the transfer target after the transfer has failed, and return the call to the transferor."""
        state, dialog, leg = self._state, self._transfer.load_dialog(), self._transfer.leg(self._target)
        # Since `state` was read, the transfer's worker may have bridged this call and then ended its own.
        if dialog is None or (dialog.transfer or TransferState()).step != STEP_REQUESTING_SDP_OFFER:
            return
        keep_rewriting_sdp_origin(dialog, self._target)
        if state.sends_offer_to_target and state.transferee_sdp:  # it must stop sending to the transferee
            sdp = self._bridged_calls.hold_sdp(state.transferee_updated_sdp)
            leg.modify(Change(sdp, ignore_result, RelayPath(self._transfer.worker)))
        elif state.transferee_sdp or leg.open_offer:
            self._transfer.answer(self._target, TransferRequest.CONNECT_TRANSFEREE, state.transferee_sdp, ignore_result)
        dialog.update_or_retry(self._bridged_calls.store_transfer_and_update_timers, None)
        _release_transfer_target(self._bridged_calls, dialog)


def restore_consultation_call(bridged_calls: BridgedCalls, transfer_state: TransferState, status: bytes) -> None:
    """Reconnect the transfer target to the transferor in their consultation call, after an attended
    transfer has failed.
    """
    dialog = bridged_calls.load_dialog(transfer_state.target_call_key)
    if dialog is None:
        return

    def store_failure(record: Dialog) -> bool:
        stored_state = TransferState.decode(record.transfer_state) if record.transfer_state else TransferState()
        stored_state.failure_reason, stored_state.transferee_sdp = (
            status,
            bridged_calls.hold_sdp(transfer_state.target_sdp),
        )
        return stored_state.step == STEP_REQUESTING_SDP_OFFER and bridged_calls.store_transfer_and_update_timers(
            record, stored_state
        )

    if dialog.update(store_failure):
        bridged_calls.notify_owning_worker(transfer_state.target_call_key)
    else:
        _release_transfer_target(bridged_calls, dialog)


def _release_transfer_target(bridged_calls: BridgedCalls, dialog: Dialog) -> None:
    """Release the transfer target after a failed attended transfer.

    The target's call continues as before. If that call was made only to retrieve a parked call, it
    is ended.
    """
    parking_state = dialog.parking
    # a retrieving party was connected only to this server, so its call ends
    if parking_state is not None and parking_state.retrieved_call_key:
        bridged_calls.in_dialog_sender.end_call(dialog, EndReason.UPSTREAM_BYE)


def is_hold_offer(offer: bytes) -> bool:
    """Return True if an SDP offer sends no audio, which indicates that its sender still considers itself on hold.

    RFC 6337 §5.3 wants such a party to offer sendrecv, but many repeat their last direction.
    """
    audio = [item for item in parse_sdp(offer).streams if item.kind == "audio" and item.port]
    return bool(audio) and all(
        item.direction in ("recvonly", "inactive") or item.address in NULL_ADDRESSES for item in audio
    )
