"""SIP message handling for calls that are parked, are being transferred, or have been bridged by a transfer.

`CallTracker` delegates every message of such a call here. A flag in the dialog record marks these
calls, so all others have no overhead.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from proxy.core.call_jobs import JobRunner
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_RECORDER_LEG
from proxy.dialog.feature_state.bridge import (
    SDP_RENEGOTIATION_STEPS,
    STEP_AWAITING_TARGET_OFFER,
    STEP_BRIDGING_CALLS,
    STEP_CALLING_TARGET,
    STEP_CALLS_BRIDGED,
    STEP_REINVITING_TARGET,
    STEP_REINVITING_TRANSFEREE,
    STEP_REQUESTING_SDP_OFFER,
    STEP_TRANSFER_FAILED,
    STEP_TRANSFEREE_NOT_YET_CALLED,
    Bridge,
    TransfereeState,
    TransferState,
)
from proxy.dialog.feature_state.topology_hiding import read_hiding_state, topology_hiding_state_after_transfer
from proxy.dialog.legs.cseq_shift import cseq_before_forwarding, is_unrecorded_request, note_unrecorded_request
from proxy.dialog.legs.local_requests import build_from_and_to_headers
from proxy.dialog.legs.pending_byes import mark_call_abandoned
from proxy.dialog.legs.reachability import refresh_targets
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.timers.timer_negotiation import (
    encode_agreed_timer,
    leave_refreshes_to_parties,
    store_agreed_timer,
    store_sent_sdp,
)
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.validation import remote_target_and_route_set
from proxy.dialog.view import Party
from proxy.features.b2bua.attended_transfer import Consultation
from proxy.features.b2bua.bridged_calls import BridgedCalls
from proxy.features.b2bua.bridged_pickup import answer_ringing_call, retrieve_picked_up_call
from proxy.features.b2bua.local_leg import has_local_callee
from proxy.features.b2bua.parking import retrieve_or_recall_if_due, start_parking_recall
from proxy.features.b2bua.recall import may_recall_transferor
from proxy.features.b2bua.suspend import suspend_transfer
from proxy.features.b2bua.transfer import Transfer
from proxy.features.b2bua.transferor import bye_end_reason
from proxy.features.b2bua.update_fallback import retry_update_as_reinvite
from proxy.features.dialog_tracking.call_setup.identity import header_line
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.in_dialog.cseq import translate_in_dialog_request_cseq
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.media.bridged_media import copy_message_with_header_values, find_transferable_legs
from proxy.features.media.hooks import install_media_anchoring
from proxy.features.media.leg_sdp import TransferableLegs
from proxy.features.media.sdp_origin import has_stored_sdp_origins
from proxy.features.topology_hiding.b2bua_tags import unmask_tags_in_response
from proxy.features.topology_hiding.call_ids import internal_call_id
from proxy.features.uac.byes import DIALOG_VARIABLE_FOR_BYE_HEADERS
from proxy.features.uac.dialog_requests import InDialogSender
from proxy.features.uac.hooks import CallObserver, CallObservers
from proxy.features.uac.leg import Legs
from proxy.sip.header_ids import CALL_ID, CSEQ, FROM, REASON, TO
from proxy.sip.message import Message, parse
from proxy.sip.sdp import extract_sdp
from proxy.transaction.timer_heap import TimerHeap

_VERDICT_FORWARD_IN_SAME_DIALOG: Final = 1  # instead of a status: forward the request normally
_VERDICT_FORWARD_TO_OTHER_LEG: Final = 0
_STATUS_LINE_PREFIX: Final = b"SIP/2.0 "
# limit on resuming a transfer, which may itself be crashing the workers
_MAX_TRANSFER_RESUME_ATTEMPTS: Final = 3
_MAX_REASON_HEADER_BYTES: Final = 512
SESSION_UPDATE_METHODS: Final = ("INVITE", "UPDATE")
_METHODS_GIVEN_200_IF_NO_OTHER_PARTY: Final = ("INFO", "OPTIONS")  # safe to acknowledge without forwarding
_CALL_ORPHANED_AFTER_MS: Final = 5_000  # a crashed worker's calls are resumed sooner than this
ResumeTransferCallback = Callable[[Dialog, TransferState], None]


class BridgeManager(BridgedCalls, CallObserver):
    """One worker's handler of the SIP messages in calls that are transferred, in transfer or parked.

    `resume_transfer_callback` restarts a transfer from the state stored in its dialog record.
    """

    def __init__(self, worker: WorkerContext, tracker: DialogTracker, sender: InDialogSender) -> None:
        super().__init__(worker, tracker, sender)
        # for `features.media` and `features.pickup`, which cannot import this package
        self.retry_update_as_reinvite = partial(retry_update_as_reinvite, self)
        self.answer_ringing_call = partial(answer_ringing_call, self)
        self.retrieve_picked_up_call = partial(retrieve_picked_up_call, self)
        self.resume_transfer_callback: ResumeTransferCallback | None = None

    def get_or_create_transfer(self, key: bytes) -> Transfer:
        """Return the `Transfer` state machine for the dialog with the key `key`.

        If this worker is running none, a new one is created, which works from the stored transfer
        state.
        """
        transfer: Transfer = self.transfers.get(key) or Transfer(self, key)
        return transfer

    def suspend_transfer(self, key: bytes) -> None:
        """Stop running a transfer on this worker, because another node continues it."""
        suspend_transfer(self.transfers[key])

    # -- requests from the parties ----------------------------------------------------------------

    def on_in_dialog_request(self, forwarding_state: ForwardingState, dialog: Dialog) -> int:
        """Handle an in-dialog request of a bridged call.

        Return `_VERDICT_FORWARD_IN_SAME_DIALOG` if the request needs no special routing,
        `_VERDICT_FORWARD_TO_OTHER_LEG` if it was rewritten for the other leg, or else the status
        code to reply with.
        """
        bridge = dialog.bridge
        transfer_state = dialog.transfer
        method = forwarding_state.message.method
        if _is_spare_leg(dialog):
            return _VERDICT_FORWARD_IN_SAME_DIALOG
        if not dialog.sender().is_in_call:
            return self._on_request_from_removed_party(dialog, method)
        if bridge is not None and bridge.has_caller_left and bridge.callee_tag not in (b"", dialog.sender().callee_tag):
            return _on_unbridged_callee_request(dialog, forwarding_state.message)
        if method == "BYE":
            return self._on_bye(forwarding_state.message, dialog, transfer_state)
        local_dialog = self.find_locally_answered_dialog(dialog)
        if local_dialog is not None:
            return self.uas_for_call_parking.on_in_dialog_request(forwarding_state, dialog, local_dialog)
        partner = self.find_dialog_bridged_to(dialog)
        if partner is None:
            is_renegotiating = transfer_state is not None and (
                transfer_state.step in (STEP_REQUESTING_SDP_OFFER, *SDP_RENEGOTIATION_STEPS)
                or transfer_state.transferee_state is not TransfereeState.WITH_TRANSFEROR
            )
            transfers = list(self.transfers.values())
            if method in SESSION_UPDATE_METHODS and any(
                transfer.resolve_glare_in_favour_of_target(dialog.key) for transfer in transfers
            ):
                match = self.dialog_tracker.match_dialog(forwarding_state.message)
                return 481 if match is None else self.on_in_dialog_request(forwarding_state, match)
            has_no_other_party = bridge is not None or (
                transfer_state is not None and transfer_state.has_transferor_left > 0
            )
            if dialog.is_live and (has_no_other_party or (is_renegotiating and method in SESSION_UPDATE_METHODS)):
                # 491 does not end the dialog (RFC 5057 §5.1)
                return 200 if method in _METHODS_GIVEN_200_IF_NO_OTHER_PARTY else 491
            return _VERDICT_FORWARD_IN_SAME_DIALOG
        if not partner.is_live:
            return 481
        dialog.on_in_dialog_request(forwarding_state.message)
        self._rewrite_request_for_other_leg(forwarding_state, partner)
        return _VERDICT_FORWARD_TO_OTHER_LEG

    def _on_request_from_removed_party(self, dialog: Dialog, method: str) -> int:
        """Handle a request from a party that a transfer has removed from the call.

        Return the status code to reply with: 200 for a BYE, otherwise 481.
        """
        if method != "BYE":
            return 481
        self.get_or_create_transfer(dialog.key).on_transferor_hung_up()
        return 200

    def _on_bye(self, bye: Message, dialog: Dialog, transfer_state: TransferState | None) -> int:
        """Handle a BYE in a call that is bridged, parked or being transferred.

        Normally the other leg is ended too. A transfer in progress may instead continue without the
        transferor, and a parked caller may be recalled. Return the status code to reply with, or
        `_VERDICT_FORWARD_IN_SAME_DIALOG` if the BYE is to be forwarded.
        """
        parking_state = None if transfer_state is not None or dialog.from_caller else dialog.parking
        if (
            parking_state is not None
            and not parking_state.local_to_tag
            and start_parking_recall(self, dialog, parking_state)
        ):
            self.get_or_create_transfer(dialog.key).on_transferor_hung_up()
            return 200
        if transfer_state is not None and transfer_state.step in (
            STEP_CALLING_TARGET,
            STEP_AWAITING_TARGET_OFFER,
            *SDP_RENEGOTIATION_STEPS,
        ):
            is_transferor = bool(transfer_state.transferor_is_caller) == dialog.from_caller
            if is_transferor and not transfer_state.cancels_on_transferor_hangup:
                self.get_or_create_transfer(dialog.key).on_transferor_hung_up()
                return 200
            if is_transferor:  # the transferor needs no final NOTIFY
                self.get_or_create_transfer(dialog.key).set_transfer_state_fields(suppress_notify=1)
            self.get_or_create_transfer(dialog.key).cancel()
        elif transfer_state is not None and _should_call_transferor_back_after_bye(dialog, transfer_state):
            self.get_or_create_transfer(dialog.key).on_transferor_hung_up()
            return 200
        elif transfer_state is not None:
            self.get_or_create_transfer(dialog.key).end_music_on_hold()
            self._complete_interrupted_transfer(dialog)
        is_bridged_or_parked = dialog.bridge is not None or has_local_callee(dialog)
        if not is_bridged_or_parked and (transfer_state is None or not transfer_state.has_transferor_left):
            return _VERDICT_FORWARD_IN_SAME_DIALOG
        partner = self._mark_other_leg_ended(dialog, headers=_reason_header_lines(bye))
        dialog.on_bye_response(bye.cseq, 200)
        if partner is not None:
            self.notify_owning_worker(partner.key)
        return 200

    def end_other_leg(self, dialog: Dialog, reason: EndReason | None = None) -> None:
        """End the dialog that is bridged with `dialog`, if there is one."""
        partner = self._mark_other_leg_ended(dialog, reason)
        if partner is not None:
            self.notify_owning_worker(partner.key)

    def _mark_other_leg_ended(
        self, dialog: Dialog, reason: EndReason | None = None, headers: bytes = b""
    ) -> Dialog | None:
        """Mark the other call of a bridged pair as ended, with its BYE still to be sent.

        Return the dialog of that other call, or None if `dialog` is not bridged to a live call.
        `reason` is the end reason to record, by default a party's hang-up. `headers` are extra
        header lines for the BYE.
        """
        partner = self.find_dialog_bridged_to(dialog)
        if partner is None or not partner.is_live:
            return None
        end_reason = reason or bye_end_reason(partner.from_caller)

        def mark_ended(record: Dialog) -> bool:
            if headers and record.variable(DIALOG_VARIABLE_FOR_BYE_HEADERS) is None:
                record.put_variable(DIALOG_VARIABLE_FOR_BYE_HEADERS, headers)
            return mark_call_abandoned(record, end_reason, record.store)

        partner.update_or_retry(mark_ended)
        return partner

    def find_locally_answered_dialog(self, dialog: Dialog) -> Dialog | None:
        """Return the dialog in which the server itself has answered this call, as it does for parking.

        That may be `dialog` or the dialog bridged to it. The result is None if it is neither.
        """
        candidates = (item for item in (dialog, self.find_dialog_bridged_to(dialog)) if item and has_local_callee(item))
        return next(candidates, None)

    def absorb_ack_or_cancel_if_uas(self, forwarding_state: ForwardingState, dialog: Dialog) -> bool:
        """Absorb an ACK or CANCEL if the server itself is the callee, as for a parked call.

        Return True in that case, and False if the request must be forwarded.
        """
        local_dialog = self.find_locally_answered_dialog(dialog)
        if local_dialog is not None and forwarding_state.message.method == "ACK":
            self.uas_for_call_parking.on_ack(forwarding_state.message, local_dialog)
        if dialog.has_flag(FLAG_RECORDER_LEG) and forwarding_state.message.method == "ACK":
            for observer in self.in_dialog_sender.observers:
                observer.on_recorder_ack(dialog.sender(), forwarding_state.message, forwarding_state.source)
        return local_dialog is not None or dialog.has_flag(FLAG_RECORDER_LEG)

    def rewrite_ack_or_cancel_for_other_leg(self, forwarding_state: ForwardingState, dialog: Dialog) -> bool:
        """Rewrite an ACK or CANCEL so that it is forwarded in the other dialog of a bridged call.
        Return False if it is not meant for that dialog.
        """
        partner = self.find_dialog_bridged_to(dialog)
        if partner is None or not dialog.sender().is_in_call or _is_spare_leg(dialog):
            return False
        self._rewrite_request_for_other_leg(forwarding_state, partner)
        return True

    def _rewrite_request_for_other_leg(self, forwarding_state: ForwardingState, partner: Dialog) -> None:
        """Rewrite a request so that it is forwarded in the other leg's dialog."""
        party = partner.recipient()
        if forwarding_state.message.method not in ("ACK", "CANCEL"):  # nothing has checked their CSeq
            partner.on_in_dialog_request(forwarding_state.message)
        sender, receiver = build_from_and_to_headers(party)
        forwarding_state.rewrite_from_to_or_call_id(FROM, sender)
        forwarding_state.rewrite_from_to_or_call_id(TO, receiver)
        if partner.call_id != forwarding_state.message.call_id:
            forwarding_state.rewrite_from_to_or_call_id(CALL_ID, partner.call_id)
        target, routes = remote_target_and_route_set(partner)
        forwarding_state.replace_route(target or forwarding_state.request_uri, routes)
        forwarding_state.flow_tokens = b""
        forwarding_state.outgoing_listener = self.worker.server_identity.listener_by_socket.get(party.socket, -1)
        forwarding_state.dialog = partner
        if forwarding_state.topology_hiding_state is None and (hiding_state := read_hiding_state(party)) is not None:
            forwarding_state.topology_hiding_state = topology_hiding_state_after_transfer(hiding_state)
        translate_in_dialog_request_cseq(forwarding_state, partner)

    def rewrite_response_for_other_leg(self, response: Message) -> Message | None:
        """Rewrite a response from one bridged leg so that it matches the request on the other leg.

        This is for a response that has no transaction. Return None if it does not belong to a
        bridged call.
        """
        dialog = self.dialog_tracker.match_dialog(response)
        if dialog is None or not dialog.has_bridge_state():
            return None
        if response.cseq == dialog.invite_cseq and dialog.from_caller:
            return None  # a response to the initial INVITE
        partner = self.find_dialog_bridged_to(dialog)
        if partner is None or dialog.sender().is_in_call or _is_spare_leg(dialog):
            return None
        recipient, sender = build_from_and_to_headers(partner.recipient())
        cseq = cseq_before_forwarding(dialog.recipient(), response.cseq)
        values = {FROM: sender, TO: recipient, CSEQ: b"%d %b" % (cseq, response.cseq_method.encode())}
        if partner.call_id == response.call_id:
            return copy_message_with_header_values(response, values)
        message = copy_message_with_header_values(response, {**values, CALL_ID: partner.call_id})
        address = self.worker.server_identity.listeners[0]
        hand_over = self.worker.hand_over_to_call_id_owner
        if hand_over is not None and hand_over(0, address.sockaddr, message.data):
            return response  # another worker has the requester; this untranslated copy is dropped
        return message

    def find_call_legs(self, dialog: Dialog, may_be_transferred: bool) -> TransferableLegs | None:
        """Return the legs of an in-dialog request; None unless the call has been or may be transferred or parked."""
        if _is_spare_leg(dialog):
            return None
        is_tracked = may_be_transferred or dialog.has_bridge_state() or has_stored_sdp_origins(dialog)
        return find_transferable_legs(self.worker, dialog) if is_tracked else None

    def on_target_refresh(self, dialog: Dialog, contact: bytes, nat_address: bytes) -> None:
        """Store the new Contact of a party that has sent a re-INVITE or UPDATE in a bridged call.

        `dialog` is the dialog in which the request was forwarded. The sender belongs to the dialog
        bridged to it, so the values are stored there. `nat_address` is the sender's public address
        if it is behind NAT.
        """
        partner = self.find_dialog_bridged_to(dialog)
        if partner is not None:
            partner.from_caller = not partner.from_caller
            refresh_targets(partner, (contact, nat_address))

    def on_session_updated(self, dialog: Dialog, request: Message, response: Message) -> None:
        """Note what a relayed request and its 2xx have changed: the refresher, and the SDP of bridged parties."""
        partner = self.find_dialog_bridged_to(dialog)
        leave_refreshes_to_parties([dialog] if partner is None else [dialog, partner], request, response)
        if partner is not None:
            store_agreed_timer(partner, encode_agreed_timer(response, not partner.from_caller, self.worker.wall))
            store_sent_sdp(dialog.recipient(), extract_sdp(request))
            store_sent_sdp(partner.recipient(), extract_sdp(response))

    # -- server-initiated actions -----------------------------------------------------------------

    def on_local_request(self, callee: Party, method: str, cseq: int, sdp: bytes) -> Message | None:
        """Pass a request of this server to the built-in UAS."""
        return self.uas_for_call_parking.on_server_generated_request(callee, method, cseq, sdp)

    def on_call_taken_over(self, call: Dialog) -> None:
        """Resume a transfer at once, because a move of the call's media has to wait for it."""
        if call.transfer_state and call.key not in self.transfers:
            self.in_dialog_sender.send_due_requests_for_dialog(call.key)

    def on_media_moved(self, call: Dialog) -> None:
        """Restart the music of a parked call."""
        if any(callee.is_local and callee.is_in_call for callee in call.callees):
            self.uas_for_call_parking.continue_after_local_answer(call)

    def on_party_lost(self, party: Party) -> bool:
        """Continue a transfer without its transferor."""
        state = party.dialog.transfer
        if state is None or bool(state.transferor_is_caller) != party.is_caller or state.cancels_on_transferor_hangup:
            return False
        self.get_or_create_transfer(party.dialog.key).on_transferor_hung_up()
        return True

    def on_step_due(self, dialog: Dialog) -> None:
        """Carry out the next step of the transfer or parking that is stored in a dialog record.

        This is needed after a control command or a worker crash, for example.
        """
        transfer_state = dialog.transfer
        transfer = self.transfers.get(dialog.key)
        if transfer_state is None:
            parking_state = dialog.parking
            if parking_state is not None:
                retrieve_or_recall_if_due(self, dialog, parking_state)
            return
        if transfer_state.step == STEP_REQUESTING_SDP_OFFER:
            Consultation(self.get_or_create_transfer(dialog.key), transfer_state).resume()
            return
        has_to_call = self.needs_invite_to_target(transfer_state)
        if (
            transfer_state.step in (STEP_AWAITING_TARGET_OFFER, STEP_REINVITING_TRANSFEREE, STEP_REINVITING_TARGET)
            and not has_to_call
        ):
            if transfer is None:
                transfer = Transfer(self, dialog.key)
                transfer.add_to_running_transfers()
            # An anycast peer's notification can arrive before its change, which a write here would then override.
            if dialog.next_check_at <= self.worker.wall:
                transfer.set_transfer_state_fields()
            transfer.continue_attended_transfer()
            return
        if transfer is not None:
            transfer.renew_worker_ownership()
            return
        if has_to_call and transfer_state.internal_start_attempt_count < _MAX_TRANSFER_RESUME_ATTEMPTS:
            if self.resume_transfer_callback is None:
                return  # this worker is still starting; the timekeeper will retry
            self.get_or_create_transfer(dialog.key).set_transfer_state_fields(
                internal_start_attempt_count=transfer_state.internal_start_attempt_count + 1
            )
            self.resume_transfer_callback(dialog, transfer_state)
            return
        transfer = Transfer(self, dialog.key)
        transfer.add_to_running_transfers()
        if transfer_state.step == STEP_BRIDGING_CALLS:
            transfer.bridge_calls()
        elif transfer_state.step == STEP_CALLS_BRIDGED:
            transfer.complete_transfer()
        elif transfer_state.step == STEP_TRANSFER_FAILED:
            transfer.notify_transferor(transfer_state.failure_reason, transfer.clean_up_after_failure)
        else:
            transfer.fail(
                self.final_status_of_ended_call(transfer_state.target_call_key) or b"500 Server Internal Error"
            )

    def needs_invite_to_target(self, transfer_state: TransferState) -> bool:
        """Return True if a blind transfer still has to send an INVITE to the transfer target.

        That includes sending the INVITE again after a worker crash.
        """
        if (
            transfer_state.step not in (STEP_TRANSFEREE_NOT_YET_CALLED, STEP_CALLING_TARGET, STEP_REINVITING_TRANSFEREE)
            or transfer_state.is_attended
            or transfer_state.target_ack_cseq
        ):
            return False
        return not self.final_status_of_ended_call(transfer_state.target_call_key)

    def on_worker_message(self, data: bytes) -> None:
        """Handle an internal message that another worker has sent about a bridged call.

        It holds either the key of a dialog that needs processing, or a SIP response to a request
        that this worker sent.
        """
        remainder = data.split(b"\r\n", 3)[3]
        if remainder.startswith(_STATUS_LINE_PREFIX):
            self.worker.transaction_layer.match_received_message(parse(remainder), self.worker.now)
        else:
            self.in_dialog_sender.send_due_requests_for_dialog(remainder)

    def on_unmatched_response(self, response: Message) -> bool:
        """Handle a response without a transaction in a bridged call; return True if it was consumed.

        If the other leg's worker sent the request, the response is passed to that worker. An
        unwanted 2xx, which a crashed worker should have handled, gets ACK and BYE.
        """
        if response.via_count > 1:
            self._acknowledge_unrecorded_reinvite(response)
            return response.via_count == 2 and self.legs.on_stray_initial_2xx(response)
        internal = unmask_tags_in_response(self.worker.branch_and_route_signer, response)
        call_id = internal_call_id(self.worker.branch_and_route_signer, internal.call_id)
        if call_id != internal.call_id:
            internal = copy_message_with_header_values(internal, {CALL_ID: call_id})
        dialog = self.dialog_tracker.match_dialog(internal)
        bridge = None if dialog is None else dialog.bridge
        if (
            dialog
            and bridge
            and (self._is_orphaned_2xx(internal, dialog, bridge) or _is_late_2xx(internal, dialog, bridge))
        ):
            leg = self.legs.leg(dialog.recipient().reference)
            if not leg.repeat_ack(leg.first_cseq):
                leg.hang_up(extract_sdp(internal))
            return True
        if (
            bridge is not None
            and bridge.bridged_dialog_key
            and self.send_to_owning_worker(bridge.bridged_dialog_key, response.data)
        ):
            return True
        return dialog is not None and self.legs.on_stray_response(internal, dialog)

    def _acknowledge_unrecorded_reinvite(self, response: Message) -> None:
        """Send the ACK for a re-INVITE that a failed node has forwarded without replicating its CSeq.

        This node has shifted the numbers since, so the sender's ACK might not match, and the receiver would hang up.
        """
        is_answer = response.cseq_method == "INVITE" and response.status >= 200
        dialog = self.dialog_tracker.match_dialog(response) if is_answer else None
        if dialog is None or not is_unrecorded_request(dialog.recipient(), response.cseq):
            return
        if (ack := self.in_dialog_sender.build_ack(dialog.recipient(), response.cseq, b"")) is not None:
            ack.send()
        dialog.recipient().update(note_unrecorded_request, response.cseq)

    def _is_orphaned_2xx(self, response: Message, dialog: Dialog, bridge: Bridge) -> bool:
        """Return True for a 2xx to an INVITE that the server sent for a transfer that is now over.

        Nothing else is going to acknowledge such a response.
        """
        if bridge.bridged_dialog_key or not bridge.has_caller_left or response.cseq_method != "INVITE":
            return False
        if self.is_transfer_active(dialog.key, bridge.transfer_dialog_key):
            return False
        since_ms = self.worker.wall_ms - dialog.answered_ms
        is_waiting = dialog.state == DialogState.CONFIRMED_NA and since_ms > _CALL_ORPHANED_AFTER_MS
        return is_waiting and 200 <= response.status < 300

    def is_transfer_active(self, dialog_key: bytes, transfer_call_key: bytes) -> bool:
        """Return True if the dialog `dialog_key` takes part in a certain transfer that is still in progress.

        That transfer is the one requested in the dialog `transfer_call_key`. Three calls take part
        in it: that dialog, the call to the transfer target and the call to the music-on-hold
        server.
        """
        dialog = self.load_dialog(transfer_call_key) if transfer_call_key else None
        transfer_state = None if dialog is None or not dialog.is_live else dialog.transfer
        if transfer_state is None or transfer_state.step in (STEP_CALLS_BRIDGED, STEP_TRANSFER_FAILED):
            return False
        return dialog_key in (transfer_call_key, transfer_state.target_call_key, transfer_state.moh_call_key)

    def on_call_ended(self, dialog: Dialog, reason: EndReason) -> None:
        """After the server ended a call, cancel its transfer and end its other leg."""
        if dialog.bridge_state or dialog.transfer_state:
            self.get_or_create_transfer(dialog.key).cancel()
            self._complete_interrupted_transfer(dialog)
            self.end_other_leg(dialog, reason)

    def _complete_interrupted_transfer(self, dialog: Dialog) -> None:
        """Send the final NOTIFY and BYE to the transferor if a worker crashed right after bridging.

        Call this when the call ends, because the timekeeper resumes transfers only in live calls.
        """
        state = dialog.transfer
        if state and state.step == STEP_CALLS_BRIDGED and dialog.key not in self.transfers:
            self.on_step_due(dialog)


