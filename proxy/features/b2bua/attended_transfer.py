"""Attended transfer: the transferor has a consultation call with the transfer target.

The consultation call has its own Call-ID and may belong to another worker. Each worker sends
requests only in its own calls. To have a request sent in the other call, it writes a
`TransferState` into that call's dialog record and notifies the owning worker, so nothing is lost if
either worker crashes.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.dialog.bridge import STEP_AWAITING_TARGET_OFFER, STEP_REQUESTING_SDP_OFFER, CallPartyReference, TransferState
from proxy.dialog.bridged import store_transfer_state
from proxy.dialog.dialog import Dialog
from proxy.dialog.pending_byes import mark_byes_pending
from proxy.dialog.route_set import remote_target
from proxy.dialog.states import DialogState, EndReason
from proxy.features.b2bua.bridged_calls import BridgedCalls
from proxy.features.b2bua.bridged_media import has_media_relay, sdp_after_relay
from proxy.features.b2bua.reinvite import Reinvite, noop_sdp_callback
from proxy.features.b2bua.sdp_origin import keep_rewriting_sdp_origin
from proxy.features.media.profiles import profile_of_sdp
from proxy.features.topology_hiding.b2bua_tags import decrypt_and_parse_replaces_header
from proxy.sip.message import Message
from proxy.sip.sdp import NULL_ADDRESSES, parse_sdp
from proxy.sip.sdp_streams import without_direction
from proxy.subscriptions.user_calls import normalize_contact

if TYPE_CHECKING:
    from proxy.features.b2bua.transfer import Transfer

_OFFER_WAIT_AS_MULTIPLE_OF_64_T1: Final = 2  # in units of 64*T1


def find_consultation_call(
    bridged_calls: BridgedCalls, replaces: bytes, refer: Message
) -> tuple[CallPartyReference, Dialog] | None:
    """Find the consultation call that the Replaces in a REFER's Refer-To names.

    Return the transferor's end of that call and its dialog record, or None if the call is unknown
    or cannot be used for the transfer.
    """
    found = find_call_of_transferor(bridged_calls, replaces, remote_target(refer))
    refer_dialog = bridged_calls.dialog_tracker.match_dialog(refer)
    # a call cannot be bridged with itself
    return None if found and refer_dialog is not None and refer_dialog.key == found[0].dialog_key else found


def find_call_of_transferor(
    bridged_calls: BridgedCalls, replaces: bytes, contact: bytes
) -> tuple[CallPartyReference, Dialog] | None:
    """Return the party with this Contact in the call that a Replaces value names, and the call's record."""
    call_id, to_tag, from_tag = decrypt_and_parse_replaces_header(
        bridged_calls.worker.branch_and_route_signer, replaces
    )
    party = bridged_calls.dialog_tracker.find_party_by_tags(call_id, to_tag, from_tag)
    if party is None or party.state == DialogState.DELETED or party.dialog.bridge_state or party.dialog.transfer_state:
        return None
    for each in (party, party.other) if party.is_caller else (party.other, party):
        if normalize_contact(each.contact) == normalize_contact(contact):
            return each.reference, each.dialog
    return None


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

    if target_call is None or not target_call.is_live or not target_call.update(store_offer_request):
        return False
    bridged_calls.notify_owning_worker(transfer_state.target_call_key)
    return True


