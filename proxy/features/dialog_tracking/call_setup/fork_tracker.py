"""Updates dialog records from the branches and responses of statefully forwarded requests."""

from __future__ import annotations

from collections import deque
from functools import partial

from proxy.core.branch import STATUS_FLOW_FAILED, Branch, BranchEventHandler
from proxy.core.context import WorkerContext
from proxy.core.cseq import read_original_cseq
from proxy.core.fork import Fork
from proxy.core.forwarding import ForwardingState
from proxy.core.header_changes import contact_uri_set_by_policy
from proxy.core.hooks import ForkObserver
from proxy.core.next_hop.moved_phones import find_moved_party, redirect_transaction
from proxy.core.privacy import has_privacy_header
from proxy.core.reject_reasons import record_branch_failure
from proxy.core.request import ServerRequest
from proxy.core.response_context import ResponseContext
from proxy.dialog.billing.last_seen import on_answer_retransmitted
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import (
    FLAG_HAS_BRIDGE_STATE,
    FLAG_HAS_SESSION_TIMER,
    FLAG_SPIRALLED,
    FLAG_TIMED_OUT_WHILE_NODE_ISOLATED,
    FLAG_USES_MEDIA_RELAY,
    LEG_FLAG_CALLEE_IS_EXTERNAL,
    LEG_FLAG_GATEWAY,
    LEG_FLAG_STORE_SDP,
)
from proxy.dialog.encoding.optional_fields import AGREED_TIMER_FIELD, FORWARDED_BY_FIELD
from proxy.dialog.feature_state.parallel_forwards import assign_callee
from proxy.dialog.legs.nat import sender_nat_address
from proxy.dialog.legs.pending_byes import defer_undelivered_bye
from proxy.dialog.legs.reachability import refresh_targets
from proxy.dialog.legs.route_set import remote_target
from proxy.dialog.states import DialogState
from proxy.dialog.timers.deadlines import FLAGS_NEEDING_STORED_SDP
from proxy.dialog.timers.timer_negotiation import encode_agreed_timer, store_agreed_timer
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.transitions import extract_sdp_to_store
from proxy.dialog.view import DialogView, Party
from proxy.features.dialog_tracking.call_setup.callee_fields import (
    is_gateway_or_rewritten_request_uri,
    set_callee_cdr_fields,
    set_invoice_numbers,
)
from proxy.features.dialog_tracking.call_setup.early_legs import (
    branch_contact_and_destination,
    end_early_dialogs_of_callee,
    is_ringing_via_another_node,
)
from proxy.features.dialog_tracking.call_setup.identity import store_callee_privacy
from proxy.features.dialog_tracking.call_setup.moved_callers import RingingCallers
from proxy.features.dialog_tracking.collaborators import BridgedCallHandler, LateAnswerHandler
from proxy.features.dialog_tracking.failover.failed_calls import hold_failure_response
from proxy.features.dialog_tracking.failover.pending_cancels import cancel_ringing_branches, stage_pending_cancels
from proxy.features.dialog_tracking.failover.ring_timeout import confirm_ended_call
from proxy.features.dialog_tracking.failover.setup_state import (
    end_dialog_with_final_response,
    remove_pending_invite_on_next_write,
    store_pending_invite_state,
)
from proxy.features.dialog_tracking.in_dialog.bye_tracker import ByeTracker
from proxy.features.dialog_tracking.in_dialog.cseq import (
    store_cseq_offset_of_initial_invite,
)
from proxy.features.dialog_tracking.in_dialog.gateway_byes import (
    require_bye_after_answer,
)
from proxy.features.dialog_tracking.in_dialog.gateway_legs import (
    has_reached_recipient,
    leads_to_gateway,
    store_callee_trunk,
)
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.sip.address import Address
from proxy.sip.header_ids import SESSION_EXPIRES
from proxy.sip.message import Message

