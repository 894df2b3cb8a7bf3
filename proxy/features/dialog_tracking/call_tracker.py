"""Dialog tracking hooks for forwarded requests and responses.

The routing code reports initial INVITEs, in-dialog requests and their responses here, including
messages that are forwarded statelessly after a worker crash (rule R4 in ARCHITECTURE.md).
"""

from __future__ import annotations

import cython

from proxy.core.branch import CHALLENGE_STATUSES
from proxy.core.context import WorkerContext
from proxy.core.cseq import copy_response_with_cseq
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import DialogObserver
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import FLAG_USES_MEDIA_RELAY
from proxy.dialog.encoding.optional_fields import (
    BYE_CSEQS_FIELD,
    CALLEE_REASON_FIELD,
    CALLER_REASON_FIELD,
    MEDIA_MOVE_FIELD,
)
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.timers.deadlines import FLAGS_NEEDING_STORED_SDP, KEEPALIVE_FLAGS
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.transitions import extract_sdp_to_store
from proxy.dialog.validation import Validity, remote_target_and_route_set, validate_in_dialog_request
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.dialog_tracking.call_setup.creation import DialogCreator
from proxy.features.dialog_tracking.call_setup.fork_tracker import ForkTracker, put_exchanged_sdp
from proxy.features.dialog_tracking.call_setup.stateless_responses import track_stateless_response
from proxy.features.dialog_tracking.collaborators import BridgedCallHandler, OwnRequestSender
from proxy.features.dialog_tracking.failover.failover_hooks import FailoverHooks
from proxy.features.dialog_tracking.failover.setup_state import (
    find_stored_branch,
)
from proxy.features.dialog_tracking.failover.unreplicated import (
    apply_cseq_offset_stored_in_route,
    may_peer_have_seen_answer,
    on_request_without_2xx,
    recover_unreplicated_dialog,
)
from proxy.features.dialog_tracking.in_dialog.bye_tracker import ByeTracker
from proxy.features.dialog_tracking.in_dialog.cseq import (
    is_recorded_request,
    raise_bye_cseq,
    restore_refer_event_id,
    restore_response_cseq,
    translate_in_dialog_request_cseq,
)
from proxy.features.dialog_tracking.in_dialog.gateway_byes import (
    confirm_end,
    is_hang_up,
    require_own_byes,
)
from proxy.features.dialog_tracking.in_dialog.gateway_legs import (
    exhausts_cseq,
    identify_sender,
    leaves_gateway_unacknowledged,
    poses_as_gateway,
    route_by_record,
)
from proxy.features.dialog_tracking.in_dialog.leg_guard import LegGuard
from proxy.features.dialog_tracking.in_dialog.overtaken_requests import OvertakenRequests
from proxy.features.dialog_tracking.in_dialog.target_refresh import check_sender, find_user_of
from proxy.features.home_nodes.operations import belongs_to_replica
from proxy.features.topology_hiding.glare import reject_conflicting_in_dialog_request
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.header_ids import REASON
from proxy.sip.message import Message
from proxy.sip.reason import join_reasons

STATE_ANSWERED = int(DialogState.CONFIRMED_NA)
_SUBSCRIPTION_METHODS = ("NOTIFY", "SUBSCRIBE", "REFER")
_FLAG_USES_MEDIA_RELAY = cython.declare(cython.uint, FLAG_USES_MEDIA_RELAY)
# result of `BridgeManager.on_in_dialog_request` for a request that is forwarded normally
_BRIDGE_RESULT_FORWARD_NORMALLY = 1