class TransferTargetSdpFetcher(Reinvite):
    """The re-INVITE that asks the transfer target of an attended transfer for its SDP, in the consultation call.

    It is sent without SDP, to get an offer. If the target rejects that, or offers to stay on hold,
    a second re-INVITE offers the transferee's SDP, and the transfer continues with the answer.
    """

    def __init__(self, transfer: Transfer, transfer_state: TransferState) -> None:
        self.bridged_calls = transfer.bridged_calls
        end = transfer_state.transferor_endpoint(transfer.dialog_key).opposite_party
        super().__init__(transfer, end, "transferee_reinvite_cseq", b"", noop_sdp_callback)
        if transfer_state.sends_offer_to_target:
            self.cseq_field_in_transfer_state = "target_reinvite_cseq"
            self.offer = transfer_state.transferee_updated_sdp
        self.connected_line_header = transfer_state.connected_identity_header
        self.sdp_renegotiation_count = transfer_state.sdp_renegotiation_count
        layer = transfer.worker.transaction_layer
        layer.timers.start(transfer.worker.now, _OFFER_WAIT_AS_MULTIPLE_OF_64_T1 * layer.transaction_timeout_s, self, 1)

    def send_reinvite(self) -> None:
        """Send the re-INVITE that gets the transfer target's SDP.

        `on_sdp` is set here, not in `__init__`, to avoid a reference cycle if the request is never
        sent.
        """
        if not self.glare_retries:
            self.bridged_calls.reinvites_for_target_sdp_offer[self.recipient.dialog_key] = self
        self.on_sdp = self._on_target_offer
        super().send_reinvite()

    def on_timer(self, timer: int, now: float) -> None:
        """Retry the re-INVITE after glare, or discard this object.

        `timer` is 0 for the glare retry. Any other value is the cleanup timer, which fires once no
        more responses can arrive.
        """
        if timer == 0:
            super().on_timer(timer, now)
        elif self.bridged_calls.reinvites_for_target_sdp_offer.get(self.recipient.dialog_key) is self:
            del self.bridged_calls.reinvites_for_target_sdp_offer[self.recipient.dialog_key]

    def _on_target_offer(self, raw_sdp: bytes, offer: bytes) -> None:
        """Handle the transfer target's final response to the re-INVITE that asked for its SDP, or
        the lack of a response.

        The SDP, as rewritten by any media relay, or the failure is passed to the worker that runs
        the transfer.
        """
        response, self.on_sdp = self.final_response, noop_sdp_callback
        if self.bridged_calls.reinvites_for_target_sdp_offer.get(self.recipient.dialog_key) is not self:
            if raw_sdp and not self.offer:  # the transfer has been abandoned
                self.answer_offer(b"", lambda: None)
        elif self.offer and offer:
            self._report_to_transfer(offer, b"")
        elif (self.response_lacks_offer or self._is_target_still_on_hold(raw_sdp)) and self._retry_with_offer():
            return
        elif offer:
            self._report_to_transfer(offer, b"")
        elif response is None:
            self._report_to_transfer(b"", b"408 Refused")
        else:
            self._report_to_transfer(b"", b"488 No Offer" if response.status < 300 else b"%d Refused" % response.status)

    def _is_target_still_on_hold(self, offer: bytes) -> bool:
        """Return True if the transfer target's SDP offer shows that it still considers itself on hold."""
        party = self.bridged_calls.find_party(self.recipient)
        if party is None or party.is_local:
            return False
        return is_hold_offer(offer)

    def _retry_with_offer(self) -> bool:
        """Send the transfer target a second re-INVITE, this time with the transferee's SDP as the offer.

        If that SDP is not known or not usable, a target on hold is only taken off hold, and then asked
        for an offer again. Return False if neither is possible.
        """
        dialog, state = self.transfer.load_dialog_and_state()
        if dialog is None or state is None:
            return False
        profile = None if has_media_relay(dialog) else profile_of_sdp(self.received_sdp)
        if state.transferee_updated_sdp and not (profile and profile.is_encrypted):
            retry = partial(self._restart, sends_offer_to_target=1)
        elif self.received_sdp and not state.target_reinvite_cseq:
            retry = partial(self._take_off_hold, sdp_after_relay(dialog, self.recipient) or self.received_sdp)
        else:
            return False
        if self.received_sdp:
            self.answer_offer(b"", retry)
        else:
            retry()
        return True

    def _take_off_hold(self, target_sdp: bytes) -> None:
        """End the target's hold with an offer of this server, because an answer cannot (RFC 3264 §6.1)."""
        offer = without_direction(self.bridged_calls.hold_sdp(target_sdp))
        Reinvite(
            self.transfer,
            self.recipient,
            "target_reinvite_cseq",
            offer,
            lambda *_: self._restart(transferee_reinvite_cseq=0),
        ).send_reinvite()

    def _restart(self, **state_fields: int) -> None:
        """Change the stored state, and send the re-INVITE that it then calls for."""
        self.transfer.set_transfer_state_fields(**state_fields)
        _, state = self.transfer.load_dialog_and_state()
        if state is not None:
            TransferTargetSdpFetcher(self.transfer, state).send_reinvite()

    def clean_up_after_failed_transfer(self, transfer_state: TransferState) -> None:
        """Clean up the consultation call (transferor to transfer target) after the attended transfer has failed.

        If the transfer target has sent an SDP offer that is still unanswered, its 2xx gets an ACK.
        """
        self.bridged_calls.reinvites_for_target_sdp_offer.pop(self.recipient.dialog_key, None)
        dialog = self.transfer.load_dialog()
        if transfer_state.sends_offer_to_target:  # the target must stop sending to the transferee
            hold_sdp = self.bridged_calls.hold_sdp(transfer_state.transferee_updated_sdp)
            if transfer_state.transferee_sdp:
                Reinvite(
                    self.transfer, self.recipient, "transferor_hold_cseq", hold_sdp, noop_sdp_callback
                ).send_reinvite()
        elif transfer_state.transferee_sdp:
            self.cseq = transfer_state.transferee_reinvite_cseq
            self.answer_offer(transfer_state.transferee_sdp, lambda: None)
        if dialog is not None:
            keep_rewriting_sdp_origin(dialog, self.recipient)  # the ACK may still await the 2xx or the media relay
            dialog.update_or_retry(self.bridged_calls.store_transfer_and_update_timers, None)
            _release_transfer_target(self.bridged_calls, dialog)

    def _report_to_transfer(self, offer: bytes, outcome: bytes) -> None:
        """Report the result of this re-INVITE to the worker that runs the attended transfer.

        `offer` is the transfer target's SDP. `outcome` is the failure status, or empty on success.
        Both are stored in the dialog record of the call between transferor and transferee, and that
        call's worker is notified.
        """
        _, transfer_state = self.transfer.load_dialog_and_state()
        transfer_call = (
            None if transfer_state is None else self.bridged_calls.load_dialog(transfer_state.target_call_key)
        )
        if transfer_state is None or transfer_call is None:
            return

        def store_result(record: Dialog) -> bool:
            stored_state = TransferState.decode(record.transfer_state) if record.transfer_state else TransferState()
            if (
                stored_state.step != STEP_AWAITING_TARGET_OFFER
                or stored_state.sdp_renegotiation_count != self.sdp_renegotiation_count
            ):
                return False
            stored_state.sdp_offered_to_target = self.offer
            stored_state.target_sdp, stored_state.failure_reason = offer, outcome
            store_transfer_state(record, stored_state)
            return True

        if transfer_call.update(store_result):
            self.bridged_calls.notify_owning_worker(transfer_state.target_call_key)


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