STATE_EARLY = int(DialogState.EARLY)
STATE_ANSWERED = int(DialogState.CONFIRMED_NA)
EMPTY_BYTES = b""
_MAX_RECENT_ANSWERS = 4_096
# the calls in which this server may send a re-INVITE
_FLAGS_NEEDING_AGREED_TIMER = FLAGS_NEEDING_STORED_SDP | FLAG_USES_MEDIA_RELAY | FLAG_HAS_BRIDGE_STATE


class ForkTracker(ForkObserver):
    """The part of dialog tracking that handles a fork's events."""

    # set by `CallTracker.connect`
    late_answers: LateAnswerHandler
    bridged_calls: BridgedCallHandler

    def __init__(self, worker: WorkerContext, dialog_tracker: DialogTracker, byes: ByeTracker) -> None:
        self.worker, self.dialog_tracker, self.byes = worker, dialog_tracker, byes
        self.trusted_addresses = worker.features[GatewayAndTrustedAddresses]
        self._ringing_callers = RingingCallers(worker, dialog_tracker)
        self.pid = 0  # this worker's PID, which marks the calls in setup that it owns
        self.stores_sdp = False  # True if the policy transfers calls, which needs the latest SDP
        # the Via branch, To tag and payer of gateways' answers, in case another follows after the call has ended
        self.recent_answers: deque[tuple[bytes, bytes, bytes]] = deque(maxlen=_MAX_RECENT_ANSWERS)

    def on_branches_changed(self, fork: Fork) -> None:  # type: ignore[override]
        """Store an unanswered INVITE's current branches in its dialog record, so that another
        worker can take the call over. The call's setup timeout is extended too.
        """
        dialog = fork.forwarding.dialog
        if dialog is not None and not dialog.has_leg():
            dialog.extend_setup_deadline()
            self._identify_gateway_branches(fork, dialog)
            store_pending_invite_state(dialog, fork, self.pid)
            if fork.cancelled:  # the record may be gone before the branches time out
                self._expect_late_answers(fork, dialog)
            if dialog.store.rules.replicated and dialog.store.may_lack_peer_changes():
                _send_100_trying_now(fork)

    def _identify_gateway_branches(self, fork: Fork, dialog: Dialog) -> None:
        for branch in fork.branches:
            if branch.destination is None or (branch.is_gateway and branch.failure_status):
                continue
            if leads_to_gateway(self.trusted_addresses, fork.forwarding, branch.target, branch.destination):
                branch.is_gateway = True
                store_callee_trunk(fork.forwarding, dialog, branch)

    def on_response(self, fork: BranchEventHandler, status: int, message: Message, branch: Branch) -> None:
        """Update the dialog from a response that is forwarded upstream."""
        forwarding, client = fork.forwarding, branch.client_transaction
        dialog = self.reload_dialog(fork) if forwarding is None else forwarding.dialog
        if dialog is None or client is None:
            return
        if dialog.has_leg() and message.cseq_method == "BYE":
            self.byes.on_forwarded_bye_result(forwarding, status, branch)
            return
        contact = EMPTY_BYTES if fork.response_rewriter is None else fork.response_rewriter.contact_set_by_policy
        if fork.group is not None and dialog.reload():
            dialog.update_or_retry(assign_callee, dialog.forward_key, message.to_tag)
        if not dialog.has_leg():
            self._on_initial_response(dialog, fork, branch, message, contact)
        if message.status < 200 or forwarding is None:
            return
        if dialog.has_leg():
            to_gateway = dialog.recipient().is_gateway()
            if to_gateway and not has_reached_recipient(forwarding, dialog, branch):
                return
            self._apply_target_refresh(forwarding, contact or remote_target(message), branch.responder_address)
            if message.cseq_method in ("INVITE", "UPDATE") and (
                self.stores_sdp or dialog.has_flag(_FLAGS_NEEDING_AGREED_TIMER)
            ):
                timer = encode_agreed_timer(message, dialog.from_caller, self.worker.wall)
                store_agreed_timer(dialog, timer)
            if dialog.has_bridge_state() or dialog.has_flag(FLAG_HAS_SESSION_TIMER):
                self.bridged_calls.on_session_updated(dialog, forwarding.message, message)
        if dialog.has_flag(FLAGS_NEEDING_STORED_SDP):
            sender = dialog.sender() if dialog.has_leg() else dialog.find_party(message.to_tag, True)
            if sender is not None:
                sender.update(
                    put_exchanged_sdp, extract_sdp_to_store(forwarding.message), extract_sdp_to_store(message)
                )

    def _on_initial_response(
        self, dialog: Dialog, fork: BranchEventHandler, branch: Branch, message: Message, contact: bytes
    ) -> None:
        """Update the dialog record from a 1xx or 2xx to the initial INVITE. `contact` is the
        callee's Contact if it was rewritten, and otherwise empty.
        """
        forwarding, client = fork.forwarding, branch.client_transaction
        assert client is not None
        destination = client.address
        listener: Address = self.worker.server_identity.listeners[client.listener]
        socket = listener.hostport_with_uri_params
        flags = LEG_FLAG_CALLEE_IS_EXTERNAL if is_gateway_or_rewritten_request_uri(forwarding, branch.target) else 0
        if branch.is_gateway:
            flags |= LEG_FLAG_GATEWAY
        cdr_flags = flags
        if len(branch.target.aor) == 0:  # the caller has written To, so it must not make this leg a user's
            flags |= LEG_FLAG_CALLEE_IS_EXTERNAL
        if forwarding is None:  # the callee retransmits its 2xx
            self._follow_caller(fork, dialog)
        elif forwarding.authenticated_caller and message.status < 200 and dialog.state < STATE_EARLY:
            self._ringing_callers.watch(fork)  # type: ignore[arg-type]
        if message.status < 200:
            dialog.on_provisional(
                message, socket, destination.hostport_with_uri_params, contact, branch.responder_address, flags
            )
        else:
            if forwarding is not None:
                set_callee_cdr_fields(dialog, self.trusted_addresses, forwarding, branch.target, destination, cdr_flags)
                set_invoice_numbers(dialog, forwarding, not branch.failure_status)
                if branch.is_gateway and branch.failure_status and (user := self.late_answers.find_forwarder(branch)):
                    dialog.queue_optional_field_for_next_write(FORWARDED_BY_FIELD, user)
            if self.stores_sdp:
                flags |= LEG_FLAG_STORE_SDP
            if (self.stores_sdp or dialog.has_flag(_FLAGS_NEEDING_AGREED_TIMER)) and message.has(SESSION_EXPIRES):
                timer = encode_agreed_timer(message, True, self.worker.wall)
                dialog.queue_optional_field_for_next_write(AGREED_TIMER_FIELD, timer)
            remove_pending_invite_on_next_write(dialog)
            if forwarding is not None and isinstance(fork, Fork) and (len(fork.branches) > 1 or fork.group):
                stage_pending_cancels(dialog, fork, branch)
            dialog.on_answer(
                message, socket, destination.hostport_with_uri_params, contact, branch.responder_address, flags
            )
            if has_privacy_header(message):
                store_callee_privacy(dialog, message)
        # resent with credentials and a higher CSeq
        if fork.original_cseq and branch.outgoing_cseq > (received_cseq := read_original_cseq(fork.original_cseq)):
            store_cseq_offset_of_initial_invite(dialog, message.to_tag, received_cseq, branch.outgoing_cseq)
        if branch.is_gateway and message.status >= 200 and forwarding is not None:
            fork.answered_tag = message.to_tag
            payer = dialog.get_optional_field(FORWARDED_BY_FIELD) or forwarding.authenticated_caller
            self.recent_answers.append((branch.via_branch, fork.answered_tag, payer))
            if not dialog.is_live or dialog.store.commit_retry_queue:
                self.hang_up_if_ended(dialog, message.to_tag)
        elif branch.is_gateway and message.status >= 200:
            on_answer_retransmitted(dialog)

    def hang_up_if_ended(self, dialog: Dialog, tag: bytes) -> None:
        """Send BYE to a gateway whose 2xx has crossed the caller's BYE, once that 2xx is in the record."""
        if dialog.store.commit_retry_queue.has_changes(dialog.key):
            dialog.store.queue_commit_retry(partial(self.hang_up_if_ended, dialog, tag))
        elif not dialog.is_live and require_bye_after_answer(dialog, tag):
            self.byes.sender.send_pending_byes(dialog)

    def _follow_caller(self, fork: ResponseContext, dialog: Dialog) -> None:
        """Send the final response to an INVITE to the caller's new address, if it has one."""
        redirect_transaction(fork.server_transaction, find_moved_party(self.worker, dialog.caller), True)

    def _apply_target_refresh(self, forwarding_state: ForwardingState, contact: bytes, nat_address: bytes) -> None:
        """Store both parties' new Contacts in the dialog record after a 2xx to a re-INVITE or
        UPDATE (a target refresh). `contact` and `nat_address` are those of the responder.
        """
        dialog = forwarding_state.dialog
        if dialog is None:
            return
        sender_contact = remote_target(forwarding_state.message)
        sender_address = sender_nat_address(sender_contact, forwarding_state.message, forwarding_state.source)
        sender_contact = (
            contact_uri_set_by_policy(forwarding_state.pending_header_changes, self.worker.server_identity)
            or sender_contact
        )
        if forwarding_state.is_sender_unverified:
            sender_contact = EMPTY_BYTES
        if dialog.has_flag(FLAG_SPIRALLED):  # only the first pass sees the sender, and only the last one the responder
            if forwarding_state.message.via_count > 1 and sender_contact == dialog.sender().contact:
                sender_contact = EMPTY_BYTES
            if b";did=" + dialog.did in b",".join(forwarding_state.get_remaining_routes()):
                contact = EMPTY_BYTES
        refresh_targets(dialog, (sender_contact, sender_address), (contact, nat_address))
        if dialog.has_bridge_state():
            self.bridged_calls.on_target_refresh(dialog, sender_contact, sender_address)

    def on_fork_succeeded(self, fork: Fork) -> None:  # type: ignore[override]
        """Remember in `fork` which dialog it belongs to, after the first 2xx to its INVITE.

        Only the dialog's key and ID are kept, so that the `Dialog` object can be freed. They are
        enough to find the dialog again if further 2xx responses arrive within 64*T1.
        """
        dialog = fork.forwarding.dialog
        if dialog is not None and not dialog.has_leg():
            fork.dialog_key, fork.dialog_id = dialog.key, dialog.did
            self._expect_late_answers(fork, dialog)

    def reload_dialog(self, fork: BranchEventHandler) -> Dialog | None:
        """Look up a fork's dialog again when another 2xx to its INVITE arrives. Return None if the
        dialog record is gone.
        """
        dialog = self.dialog_tracker.get_dialog(fork.dialog_key) if fork.dialog_key else None
        if dialog is None or dialog.did != fork.dialog_id:
            return None
        dialog.cancelled = fork.cancelled
        return dialog

    def on_all_branches_failed(self, fork: Fork, best_branch: Branch | None) -> None:  # type: ignore[override]
        """Update the dialog record after all branches of an initial INVITE or a BYE have failed.
        `best_branch` is the one with the best failure response.
        """
        forwarding = fork.forwarding
        dialog = forwarding.dialog
        if dialog is None:
            return
        if not dialog.has_leg():
            if dialog.staged_optional_fields is None and best_branch is not None and not fork.cancelled:
                dialog.staged_optional_fields = record_branch_failure(forwarding, best_branch)
            # If this worker crashes before it forwards the failure, the callee retransmits it with
            # the shifted CSeq, which only the setup state can translate.
            if not fork.original_cseq:
                remove_pending_invite_on_next_write(dialog)
            self._follow_caller(fork, dialog)
            end_dialog_with_final_response(dialog, fork)
            if fork.server_transaction.address.flow:
                hold_failure_response(self.worker, dialog, fork.server_transaction.address)
            if dialog.has_flag(FLAG_TIMED_OUT_WHILE_NODE_ISOLATED):
                confirm_ended_call(dialog, fork)
            self._expect_late_answers(fork, dialog)
        elif forwarding.message.method == "BYE" and best_branch is not None:
            if best_branch.response is None and best_branch.status == STATUS_FLOW_FAILED:
                dialog.recipient().update_or_retry(defer_undelivered_bye, forwarding.message.cseq)
            status = 408 if best_branch.response is None else best_branch.status
            self.byes.on_forwarded_bye_result(forwarding, status, best_branch)

    def on_branch_ended(self, fork: Fork, branch: Branch, message: Message | None) -> None:  # type: ignore[override]
        """End the early dialog of a rejected or cancelled branch while the fork continues.

        BLF and call pickup depend on this.
        """
        dialog = fork.forwarding.dialog
        if dialog is None or dialog.has_leg():
            return
        store_pending_invite_state(dialog, fork, self.pid)
        if not dialog.callees:
            return
        store = dialog.store
        if store.rules.is_anycast_cluster and message is None and not branch.has_provisional_response:
            payload = store.read_record(dialog.key)[0]
            if payload is not None and is_ringing_via_another_node(DialogView(dialog.key, payload), [branch]):
                return
        tag = EMPTY_BYTES if message is None else message.to_tag
        dialog.update_or_retry(end_early_dialogs_of_callee, tag, branch_contact_and_destination(branch), store.wall_ms)

    def on_fork_discarded(self, fork: Fork) -> None:  # type: ignore[override]
        """Keep a gateway from answering a dropped fork's INVITE without a record (rule R31).

        The call may only seem to have been answered through a peer, because of an ACK or a BYE in an early dialog.
        """
        dialog = fork.forwarding.dialog
        if dialog is None or fork.is_in_dialog:
            return
        self._expect_late_answers(fork, dialog)
        call = self.dialog_tracker.get_dialog(dialog.key)
        if call is None or (call.did == dialog.did and not call.is_live):
            cancel_ringing_branches(fork)

    def may_be_late_answer(self, fork: BranchEventHandler, response: Message) -> bool:
        """Return False if a gateway's 2xx is certainly the answer of its call, or a retransmission of that."""
        if fork.forwarding is None:
            return response.to_tag != fork.answered_tag
        dialog = fork.forwarding.dialog
        return dialog is not None and (not dialog.is_current() or dialog.state >= STATE_ANSWERED)

    def hang_up_late_answer(self, fork: Fork, branch: Branch, response: Message) -> bool:  # type: ignore[override]
        """Hang up a gateway whose 2xx no live call can take. Return False if the 2xx is to be forwarded."""
        return bool(self.late_answers.on_branch_answer(fork, branch, response))

    def hang_up_stray_answer(self, response: Message, source: Address, listener: int, has_failed: bool) -> bool:
        """Hang up a gateway's late 2xx whose transaction is gone or `has_failed`. Return False to forward the 2xx."""
        return bool(self.late_answers.on_stray_answer(response, source, listener, has_failed))

    def _expect_late_answers(self, fork: Fork, dialog: Dialog) -> None:
        for branch in fork.branches:
            if branch.is_gateway and not 200 <= branch.status < 300:
                self.late_answers.remember_attempt(fork, dialog, branch)


def _send_100_trying_now(fork: Fork) -> None:
    """Send 100 Trying at once to stop the caller's INVITE retransmissions. A retransmission could
    reach a cluster peer that lacks the dialog record and would route the INVITE again.
    """
    if isinstance(fork.owner, ServerRequest) and not fork.server_transaction.datagram:
        fork.owner.send_response(100, b"Trying", b"", b"")


def put_exchanged_sdp(party: Party, own_sdp: bytes, other_sdp: bytes) -> bool:
    """Record the SDP of a party and of its peer, for server-generated re-INVITEs. Return False if both are empty."""
    party.sdp, party.other.sdp = own_sdp or party.sdp, other_sdp or party.other.sdp
    return bool(own_sdp or other_sdp)
