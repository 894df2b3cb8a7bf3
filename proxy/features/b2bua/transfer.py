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
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_END_REQUESTED, FLAG_GATEWAY_BYE_PENDING
from proxy.dialog.feature_state.bridge import (
    STEP_AWAITING_TARGET_OFFER,
    STEP_BRIDGING_CALLS,
    STEP_CALLING_TARGET,
    STEP_CALLS_BRIDGED,
    STEP_REINVITING_TARGET,
    STEP_REINVITING_TRANSFEREE,
    STEP_TRANSFER_FAILED,
    CallPartyReference,
    TransfereeState,
    TransferRequest,
    TransferState,
)
from proxy.dialog.feature_state.bridged import find_transferee, mark_party_as_having_left
from proxy.dialog.legs.pending_byes import mark_bye_as_completed, mark_call_abandoned
from proxy.dialog.states import DialogState, EndReason
from proxy.features.b2bua.attended_transfer import (
    ask_transfer_target_for_sdp_offer,
    restore_consultation_call,
)
from proxy.features.b2bua.bridged_calls import BridgedCalls
from proxy.features.b2bua.bridging import can_complete_bridging, mark_transferee_and_target_as_bridged
from proxy.features.b2bua.connected_line import connected_line_header
from proxy.features.b2bua.hold_music import MusicOnHold
from proxy.features.b2bua.local_leg import release_parking_slot
from proxy.features.b2bua.offer_answer import (
    NOT_ACCEPTABLE,
    has_transferee_accepted_target_sdp,
    on_transferee_answer,
    on_transferee_offer,
    on_transferee_sdp,
    reusable_sdp_offer,
    update_target,
)
from proxy.features.b2bua.recall import build_recall_after_failed_transfer, may_recall_transferor
from proxy.features.b2bua.refer import transferee_display
from proxy.features.b2bua.states import TransferEvent
from proxy.features.b2bua.stored_transfer import TransferStep, apply_transfer_event
from proxy.features.b2bua.transferor import (
    TRANSFEROR_RESPONSE_TIMEOUT_S,
    TransferorDialog,
    bye_end_reason,
    mark_leg_ended,
)
from proxy.features.dialog_tracking.failover.setup_state import remove_pending_invite_state
from proxy.features.media.music_on_hold import stop_music
from proxy.features.uac.change import Change, LegState, Outcome, Result
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.features.uac.exchange import ignore_result
from proxy.features.uac.sdp_path import RelayPath
from proxy.limits.counters import CALL_TRANSFERS_COMPLETED, CALL_TRANSFERS_FAILED
from proxy.sip.sdp_narrowing import with_codec_of