def _should_call_transferor_back_after_bye(dialog: Dialog, transfer_state: TransferState) -> bool:
    """Return True if the BYE being handled means that the transferor must be called back.

    That is so if the transferor hangs up just after the transfer has failed, and
    `may_recall_transferor` allows a recall. The BYE has then crossed the NOTIFY that reports the
    failure.
    """
    is_transferor = bool(transfer_state.transferor_is_caller) == dialog.from_caller
    return transfer_state.step == STEP_TRANSFER_FAILED and is_transferor and may_recall_transferor(transfer_state)


def _reason_header_lines(bye: Message) -> bytes:
    """Return the Reason header lines of a BYE (RFC 3326); none if they are too long to store."""
    lines = b"".join(header_line(b"Reason", value) for value in bye.headers(REASON))
    return lines if len(lines) <= _MAX_REASON_HEADER_BYTES else b""


def _is_late_2xx(response: Message, dialog: Dialog, bridge: Bridge) -> bool:
    """Return True for a 2xx from a second forked callee, after another one was chosen.

    This applies to an INVITE that the server sent itself, such as the one to a transfer target.
    """
    is_other_leg = bool(bridge.has_caller_left) and bridge.callee_tag not in (b"", dialog.sender().callee_tag)
    is_invite_2xx = response.cseq_method == "INVITE" and 200 <= response.status < 300
    return is_other_leg and is_invite_2xx and dialog.from_caller