class CallTracker(DialogObserver):
    """Updates dialog records from the requests and responses that one worker forwards.

    `forwarding.dialog` is the dialog that a request creates or belongs to.
    """

    forks: ForkTracker
    failover: FailoverHooks
    # set by `connect`
    sender: OwnRequestSender
    bridged_calls: BridgedCallHandler

    def __init__(self, worker: WorkerContext, dialog_tracker: DialogTracker) -> None:
        self.worker, self.dialog_tracker = worker, dialog_tracker
        self.byes = ByeTracker(worker)
        self.forks = ForkTracker(worker, dialog_tracker, self.byes)
        self.failover = FailoverHooks(worker, dialog_tracker)
        self._creator = DialogCreator(worker, dialog_tracker)

    def connect(self, sender: OwnRequestSender, bridged_calls: BridgedCallHandler) -> None:
        """Supply the two later features that dialog tracking delegates to, before the first message."""
        self.sender = self.byes.sender = sender
        self.bridged_calls = self.forks.bridged_calls = bridged_calls
        self.forks.late_answers, self.byes.on_bridged_call_ended = sender.late_answers, bridged_calls.end_other_leg

    def on_response_overdue(self, forwarding_state: ForwardingState) -> None:
        """Handle a forwarded request that has had no response in time."""
        self.byes.on_response_overdue(forwarding_state)

    # -- requests ---------------------------------------------------------------------------------

    def before_forward(self, forwarding_state: ForwardingState, targets: list[Target] | None) -> int:
        """Create or update the dialog record of a request that is about to be forwarded. Return 0
        to allow the request, or the status code with which to reject it.
        """
        if len(forwarding_state.message.to_tag) > 0:
            dialog = self.find_dialog(forwarding_state)
            if dialog is not None:
                return self.on_in_dialog_request(forwarding_state, dialog)
            if forwarding_state.message.method == "BYE":
                self._on_unmatched_bye(forwarding_state.message)
            if forwarding_state.dialog_id:
                apply_cseq_offset_stored_in_route(self.dialog_tracker, forwarding_state)
            return 0
        if not forwarding_state.is_invite or not forwarding_state.adds_record_route:
            return 0
        return self._creator.track_invite(forwarding_state, targets, cython.cast(ForkTracker, self.forks).stores_sdp)

    def create_dialog(self, forwarding_state: ForwardingState, flags: int, lifetime_s: int, sharing_tag: bytes) -> bool:
        """Create the dialog record for an initial INVITE; return False if the table is full."""
        return self._creator.create(forwarding_state, flags, lifetime_s, sharing_tag, self.forks.stores_sdp)

    def find_user_of(self, party: Party) -> bytes:
        """Return the user who authenticated as a call's caller, or whose binding was called; empty if there is none."""
        return find_user_of(self.worker.registrar.rules.domains, party)

    def find_dialog(self, forwarding_state: ForwardingState) -> Dialog | None:
        """Return the dialog that a request belongs to, or None if there is none. If the request
        carries this server's dialog ID (`forwarding_state.dialog_id`), only the dialog with that ID
        matches.
        """
        if forwarding_state.dialog is None:
            dialog = self.dialog_tracker.match_dialog(forwarding_state.message, forwarding_state.dialog_id)
            if dialog is None and forwarding_state.dialog_id:
                dialog = recover_unreplicated_dialog(self.dialog_tracker, forwarding_state)
            if dialog is not None and dialog.store.rules.replicated and dialog.state < STATE_ANSWERED:
                on_request_without_2xx(dialog, forwarding_state)
            forwarding_state.dialog = dialog
        return forwarding_state.dialog

    def on_in_dialog_request(self, forwarding_state: ForwardingState, dialog: Dialog) -> int:
        """Track an in-dialog request; return 0, or 481 if the dialog has already ended.

        A BYE is allowed even in an ended dialog, because the worker that forwarded the first BYE
        may have crashed before sending it. Requests of a subscription are allowed too, because a
        subscription can outlive the call (RFC 5057 §4). The usual case is the subscription that a
        REFER creates.
        """
        method = forwarding_state.message.method
        is_replicated_bye = method == "BYE" and dialog.store.rules.replicated
        may_need_gap = is_replicated_bye and self.failover.peers_may_have_unreplicated_calls()
        is_repeated = may_need_gap and is_recorded_request(forwarding_state, dialog)  # before its CSeq is stored
        if method == "NOTIFY" and dialog.has_leg():
            restore_refer_event_id(forwarding_state, dialog)
        has_gateway = dialog.has_gateway()
        if has_gateway:
            identify_sender(forwarding_state, dialog)
            if method == "BYE" and not dialog.is_live and not forwarding_state.is_sender_unverified:
                confirm_end(dialog.sender())
        if method != "BYE" and dialog.has_leg():
            check_sender(forwarding_state, dialog.sender())
        elif forwarding_state.message.has(REASON) and dialog.has_leg() and dialog.is_live:
            # Each party has its own field, because BYEs may cross.
            field = CALLER_REASON_FIELD if dialog.from_caller else CALLEE_REASON_FIELD
            dialog.set_optional_field(field, join_reasons(forwarding_state.message.headers(REASON)))
        if forwarding_state.topology_hiding_state is not None and forwarding_state.topology_hiding_state.is_b2bua:
            reject_conflicting_in_dialog_request(forwarding_state, dialog)
        if dialog.has_bridge_state() and dialog.has_leg():
            status = self._on_bridged_request(forwarding_state, dialog)
            if status != _BRIDGE_RESULT_FORWARD_NORMALLY:
                return status
        if has_gateway:
            if exhausts_cseq(dialog, forwarding_state.message.cseq):
                raise BadMessage("CSeq too high")
            route_by_record(forwarding_state, dialog)
        if method == "BYE":
            # the BYE's response decides whether the call ends
            dialog.bye_received_ms = dialog.store.wall_ms
            if has_gateway and dialog.has_leg():
                self.byes.date_bye(dialog, not forwarding_state.is_sender_unverified)
            # A request of this server may follow. It must not reuse this CSeq, nor change the shift that a
            # retransmission gets after a crash. CSeq 0 may need a number of its own.
            if dialog.store.rules.may_change_node and (
                dialog.has_flag(_FLAG_USES_MEDIA_RELAY) or dialog.store.rules.is_anycast_cluster
            ):
                self.byes.replicate_pending_bye(dialog, forwarding_state.message.cseq)
            if dialog.has_bridge_state() or forwarding_state.message.cseq == 0 or _has_own_requests(dialog):
                dialog.on_in_dialog_request(forwarding_state.message)
            if dialog.has_flag(KEEPALIVE_FLAGS) or dialog.has_flag(_FLAG_USES_MEDIA_RELAY):
                self.byes.remember_pending_bye(dialog)
        elif method in _SUBSCRIPTION_METHODS or dialog.is_live or not dialog.store.rules.rejects_requests_after_end:
            dialog.on_in_dialog_request(forwarding_state.message)
        else:
            return 481
        if dialog.has_leg():
            translate_in_dialog_request_cseq(forwarding_state, dialog)
        if may_need_gap or (is_replicated_bye and dialog.get_optional_field(BYE_CSEQS_FIELD)):
            raise_bye_cseq(forwarding_state, dialog, is_repeated or self.failover.has_just_replaced_worker_of(dialog))
        return 0

    def _on_bridged_request(self, forwarding_state: ForwardingState, dialog: Dialog) -> int:
        """Pass a request to `BridgeManager.on_in_dialog_request` and return its result."""
        message, partner = forwarding_state.message, self.bridged_calls.find_dialog_bridged_to(dialog)
        if message.method != "BYE":
            if partner is not None and exhausts_cseq(partner, message.cseq):
                raise BadMessage("CSeq too high")
        elif forwarding_state.is_sender_unverified and require_own_byes(dialog, 0, True, False):
            self.sender.send_pending_byes(dialog)
        status: int = self.bridged_calls.on_in_dialog_request(forwarding_state, dialog)
        forwarding_state.follows_record = status == 0
        return status

    def on_invite_rejected(self, forwarding_state: ForwardingState, status: int) -> None:
        """Mark the dialog as failed because the policy rejected or dropped its INVITE.

        A rejected BYE ends a call with a gateway too, because its sender has hung up (RFC 3261 §15.1.1).
        """
        dialog = forwarding_state.dialog
        if not forwarding_state.message.to_tag:
            if dialog is not None:
                dialog.on_failure(status)
        elif status >= 400 and status not in CHALLENGE_STATUSES and forwarding_state.message.method == "BYE":
            dialog = self.dialog_tracker.match_dialog(forwarding_state.message, forwarding_state.dialog_id)
            if dialog is None:
                self._on_unmatched_bye(forwarding_state.message)
            elif dialog.has_gateway() and is_hang_up(forwarding_state, dialog):
                reason = EndReason.DOWNSTREAM_BYE if dialog.from_caller else EndReason.UPSTREAM_BYE
                self.sender.end_call(dialog, reason)

    def _on_unmatched_bye(self, bye: Message) -> None:
        self.byes.on_unmatched_bye(self.dialog_tracker.get_dialog(dialog_key(bye.call_id, bye.to_tag)), bye.from_tag)

    # -- stateless forwarding ---------------------------------------------------------------------

    def before_stateless_forwarding(self, forwarding_state: ForwardingState) -> bool:
        """Apply dialog tracking to an ACK or CANCEL that is about to be forwarded statelessly.
        Return False if it must not be forwarded because this server is itself the callee, as for a
        parked call.
        """
        dialog = self.find_dialog(forwarding_state)
        if dialog is not None and dialog.has_leg():
            if dialog.has_bridge_state():
                if self.bridged_calls.absorb_ack_or_cancel_if_uas(forwarding_state, dialog):
                    return False
                if self.bridged_calls.rewrite_ack_or_cancel_for_other_leg(forwarding_state, dialog):
                    forwarding_state.follows_record = True
                    return True
            if forwarding_state.dialog_id and dialog.has_gateway():
                route_by_record(forwarding_state, dialog)
            translate_in_dialog_request_cseq(forwarding_state, dialog)
        return True

    def on_ack_sent(self, forwarding_state: ForwardingState) -> None:
        """Record a forwarded ACK in its dialog.

        An ACK that carries this server's Route entry is known to acknowledge a 2xx. The ACK for a
        failure response cannot have that entry, because it repeats the Route headers of the INVITE.
        """
        dialog = forwarding_state.dialog
        if dialog is None or (not dialog.from_caller and poses_as_gateway(forwarding_state, dialog)):
            return
        # Only a peer can have seen a 2xx that is not in the record. Otherwise the caller has made the ACK up.
        is_proof = not dialog.has_gateway() or (
            not dialog.sender().answered_at_ms and may_peer_have_seen_answer(dialog)
        )
        is_ordinary = dialog.from_caller and len(forwarding_state.dialog_id) > 0
        if is_ordinary or not leaves_gateway_unacknowledged(forwarding_state, dialog):
            dialog.on_ack(is_proof and len(forwarding_state.dialog_id) > 0)
        # SDP answer
        if dialog.has_flag(FLAGS_NEEDING_STORED_SDP) and forwarding_state.message.body:
            dialog.sender().update(put_exchanged_sdp, extract_sdp_to_store(forwarding_state.message), b"")
        if dialog.has_flag(_FLAG_USES_MEDIA_RELAY) and dialog.get_optional_field(MEDIA_MOVE_FIELD):
            self.sender.on_ack_during_move(dialog)

    def restore_cseq_and_dialog_ids(self, response: Message) -> Message:
        """Restore the original CSeq, Call-ID and tags in a response that is forwarded without a
        transaction, and return it.
        """
        if belongs_to_replica(self.worker, response):
            return response
        if (translated := self.bridged_calls.rewrite_response_for_other_leg(response)) is not None:
            message: Message = translated
            return message
        restored = restore_response_cseq(self.dialog_tracker, response)
        if restored is response and response.cseq_method == "INVITE":
            dialog = self.dialog_tracker.get_dialog(dialog_key(response.call_id, response.from_tag))
            if dialog is not None and find_stored_branch(dialog, response.branch) is not None:
                return copy_response_with_cseq(response, dialog.invite_cseq)
        return restored

    def on_unmatched_response(self, response: Message) -> bool:
        """Handle a response that matches no transaction, in case it belongs to a bridged call.
        Return True if it was consumed.
        """
        return not belongs_to_replica(self.worker, response) and self.bridged_calls.on_unmatched_response(response)

    def on_stateless_response(self, response: Message, source: Address, listener: int) -> None:
        """Update the dialog after forwarding a response to INVITE, UPDATE or BYE statelessly."""
        is_relevant = response.status > 100 and response.cseq_method in ("INVITE", "UPDATE", "BYE")
        if is_relevant and not belongs_to_replica(self.worker, response):
            track_stateless_response(self, response, source, listener)

    # -- policy functions -------------------------------------------------------------------------

    def validate_in_dialog_request(self, forwarding_state: ForwardingState) -> Validity:
        """Check the CSeq, Request-URI and Route of an in-dialog request against its dialog record,
        and return the result as a `Validity`.
        """
        dialog = self.find_dialog(forwarding_state)
        if dialog is None or not forwarding_state.message.to_tag:
            return Validity.NO_DIALOG
        return validate_in_dialog_request(
            dialog, forwarding_state.message, forwarding_state.request_uri, forwarding_state.get_remaining_routes()
        )

    def restore_route_from_dialog(self, forwarding_state: ForwardingState) -> bool:
        """Set a request's Request-URI and Route from its dialog; return False if there is none."""
        dialog = self.find_dialog(forwarding_state)
        if dialog is None or not forwarding_state.message.to_tag:
            return False
        target, routes = remote_target_and_route_set(dialog)
        if not target:
            return False
        forwarding_state.replace_route(target, routes)
        return True


@cython.cfunc  # type: ignore[untyped-decorator]
@cython.locals(dialog=Dialog)  # type: ignore[untyped-decorator]
def _has_own_requests(dialog: Dialog) -> bool:
    """Return True if this server has sent a request to either party of the message's leg."""
    return dialog.recipient().own_cseq > 0 or dialog.sender().own_cseq > 0


def set_dialog_tracker(worker: WorkerContext, tracker: DialogTracker | None) -> None:
    """Enable dialog tracking for a worker, or disable it if `tracker` is None."""
    worker.dialog_tracker = tracker
    worker.features[CallTracker] = None if tracker is None else CallTracker(worker, tracker)
    worker.features[LegGuard] = None if tracker is None else LegGuard()
    worker.features[OvertakenRequests] = None if tracker is None else OvertakenRequests()
