"""The state machine of a call transfer that this server carries out. The transferee is connected to
the transfer target only after the target has answered.

    STEP_CALLING_TARGET         INVITE to the transfer target with the transferee's latest SDP
    STEP_REINVITING_TRANSFEREE  re-INVITE to the transferee with the target's SDP
    STEP_REINVITING_TARGET      re-INVITE to the target if the transferee's SDP has changed
    STEP_BRIDGING_CALLS         SDP is agreed; the two dialog records are bridged
    STEP_CALLS_BRIDGED          the transferor gets the final NOTIFY and a BYE
    STEP_TRANSFER_FAILED        the transferor is notified, and the call is unchanged. If the
                                transferor has hung up, the server calls it as a new target

Each step is stored in the dialog's `TransferState` before anything is sent. After a crash another
worker resends with the same branches and CSeq numbers, so receivers see retransmissions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.core.client_request import AckRequest
from proxy.dialog.bridge import (
    STEP_AWAITING_TARGET_OFFER,
    STEP_BRIDGING_CALLS,
    STEP_CALLING_TARGET,
    STEP_CALLS_BRIDGED,
    STEP_REINVITING_TARGET,
    STEP_REINVITING_TRANSFEREE,
    STEP_TRANSFER_FAILED,
    CallPartyReference,
    TransferState,
)
from proxy.dialog.bridged import mark_party_as_having_left
from proxy.dialog.cseq_shift import last_sent_cseq
from proxy.dialog.dialog import Dialog
from proxy.dialog.layout import FLAG_END_REQUESTED, FLAG_GATEWAY_BYE_PENDING
from proxy.dialog.pending_byes import mark_bye_as_completed, mark_byes_pending
from proxy.dialog.record import dialog_key
from proxy.dialog.states import DialogState, EndReason
from proxy.features.b2bua.attended_transfer import (
    ask_transfer_target_for_sdp_offer,
    restore_consultation_call,
)
from proxy.features.b2bua.bridged_calls import BridgedCalls, initial_invite_cseq
from proxy.features.b2bua.bridged_media import receive_through_relay
from proxy.features.b2bua.bridging import can_complete_bridging, mark_transferee_and_target_as_bridged
from proxy.features.b2bua.connected_line import connected_line_header
from proxy.features.b2bua.hold_music import MusicOnHold
from proxy.features.b2bua.leg_sdp import on_message_from_leg
from proxy.features.b2bua.local_leg import release_parking_slot
from proxy.features.b2bua.messages import GLARE_BACKOFF_S
from proxy.features.b2bua.offer_answer import (
    OfferlessReinviteToTransferee,
    ReinviteToTransferTarget,
    TransfereeReinvite,
    has_transferee_accepted_target_sdp,
    on_transferee_offer,
    on_transferee_sdp,
    reusable_sdp_offer,
)
from proxy.features.b2bua.recall import build_recall_after_failed_transfer, may_recall_transferor
from proxy.features.b2bua.reinvite import MAX_GLARE_RETRIES, SdpCallback, noop_sdp_callback
from proxy.features.b2bua.session_refresh import sdp_for_session_refresh_if_due
from proxy.features.b2bua.states import TransferEvent
from proxy.features.b2bua.stored_transfer import apply_transfer_event, find_transferee
from proxy.features.b2bua.transferor import (
    TRANSFEROR_RESPONSE_TIMEOUT_S,
    TransferorDialog,
    bye_end_reason,
    mark_leg_ended,
)
from proxy.features.dialog_tracking.setup_state import remove_pending_invite_state
from proxy.features.media.music_on_hold import stop_music
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.limits.counters import CALL_TRANSFERS_COMPLETED, CALL_TRANSFERS_FAILED
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp
from proxy.transaction.states import TransactionState

if TYPE_CHECKING:
    from proxy.core.request import ServerRequest

SDP_OFFER_TIMER_ID, GLARE_TIMER_ID, CLEANUP_TIMER_ID, WATCHDOG_TIMER_ID = range(4)  # timer IDs
# time to answer an offer; phones hang up after 32 s (§13.3.1.4)
SDP_ANSWER_TIMEOUT_S: Final = 5.0
_SIPFRAG_200_OK: Final = b"200 OK"


class Transfer(TransferorDialog):
    """The state machine that carries out one call transfer on this worker.

    It calls the transfer target, re-INVITEs the transferee, bridges the two and notifies the
    transferor. `key` identifies the dialog in which the transfer was requested.
    """

    def __init__(self, bridged_calls: BridgedCalls, key: bytes) -> None:
        super().__init__(bridged_calls, key)
        # the INVITE to the transfer target
        self.target_invite_server_request: ServerRequest | None = None
        # that INVITE as injected; its responses can outlive the stored state
        self.target_invite: Message | None = None
        # the last 18x with SDP; some UAs send SDP only there
        self.early_sdp_response: Message | None = None
        self.target_to_tag = b""  # To tag of the transfer target's 2xx
        self.late_2xx_acks: dict[CallPartyReference, AckRequest] = {}  # ACKs for unwanted 2xx responses
        # asks the transferee for an offer
        self.offerless_reinvite_to_transferee: OfferlessReinviteToTransferee | None = None
        # by party: the seed of the Via branch of the latest re-INVITE
        self.reinvite_branch_seed_by_party: dict[CallPartyReference, bytes] = {}
        self.is_in_glare_backoff = False  # our re-INVITE ran into glare and will be retried
        self.glare_retries = 0  # number of retries after glare
        self.ack_request: AckRequest | None = None
        self.music_on_hold: MusicOnHold | None = None  # the transferee's hold or music
        self.is_hold_reinvite_pending = False  # the transferor's hold re-INVITE is pending

    # -- responses from the transfer target -------------------------------------------------------

    def on_response(self, response: Message) -> None:
        """Handle a response to the INVITE to the transfer target."""
        status = b"%d %b" % (response.status, response.reason)
        if response.status >= 300:
            if self.target_invite_server_request is not None:
                self.bridged_calls.channel_to_own_policy.ack_non_2xx_response(self.target_invite_server_request)
            self.fail(status)
        elif response.status >= 200:
            self.on_2xx(response)
        elif response.status > 100:
            if extract_sdp(response):
                self.early_sdp_response = response
            self.notify_transferor(status)

    def on_2xx(self, response: Message) -> None:
        """Handle the transfer target's 2xx: pass its SDP on to the transferee."""
        dialog, transfer_state = self.load_dialog_and_state()
        if (
            dialog is None
            or transfer_state is None
            or transfer_state.step in (STEP_CALLS_BRIDGED, STEP_TRANSFER_FAILED)
        ):
            if response.to_tag == self.target_to_tag:
                self._ack_target()  # the ACK was lost
            else:
                self.reject_late_2xx(response, self.target_invite)
            return
        if self.music_on_hold is not None and self.music_on_hold.defer_if_reinvite_pending(
            partial(self.on_2xx, response)
        ):
            return
        if transfer_state.target_call_callee_tag not in (b"", response.to_tag):
            self.reject_late_2xx(response, self.target_invite)
            return
        if self.target_to_tag:  # retransmission
            self._ack_target()
            return
        self.target_to_tag, transfer_state.target_call_callee_tag = response.to_tag, response.to_tag
        transfer_state.target_sdp = extract_sdp(response)
        on_message_from_leg(self.bridged_calls.dialog_tracker, transfer_state.target_endpoint, response)
        if (
            not transfer_state.target_sdp
            and self.early_sdp_response is not None
            and self.early_sdp_response.to_tag == self.target_to_tag
        ):
            transfer_state.target_sdp = extract_sdp(self.early_sdp_response)
        if transfer_state.sdp_offered_to_target:  # the ACK needs no SDP, so it can be sent now
            transfer_state.target_ack_cseq = self._target_invite_cseq(transfer_state)
        if transfer_state.target_sdp:
            self._offer_target_sdp_to_transferee(transfer_state)
        else:
            self.abort_after_target_answered(b"488 Not Acceptable Here")

    def reject_late_2xx(self, response: Message, invite: Message | None) -> AckRequest | None:
        """Send ACK and BYE for a 2xx that is no longer wanted (RFC 3261 §13.2.2.4)."""
        is_offer = invite is None or not extract_sdp(invite)
        answer = self.bridged_calls.hold_sdp(extract_sdp(response)) if is_offer else b""
        return self._ack_and_bye(dialog_key(response.call_id, response.from_tag), response.to_tag, answer)

    def _hang_up_target(self, transfer_state: TransferState, tag: bytes) -> None:
        """Send ACK and BYE to the transfer target."""
        answer = b"" if transfer_state.sdp_offered_to_target else self.bridged_calls.hold_sdp(transfer_state.target_sdp)
        self.ack_request = self._ack_and_bye(transfer_state.target_call_key, tag, answer)

    def _ack_and_bye(self, key: bytes, tag: bytes, sdp_answer: bytes) -> AckRequest | None:
        """Reject an unwanted 2xx by sending ACK and BYE. A retransmitted 2xx gets only the ACK."""
        end = CallPartyReference(key, b"", tag, False)
        if end in self.late_2xx_acks:
            self.late_2xx_acks[end].send()
        elif (ack := self.bridged_calls.send_ack_and_bye_for_unwanted_2xx(key, tag, sdp_answer)) is not None:
            self.late_2xx_acks[end] = ack
        return self.late_2xx_acks.get(end)

    def _target_invite_cseq(self, transfer_state: TransferState) -> int:
        """Return the CSeq of the INVITE to the transfer target, or 0 if its leg is gone."""
        target = self.bridged_calls.find_party(transfer_state.target_endpoint)
        return 0 if target is None else initial_invite_cseq(target)

    def _offer_target_sdp_to_transferee(self, transfer_state: TransferState) -> None:
        """Store the transfer target's SDP and offer it to the transferee in a re-INVITE."""
        cseq = transfer_state.transferee_reinvite_cseq if transfer_state.step == STEP_REINVITING_TRANSFEREE else 0
        if self.advance_state_machine(
            TransferEvent.TARGET_SDP_RECEIVED,
            target_call_callee_tag=transfer_state.target_call_callee_tag,
            target_sdp=transfer_state.target_sdp,
            target_ack_cseq=transfer_state.target_ack_cseq,
            transferee_reinvite_cseq=cseq,
        ):
            self._ack_target()
            self._reinvite_transferee()
        else:
            self.repeat_if_unwritten(self._offer_target_sdp_to_transferee, transfer_state)

    def continue_attended_transfer(self) -> None:
        """Take the next step of an attended transfer. Ask the transfer target for an SDP offer or,
        if it was already asked, continue with its offer or its failure.
        """
        dialog, transfer_state = self.load_dialog_and_state()
        if dialog is None or transfer_state is None:
            return
        if transfer_state.failure_reason:
            self.abort_after_target_answered(transfer_state.failure_reason)
        elif not transfer_state.target_sdp:
            transferee = find_transferee(dialog, transfer_state)
            transferee_call = self.bridged_calls.load_dialog(transferee.dialog_key)
            offer = transfer_state.transferee_updated_sdp or (
                reusable_sdp_offer(transferee_call, transferee) if transferee_call else b""
            )
            connected_line = connected_line_header(
                self.bridged_calls.dialog_tracker, transferee, transfer_state.refer_request
            )
            if not ask_transfer_target_for_sdp_offer(
                self.bridged_calls, self.dialog_key, transfer_state, offer, connected_line
            ):
                self.fail(b"481 Call/Transaction Does Not Exist")
        elif not self.target_to_tag:
            self.target_to_tag = transfer_state.target_call_callee_tag
            if transfer_state.step != STEP_REINVITING_TARGET:
                self._offer_target_sdp_to_transferee(transfer_state)
                return
            self._ack_target()  # the ACK may not have been sent before a crash
            ReinviteToTransferTarget(self, transfer_state).send_reinvite()

    # -- the transferee ---------------------------------------------------------------------------

    def _reinvite_transferee(self) -> None:
        """Negotiate media between the transferee and the transfer target. Normally the transferee
        gets the target's SDP in a re-INVITE, or as the answer to its pending offer. If the stored
        state has `needs_transferee_offer` set, the transferee is asked for an offer instead.
        """
        dialog, transfer_state = self.load_dialog_and_state()
        if dialog is None or transfer_state is None:
            return
        transferee = find_transferee(dialog, transfer_state)
        if transfer_state.has_transferor_left:
            self.control_music_on_hold(transferee, stop_music)
        if transfer_state.is_call_ending:
            self.abort_after_target_answered(b"487 Request Terminated")
        elif has_transferee_accepted_target_sdp(transfer_state):
            self.start_bridging(transfer_state.target_ack_cseq, b"")
        elif transfer_state.sdp_offered_to_target and transfer_state.needs_transferee_offer:
            self.request_transferee_offer(partial(on_transferee_offer, self))
        elif transfer_state.sdp_offered_to_target and self.send_ack_with_sdp_answer(
            transfer_state.target_sdp, partial(self.start_bridging, transfer_state.target_ack_cseq, b"")
        ):
            return  # the target's SDP answered the transferee's open offer
        elif not self.send_ack_with_sdp_answer(b"", self._reinvite_transferee):
            TransfereeReinvite(self, transferee, transfer_state).send_reinvite()

    def request_transferee_offer(self, on_sdp: SdpCallback) -> None:
        """Ask the transferee for an SDP offer, and pass it to the callback `on_sdp`.

        An offer that the transferee has already made, and that is still unanswered, is reused.
        """
        dialog, transfer_state = self.load_dialog_and_state()
        if dialog is None or transfer_state is None:
            return
        if (
            self.offerless_reinvite_to_transferee is not None
            and self.offerless_reinvite_to_transferee.received_sdp
            and not self.offerless_reinvite_to_transferee.has_sdp_answer
        ):
            on_sdp(
                self.offerless_reinvite_to_transferee.received_sdp, self.offerless_reinvite_to_transferee.received_sdp
            )
            return
        if transfer_state.interim_answer_sdp:
            # the previous offer has been answered
            self.set_transfer_state_fields(interim_answer_sdp=b"", interim_ack_cseq=0)
        self.offerless_reinvite_to_transferee = OfferlessReinviteToTransferee(
            self, find_transferee(dialog, transfer_state), on_sdp
        )
        if transfer_state.target_call_callee_tag:
            connected_line = connected_line_header(self.bridged_calls.dialog_tracker, transfer_state.target_endpoint)
            self.offerless_reinvite_to_transferee.connected_line_header = connected_line
        self.offerless_reinvite_to_transferee.send_reinvite()

    def send_ack_with_sdp_answer(self, sdp_answer: bytes, on_done: Callable[[], None]) -> bool:
        """Send an ACK with the answer to the transferee's unanswered SDP offer.

        If `sdp_answer` is empty, the transferee is put on hold. Return False if no offer is waiting
        for an answer.
        """
        dialog, transfer_state = self.load_dialog_and_state()
        if (
            dialog is None
            or transfer_state is None
            or transfer_state.interim_answer_sdp
            or not transfer_state.interim_ack_cseq
        ):
            return False
        self.offerless_reinvite_to_transferee = self.offerless_reinvite_to_transferee or OfferlessReinviteToTransferee(
            self, find_transferee(dialog, transfer_state), noop_sdp_callback
        )
        self.offerless_reinvite_to_transferee.cseq = transfer_state.interim_ack_cseq
        return self.offerless_reinvite_to_transferee.send_ack_with_sdp_answer(sdp_answer, on_done)

    def answer_pending_offer_with_hold(self, on_done: Callable[[], None]) -> bool:
        """Put the transferee on hold while the transfer target is still ringing.

        The hold SDP is sent in the ACK, as the answer to the transferee's pending SDP offer. Return
        False if there is no such offer or the target is no longer being called.
        """
        _, transfer_state = self.load_dialog_and_state()
        return (
            transfer_state is not None
            and transfer_state.step == STEP_CALLING_TARGET
            and self.send_ack_with_sdp_answer(b"", on_done)
        )

    def start_offer_timer(self, seconds: float = SDP_ANSWER_TIMEOUT_S) -> None:
        """Start the timer that limits how long the transferee's SDP offer may stay unanswered.

        When it fires, the offer gets an answer that puts the transferee on hold.
        """
        self.worker.transaction_layer.timers.start(self.worker.now, seconds, self, SDP_OFFER_TIMER_ID)

    def back_off_after_glare(self) -> None:
        """Schedule a retry of the re-INVITE to the transferee after glare (RFC 3261 §14.1). After
        too many retries, the transfer fails with 491.
        """
        self.glare_retries += 1
        if self.glare_retries > MAX_GLARE_RETRIES:
            self.abort_after_target_answered(b"491 Request Pending")
            return
        self.is_in_glare_backoff = self.advance_state_machine(TransferEvent.REINVITE_GLARE, transferee_reinvite_cseq=0)
        self.worker.transaction_layer.timers.start(self.worker.now, GLARE_BACKOFF_S, self, GLARE_TIMER_ID)

    def retry_transferee_reinvite(self) -> None:
        """Re-INVITE the transferee again with a new CSeq."""
        self.is_in_glare_backoff = False
        _, transfer_state = self.load_dialog_and_state()
        if transfer_state is not None and transfer_state.step == STEP_REINVITING_TRANSFEREE:
            self._reinvite_transferee()

    def pass_sdp_to_target(self, response: Message) -> None:
        """Pass the SDP in the transferee's response on to the transfer target. The transferee and
        the target are in separate calls, so the media relay of each call rewrites the SDP on the
        way.
        """
        dialog, transfer_state = self.load_dialog_and_state()
        if dialog is None or transfer_state is None:
            return
        party = self.bridged_calls.find_party(transfer_state.target_endpoint)
        transferee_call = self.bridged_calls.load_dialog(find_transferee(dialog, transfer_state).dialog_key)
        if party is None or transferee_call is None or not party.dialog.is_live:
            self.set_transfer_state_fields(moh_reinvite_cseq=transfer_state.transferee_reinvite_cseq)
            self.abort_after_target_answered(b"487 Request Terminated")
            return
        target_call, target = party.dialog, transfer_state.target_endpoint
        bridge = partial(self.start_bridging, last_sent_cseq(party))

        def pass_to_target(message: Message) -> None:
            self.bridged_calls.produce_own_sdp(target, "ACK", extract_sdp(message), bridge)

        receive_through_relay(
            self.worker,
            transferee_call,
            response,
            partial(on_transferee_sdp, self, transfer_state, target_call)
            if transfer_state.sdp_offered_to_target
            else pass_to_target,
        )

    def resolve_glare_in_favour_of_target(self, dialog_key: bytes) -> bool:
        """Resolve re-INVITE glare (RFC 3261 §14.1) in favour of a re-INVITE from the transfer target.

        If this server is waiting to retry its own re-INVITE, it drops the retry and bridges the two
        calls at once. Return True in that case. `dialog_key` is the key of the dialog in which the
        target's re-INVITE arrived.
        """
        _, transfer_state = self.load_dialog_and_state()
        if (
            not self.is_in_glare_backoff
            or transfer_state is None
            or not transfer_state.target_ack_cseq
            or transfer_state.target_call_key != dialog_key
        ):
            return False
        self.is_in_glare_backoff = False
        self.start_bridging(transfer_state.target_ack_cseq, b"")
        return True

    # -- bridging ---------------------------------------------------------------------------------

    def start_bridging(self, cseq: int, sdp_answer: bytes) -> None:
        """Bridge the transferee's call to the transfer target's call, now that their SDP
        offer/answer exchange is complete.

        `cseq` and `sdp_answer` are stored for the ACK to the transfer target.
        """
        if self.advance_state_machine(TransferEvent.SDP_AGREED, transferee_sdp=sdp_answer, target_ack_cseq=cseq):
            self.bridge_calls()
        else:
            self.repeat_if_unwritten(self.start_bridging, cseq, sdp_answer)

    def bridge_calls(self) -> None:
        """Link the dialog records of the transferee and the transfer target, so that in-dialog
        requests pass between the two calls. Calling this again has no further effect.
        """
        dialog, state = self.load_dialog_and_state()
        if dialog is None or state is None:
            return
        transferee = find_transferee(dialog, state)
        target_call = self.bridged_calls.load_dialog(state.target_call_key)
        transferee_call = self.bridged_calls.load_dialog(transferee.dialog_key)
        if target_call is None or transferee_call is None or not can_complete_bridging(transferee_call, target_call):
            self.target_to_tag = state.target_call_callee_tag
            self.abort_after_target_answered(b"487 Request Terminated")
            return
        if mark_transferee_and_target_as_bridged(self, dialog, state, transferee, transferee_call, target_call):
            self.worker.counters.add(CALL_TRANSFERS_COMPLETED, 1)
        elif self.repeat_if_unwritten(self.bridge_calls):
            return
        if state.is_attended:
            self.bridged_calls.notify_owning_worker(state.target_call_key)
        self.complete_transfer()

    def complete_transfer(self) -> None:
        """Finish a transfer whose calls are bridged. Stop the transferee's music on hold, ACK the
        transfer target's 2xx and send the final NOTIFY to the transferor.
        """
        self.end_music_on_hold()
        if self.ack_request is None:  # otherwise the target already has its ACK
            self._ack_target()
        self.notify_transferor(_SIPFRAG_200_OK, self.send_bye_after_final_notify)

    def _ack_target(self) -> None:
        """Send the ACK for the transfer target's 2xx, or resend it for a retransmission."""
        if self.ack_request is None:
            _, transfer_state = self.load_dialog_and_state()
            if transfer_state is None or not transfer_state.target_ack_cseq:
                return
            self.ack_request = self.bridged_calls.build_ack_for_transfer_target(transfer_state)
            if (target_call := self.bridged_calls.load_dialog(transfer_state.target_call_key)) is not None:
                remove_pending_invite_state(target_call)
        if self.ack_request is not None:
            self.ack_request.send()

    def send_bye_after_final_notify(self) -> None:
        """Send BYE to the transferor after the final NOTIFY of a successful transfer."""
        dialog, transfer_state = self.load_dialog_and_state()
        if dialog is None or transfer_state is None:
            return
        bridge = dialog.bridge
        if bridge is None or bridge.bridged_call_reference is None:
            if transfer_state.has_transferor_left:
                dialog.update_or_retry(mark_leg_ended, transfer_state.callee_tag, self.worker.wall_ms)
            self.close(bye_end_reason(bool(transfer_state.transferor_is_caller)))
            return
        parking_state = dialog.parking
        close_once = OneShotCallback(self.close)
        # the newly parked party must become retrievable soon
        if parking_state is not None and transfer_state.has_replaced_consultation_caller(self.dialog_key):
            self.worker.transaction_layer.timers.start(self.worker.now, TRANSFEROR_RESPONSE_TIMEOUT_S, close_once, 0)
        # the call was parked at a media server
        elif parking_state is not None and not parking_state.local_to_tag:
            release_parking_slot(dialog)
        if transfer_state.has_transferor_left or not self._send_bye_to_transferor(close_once.on_final_status):
            close_once.on_final_status(0)

    # -- failure ----------------------------------------------------------------------------------

    def abort_after_target_answered(self, status: bytes) -> None:
        """Fail a transfer whose target has already answered, and release the target."""
        _, transfer_state = self.load_dialog_and_state()
        if transfer_state is not None and transfer_state.step == STEP_REINVITING_TARGET:
            self.set_transfer_state_fields(moh_reinvite_cseq=transfer_state.transferee_reinvite_cseq)
        if transfer_state is not None and transfer_state.is_attended:
            restore_consultation_call(self.bridged_calls, transfer_state, status)
        elif transfer_state is not None and self.target_to_tag:
            self._hang_up_target(transfer_state, self.target_to_tag)
        self.fail(status)

    def fail(self, status: bytes) -> None:
        """Mark the transfer as failed and send the transferor a NOTIFY with `status`.

        The transferor's call with the transferee continues.
        """
        if self.advance_state_machine(TransferEvent.TRANSFER_FAILED, failure_reason=status):
            self.worker.counters.add(CALL_TRANSFERS_FAILED, 1)
            self._log_failure(status)
            self.notify_transferor(status, self.clean_up_after_failure)
        else:
            self.repeat_if_unwritten(self.fail, status)

    def _log_failure(self, status: bytes) -> None:
        """Log a failed transfer. The level is warning if the call to the transfer target was
        challenged or forbidden.
        """
        _, transfer_state = self.load_dialog_and_state()
        log = self.worker.log
        log_method = log.warning if status[:3] in (b"401", b"403", b"407") else log.info
        target = b"" if transfer_state is None else transfer_state.target
        log_method("transfer failed", call_id=self.dialog_key.partition(b"\0")[0], target=target, status=status)

    def _recall_transferor(self) -> bool:
        """After a failed transfer, start calling back the transferor, who has already hung up.

        Return False if the transferor is not to be called back.
        """

        def store_recall(record: Dialog) -> bool:
            failed_state = TransferState.decode(record.transfer_state)
            if record.state == DialogState.DELETED or record.flags & FLAG_END_REQUESTED:
                return False
            if not failed_state.has_transferor_left or not may_recall_transferor(failed_state):
                return False
            transfer_state = build_recall_after_failed_transfer(
                self.worker.branch_and_route_signer, self.dialog_key, failed_state
            )
            transfer_state.step = failed_state.step
            return apply_transfer_event(
                transfer_state, TransferEvent.RECALL_TRANSFEROR
            ) and self.bridged_calls.store_transfer_and_update_timers(record, transfer_state)

        dialog = self.load_dialog()
        if dialog is None or self.is_detached_from_stored_state or not dialog.update(store_recall):
            return False
        self.remove_from_running_transfers()
        self.in_dialog_sender.send_due_requests_for_dialog(self.dialog_key)
        return True

    def clean_up_after_failure(self) -> None:
        """Reconnect or release the transferee after the transferor has been notified that the transfer failed.

        The original call continues. A transferor that has hung up is called back, or the call is
        ended.
        """
        if self.music_on_hold is not None and self.music_on_hold.defer_if_reinvite_pending(self.clean_up_after_failure):
            return
        if self.send_ack_with_sdp_answer(b"", self.clean_up_after_failure) or self._recall_transferor():
            return
        dialog, transfer_state = self.load_dialog_and_state()
        if (
            dialog is not None
            and transfer_state is not None
            and transfer_state.moh_reinvite_cseq
            and transfer_state.has_transferor_and_transferee
        ):
            self.music_on_hold = self.music_on_hold or MusicOnHold(self, find_transferee(dialog, transfer_state))
            self.music_on_hold.reconnect_transferor(transfer_state)
            return
        abandoned: list[TransferState] = []

        def record_departure(record: Dialog, transfer_state: TransferState) -> bool:
            if transfer_state.has_transferor_left and not record.bridge_state:
                mark_party_as_having_left(record, transfer_state.transferor_endpoint(record.key))
            # the transferee is in another dialog
            elif (
                transfer_state.has_transferor_left
                and record.party(transfer_state.transferor_endpoint(record.key)).is_in_call
            ):
                mark_leg_ended(record, transfer_state.callee_tag, self.worker.wall_ms)
            abandoned[:] = [transfer_state] if transfer_state.has_transferor_left else []
            return True

        self.update_stored_state(record_departure, retries=True)
        self.close(bye_end_reason(bool(abandoned[0].transferor_is_caller)) if abandoned else None)

    # -- hang-ups ---------------------------------------------------------------------------------

    def cancel(self) -> None:
        """Cancel the transfer because the original call is ending."""
        self.end_music_on_hold()
        dialog, transfer_state = self.load_dialog_and_state()
        if dialog is not None and dialog.is_live:  # no re-INVITE may follow a BYE (§15.1.1)
            self.set_transfer_state_fields(is_call_ending=1)
        if transfer_state is not None and transfer_state.is_attended:
            if transfer_state.step in (STEP_AWAITING_TARGET_OFFER, STEP_REINVITING_TRANSFEREE):
                self.abort_after_target_answered(b"487 Request Terminated")
            elif transfer_state.step == STEP_BRIDGING_CALLS:  # too late to restore that call
                reason = bye_end_reason(not transfer_state.target_is_caller)
                self.bridged_calls.end_call(transfer_state.target_call_key, reason)
        elif transfer_state is not None and transfer_state.step in (
            STEP_REINVITING_TRANSFEREE,
            STEP_REINVITING_TARGET,
            STEP_BRIDGING_CALLS,
        ):
            # too late for a CANCEL
            self._hang_up_target(transfer_state, transfer_state.target_call_callee_tag)
        elif self.target_invite_server_request is not None:
            self.target_invite_server_request.cancel(b"", self.worker.now)

    # -- lifetime and timers ----------------------------------------------------------------------

    def renew_worker_ownership(self) -> None:
        """Rewrite the stored transfer state as a heartbeat, so that no other worker restarts the transfer.

        The transfer's count of restarts is reset. If the transferee's session timer (RFC 4028) is
        due, a refresh re-INVITE is sent too.
        """
        dialog, transfer_state = self.load_dialog_and_state()
        if dialog is None or transfer_state is None:
            return
        self.set_transfer_state_fields(internal_start_attempt_count=min(transfer_state.internal_start_attempt_count, 1))
        if text := sdp_for_session_refresh_if_due(dialog, transfer_state, self.worker.wall):
            self.music_on_hold = self.music_on_hold or MusicOnHold(self, find_transferee(dialog, transfer_state))
            self.music_on_hold.refresh_session(transfer_state, text)

    def close(self, end_reason: EndReason | None = None) -> None:
        """End the transfer: remove its state from the dialog record and stop running it.

        With `end_reason`, the dialog ends too. One write records both, because after a crash
        between two writes nothing would end the dialog.
        """

        def edit(record: Dialog) -> bool:
            transfer_state = TransferState.decode(record.transfer_state)
            if not record.flags & FLAG_GATEWAY_BYE_PENDING:  # otherwise the BYE is being repeated
                transferor = record.party(transfer_state.transferor_endpoint(record.key))
                mark_bye_as_completed(transferor, self.worker.wall, self.in_dialog_sender.timer_settings)
            self.bridged_calls.store_transfer_and_update_timers(record, None)
            if end_reason is not None:
                mark_byes_pending(record, end_reason, self.worker.wall)
            return True

        self.end_music_on_hold()
        dialog, transfer_state = self.load_dialog_and_state()
        if dialog is not None and transfer_state is not None:
            dialog.update_or_retry(edit)
        self.remove_from_running_transfers()
        if end_reason is not None:
            self.bridged_calls.end_call(self.dialog_key, end_reason)

    def add_to_running_transfers(self) -> None:
        """Register the transfer as running on this worker."""
        self.bridged_calls.transfers[self.dialog_key] = self
        self._start_timer(WATCHDOG_TIMER_ID)

    def _stop_if_stored_transfer_is_gone(self) -> None:
        """Stop running the transfer if the dialog record no longer holds its `TransferState` and
        the INVITE to the transfer target is not pending.
        """
        if self.bridged_calls.transfers.get(self.dialog_key) is not self:
            return
        _, transfer_state = self.load_dialog_and_state()
        server = (
            None if self.target_invite_server_request is None else self.target_invite_server_request.server_transaction
        )
        if transfer_state is None and (server is None or server.state > TransactionState.PROCEEDING):
            self.remove_from_running_transfers()
        else:
            self._start_timer(WATCHDOG_TIMER_ID)

    def remove_from_running_transfers(self) -> None:
        """Remove the transfer from this worker's running transfers.

        The object remains for another 64*T1, only to handle retransmissions.
        """
        if self.is_detached_from_stored_state:
            return
        self.bridged_calls.transfers.pop(self.dialog_key, None)
        self.target_invite_server_request, self.is_detached_from_stored_state = None, True
        self._start_timer(CLEANUP_TIMER_ID)

    def _start_timer(self, timer: int) -> None:
        """Start the transfer's timer with the ID `timer`. It expires after the transaction timeout (64*T1)."""
        layer = self.worker.transaction_layer
        layer.timers.start(self.worker.now, layer.transaction_timeout_s, self, timer)

    def on_timer(self, timer: int, now: float) -> None:
        """Handle the expiry of a transfer timer: glare backoff, unanswered SDP offer, watchdog or final cleanup."""
        if timer == GLARE_TIMER_ID:
            self.retry_transferee_reinvite()
        elif timer == SDP_OFFER_TIMER_ID and self.answer_pending_offer_with_hold(lambda: None):
            self.end_music_on_hold()
        elif timer == WATCHDOG_TIMER_ID:
            self._stop_if_stored_transfer_is_gone()
        elif timer == CLEANUP_TIMER_ID:
            if self.target_invite is not None:
                self.bridged_calls.channel_to_own_policy.handlers_by_via_branch.pop(self.target_invite.branch, None)
            self.ack_request = self.offerless_reinvite_to_transferee = None
            if self.music_on_hold is not None:
                self.music_on_hold.detach_from_media_server()
                self.music_on_hold = None