def _is_spare_leg(dialog: Dialog) -> bool:
    """Return True if a message is between the caller and a second callee of a forked call, whose first is transferred.

    The caller acknowledges and hangs up such a callee (RFC 3261 §13.2.2.4). That must not end the transferred call.
    """
    if not dialog.has_bridge_state() or len(dialog.callees) < 2:
        return False
    bridge, transfer = dialog.bridge, dialog.transfer
    if bridge is not None and bridge.has_caller_left:
        return False
    tag = bridge.callee_tag if bridge is not None else transfer.callee_tag if transfer is not None else b""
    return tag not in (b"", dialog.sender().callee_tag)


def _on_unbridged_callee_request(dialog: Dialog, request: Message) -> int:
    """Handle a request from a forked callee that answered but is not the one in the bridged call.

    Return the status code to reply with: 200 for a BYE, which ends only that callee's dialog,
    otherwise 481.
    """
    if request.method != "BYE":
        return 481
    dialog.on_bye_response(request.cseq, 200)
    return 200


def enable_bridging(worker: WorkerContext, tracker: DialogTracker) -> BridgeManager:
    """Enable transfers and parking on a worker that tracks dialogs."""
    sender = InDialogSender(worker, tracker)
    worker.features[TimerHeap] = TimerHeap(worker.transaction_layer.timers)
    worker.features[JobRunner] = JobRunner(worker)
    worker.features[Legs] = Legs(sender)
    bridged_calls = worker.features[BridgeManager] = BridgeManager(worker, tracker, sender)
    worker.features[CallObservers] = CallObservers([bridged_calls, bridged_calls.legs])
    if CallTracker in worker.features:
        worker.features[CallTracker].connect(bridged_calls.in_dialog_sender, bridged_calls)
    install_media_anchoring(worker, worker.features.get(MediaAnchor))  # its hooks also rewrite o= lines
    return bridged_calls