SDP_OFFER_TIMER_ID, WATCHDOG_TIMER_ID = range(2)  # timer IDs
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
        self.has_target_sdp = False  # this worker has taken the step that follows it

    # -- the transfer target ----------------------------------------------------------------------

    def on_target_result(self, result: Result) -> None:
        """Handle the result of the INVITE to the transfer target: pass its SDP on to the transferee."""
        dialog, state = self.load_dialog_and_state()
        if result.outcome is not Outcome.ACCEPTED:
            self.fail(result.status_line)
        elif self._is_bridged(result.callee):
            return  # a peer has completed the transfer while this node was paused
        elif dialog is None or state is None or state.step in (STEP_CALLS_BRIDGED, STEP_TRANSFER_FAILED):
            self.leg(result.callee).hang_up(result.sdp)
        elif (target := self.leg(result.callee).party) is None or not target.dialog.is_live:
            self.leg(result.callee).hang_up(result.sdp)
            self.fail(b"487 Request Terminated")
        elif not self.leg(find_transferee(dialog, state)).defer(partial(self.on_target_result, result)):
            self.has_target_sdp, state.target_call_callee_tag = True, result.callee.callee_tag
            state.target_sdp = result.sdp
            if state.sdp_offered_to_target:  # the ACK needs no SDP, so it can be sent now
                state.target_sdp = with_codec_of(result.sdp, result.sdp)
                state.target_ack_cseq = self.leg(result.callee).first_cseq
            if result.sdp:
                self._offer_target_sdp_to_transferee(state)
            else:
                self.leg(result.callee).hang_up()
                self.fail(NOT_ACCEPTABLE)

    def _is_bridged(self, target: CallPartyReference) -> bool:
        """Return True if the transfer target is already connected to another call."""
        party = self.leg(target).party
        bridge = party.dialog.bridge if party is not None else None
        return bridge is not None and bool(bridge.bridged_dialog_key) and bridge.callee_tag == target.callee_tag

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
            self._confirm_target()
            self.connect_transferee()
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
                self.bridged_calls.dialog_tracker, transferee, transferee_display(transfer_state)
            )
            if not ask_transfer_target_for_sdp_offer(
                self.bridged_calls, self.dialog_key, transfer_state, offer, connected_line
            ):
                self.fail(b"481 Call/Transaction Does Not Exist")
        elif not self.has_target_sdp:
            self.has_target_sdp = True
            if transfer_state.step != STEP_REINVITING_TARGET:
                self._offer_target_sdp_to_transferee(transfer_state)
                return
            self._confirm_target()  # the ACK may not have been sent before a crash
            update_target(self, transfer_state)

    # -- the transferee ---------------------------------------------------------------------------

    def connect_transferee(self) -> None:
        """Give the transferee the target's SDP as an offer or as the answer to its own, or else ask it for an offer."""
        dialog, state = self.load_dialog_and_state()
        if dialog is None or state is None or state.step != STEP_REINVITING_TRANSFEREE:
            return
        transferee = find_transferee(dialog, state)
        if state.has_transferor_left:
            self.control_music_on_hold(transferee, stop_music)
        if state.is_call_ending:
            self.abort_after_target_answered(b"487 Request Terminated")
        elif has_transferee_accepted_target_sdp(state):
            self.start_bridging()
        elif state.sdp_offered_to_target and state.needs_transferee_offer:
            self.request_transferee_offer(partial(on_transferee_offer, self))
        elif state.sdp_offered_to_target and self.answer_transferee(state.target_sdp, self.start_bridging):
            return
        elif not self.answer_transferee(b"", self.connect_transferee):
            change = Change(state.target_sdp, partial(on_transferee_answer, self))
            change.headers = connected_line_header(self.bridged_calls.dialog_tracker, state.target_endpoint)
            self.modify(transferee, TransferRequest.CONNECT_TRANSFEREE, change)

    def request_transferee_offer(self, on_result: Callable[[Result], None]) -> None:
        """Ask the transferee for an SDP offer, unless it has made one that is still unanswered."""
        dialog, state = self.load_dialog_and_state()
        if dialog is None or state is None:
            return
        transferee = find_transferee(dialog, state)
        if (offer := self.leg(transferee).open_offer) is not None:
            on_result(offer)
            return

        def report(result: Result) -> None:
            if not result.sdp:
                self.set_transfer_state_fields(interim_ack_cseq=0)
            on_result(result)

        if state.interim_answer_sdp:  # the previous offer has been answered
            self.set_transfer_state_fields(interim_answer_sdp=b"", interim_ack_cseq=0)
        change = Change(b"", report)
        if state.target_call_callee_tag:
            change.headers = connected_line_header(self.bridged_calls.dialog_tracker, state.target_endpoint)
        self.modify(transferee, TransferRequest.ASK_TRANSFEREE, change)

    def answer_transferee(self, sdp: bytes, on_done: Callable[[], object]) -> bool:
        """Answer the transferee's open offer; an empty `sdp` puts it on hold. Return False if there is none."""
        dialog, state = self.load_dialog_and_state()
        if dialog is None or state is None or state.transferee_state is not TransfereeState.OFFERING:
            return False
        self.answer(find_transferee(dialog, state), TransferRequest.ASK_TRANSFEREE, sdp, on_done)
        return True

    def answer_pending_offer_with_hold(self, on_done: Callable[[], object]) -> bool:
        """Hold a transferee whose offer is open while the transfer target rings. Return False if there is none."""
        _, state = self.load_dialog_and_state()
        return state is not None and state.step == STEP_CALLING_TARGET and self.answer_transferee(b"", on_done)

    def start_offer_timer(self, seconds: float = SDP_ANSWER_TIMEOUT_S) -> None:
        """Start the timer that limits how long the transferee's SDP offer may stay unanswered.

        When it fires, the offer gets an answer that puts the transferee on hold.
        """
        self.worker.transaction_layer.timers.start(self.worker.now, seconds, self, SDP_OFFER_TIMER_ID)

    def pass_sdp_to_target(self, sdp: bytes) -> None:
        """Pass the transferee's SDP, as its own call's media relay has rewritten it, on to the transfer target."""
        _, state = self.load_dialog_and_state()
        if state is None:
            return
        target = self.bridged_calls.find_party(state.target_endpoint)
        if target is None or not target.dialog.is_live:
            self.mark_transferee_diverted(state)
            self.abort_after_target_answered(b"487 Request Terminated")
        elif state.sdp_offered_to_target:
            on_transferee_sdp(self, state, target.dialog, sdp)
        else:
            RelayPath(self.worker).to_party(target, "ACK", sdp, self.start_bridging)

    def resolve_glare_in_favour_of_target(self, dialog_key: bytes) -> bool:
        """Resolve re-INVITE glare (RFC 3261 §14.1) in favour of a re-INVITE from the transfer target.

        If this server is waiting to retry its own re-INVITE, it drops the retry and bridges the two
        calls at once. Return True in that case. `dialog_key` is the key of the dialog in which the
        target's re-INVITE arrived.
        """
        dialog, state = self.load_dialog_and_state()
        if dialog is None or state is None or not state.target_ack_cseq or state.target_call_key != dialog_key:
            return False
        leg_states = [self.leg(party).state for party in (find_transferee(dialog, state), state.target_endpoint)]
        return LegState.BACKING_OFF in leg_states and self.start_bridging()

    # -- bridging ---------------------------------------------------------------------------------

    def start_bridging(self, sdp_answer: bytes = b"") -> bool:
        """Bridge the two calls once their SDP is agreed. Return False if the transfer is at another step.

        `sdp_answer` is for a transfer target whose offer is still open.
        """
        _, state = self.load_dialog_and_state()
        if state is None:
            return False
        cseq = self.leg(state.target_endpoint).unconfirmed_cseq if sdp_answer else state.target_ack_cseq
        if self.advance_state_machine(TransferEvent.SDP_AGREED, transferee_sdp=sdp_answer, target_ack_cseq=cseq):
            self.bridge_calls()
            return True
        self.repeat_if_unwritten(self.start_bridging, sdp_answer)
        return False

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
        self._confirm_target()
        self.notify_transferor(_SIPFRAG_200_OK, self.send_bye_after_final_notify)

    def _confirm_target(self) -> None:
        """Accept the transfer target's 2xx, unless its offer has no answer yet."""
        _, state = self.load_dialog_and_state()
        if state is not None and state.target_ack_cseq:
            step = TransferStep(self, TransferRequest.CONFIRM_TARGET)
            self.leg(state.target_endpoint).confirm(state.transferee_sdp, step)
            if (target_call := self.bridged_calls.load_dialog(state.target_call_key)) is not None:
                remove_pending_invite_state(target_call)

    def send_bye_after_final_notify(self) -> None:
        """Send BYE to the transferor after the final NOTIFY of a successful transfer."""
        dialog, transfer_state = self.load_dialog_and_state()
        if dialog is None or transfer_state is None:
            return
        bridge = dialog.bridge
        if bridge is None or bridge.bridged_call_reference is None:
            if transfer_state.has_transferor_left:
                dialog.update_or_retry(mark_leg_ended, transfer_state.callee_tag, self.worker.wall_ms)
            self.bridged_calls.uas_for_call_parking.stop_music(dialog)  # its session outlives the call by seconds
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
        if transfer_state.has_transferor_left:
            close_once.on_final_status(0)
        else:
            self.leg(transfer_state.transferor_endpoint(self.dialog_key)).release(
                partial(close_once.on_final_status, 0)
            )

    # -- failure ----------------------------------------------------------------------------------

    def abort_after_target_answered(self, status: bytes) -> None:
        """Fail a transfer whose target has already answered, and release the target."""
        _, transfer_state = self.load_dialog_and_state()
        if transfer_state is not None and transfer_state.step == STEP_REINVITING_TARGET:
            self.mark_transferee_diverted(transfer_state)
        if transfer_state is not None and transfer_state.is_attended:
            restore_consultation_call(self.bridged_calls, transfer_state, status)
        elif transfer_state is not None and transfer_state.target_call_callee_tag:
            self.leg(transfer_state.target_endpoint).hang_up(transfer_state.target_sdp)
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
        dialog, state = self.load_dialog_and_state()
        if dialog is not None and state is not None:
            transferee, resume = find_transferee(dialog, state), self.clean_up_after_failure
            if self.leg(transferee).defer(resume) or self.answer_transferee(b"", resume) or self._recall_transferor():
                return
            if state.transferee_state is TransfereeState.DIVERTED and state.has_transferor_and_transferee:
                MusicOnHold(self, transferee).reconnect_transferor(state)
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
        elif transfer_state is not None and transfer_state.step not in (STEP_CALLS_BRIDGED, STEP_TRANSFER_FAILED):
            target = transfer_state.target_endpoint
            self.leg(target._replace(dialog_key=target.dialog_key or self.dialog_key)).hang_up(
                transfer_state.target_sdp
            )

    # -- lifetime and timers ----------------------------------------------------------------------

    def renew_worker_ownership(self) -> None:
        """Rewrite the stored state as a heartbeat, so that no other worker restarts the transfer."""
        _, state = self.load_dialog_and_state()
        if state is not None:
            self.set_transfer_state_fields(internal_start_attempt_count=min(state.internal_start_attempt_count, 1))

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
                mark_call_abandoned(record, end_reason, record.store)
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
        layer = self.worker.transaction_layer
        layer.timers.start(self.worker.now, layer.transaction_timeout_s, self, WATCHDOG_TIMER_ID)

    def remove_from_running_transfers(self) -> None:
        """Stop running the transfer. A state that is stored later belongs to another one."""
        if not self.is_detached_from_stored_state:
            self.bridged_calls.transfers.pop(self.dialog_key, None)
            self.is_detached_from_stored_state = True

    def on_timer(self, timer: int, now: float) -> None:
        """Hold a transferee whose offer is still open, or check that the transfer is still stored."""
        if timer == SDP_OFFER_TIMER_ID and self.answer_pending_offer_with_hold(ignore_result):
            self.end_music_on_hold()
        elif timer == WATCHDOG_TIMER_ID and self.bridged_calls.transfers.get(self.dialog_key) is self:
            is_stored = self.load_dialog_and_state()[1] is not None
            (self.add_to_running_transfers if is_stored else self.remove_from_running_transfers)()
