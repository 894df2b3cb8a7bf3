"""Dialog tracking hooks for forwarded requests and responses.

The routing code reports initial INVITEs, in-dialog requests and their responses here, including
messages that are forwarded statelessly after a worker crash (rule R4 in ARCHITECTURE.md).
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Any

import cython

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.core.branch import CHALLENGE_STATUSES, Branch, BranchEventHandler
from proxy.core.context import WorkerContext
from proxy.core.cseq import copy_response_with_cseq
from proxy.core.forwarding import ForwardingState
from proxy.core.header_changes import contact_uri_set_by_policy
from proxy.core.hooks import DialogObserver
from proxy.core.loop_detection import original_via_branch_of_spiral
from proxy.core.privacy import asks_for_identity_privacy, has_privacy_header, is_anonymous_uri
from proxy.core.reject_reasons import record_branch_failure
from proxy.dialog.deadlines import FLAGS_NEEDING_STORED_SDP, KEEPALIVE_FLAGS
from proxy.dialog.decoded import DialogRecord, decode_dialog_record
from proxy.dialog.dialog import Dialog
from proxy.dialog.ended_call import extract_user_at_host
from proxy.dialog.last_seen import on_answer_retransmitted
from proxy.dialog.layout import (
    ANSWERED_MS_OFFSET,
    END_REASON_OFFSET,
    FLAG_CALLER_ANONYMOUS,
    FLAG_CALLER_AUTHENTICATED,
    FLAG_CALLER_IS_GATEWAY,
    FLAG_CALLER_TLS_VERIFIED,
    FLAG_GATEWAY_BYE_PENDING,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_SPIRALLED,
    FLAG_STORE_CALLER_SDP,
    FLAGS_OFFSET,
    INVITE_CSEQ_OFFSET,
    LEG_ANSWERED_MS_OFFSET,
    LEG_COUNT_OFFSET,
    LEG_FLAG_CALLEE_IS_EXTERNAL,
    LEG_FLAG_GATEWAY,
    LEG_FLAG_STORE_SDP,
    LIFETIME_S_OFFSET,
    OWNER_NODE_OFFSET,
    SHARING_TAG_INDEX,
    STATE_OFFSET,
)
from proxy.dialog.legs import has_gateway_party, is_gateway_party
from proxy.dialog.nat import caller_nat_address, sender_nat_address
from proxy.dialog.record import dialog_key, format_dialog_id, replace_dialog_field
from proxy.dialog.route_set import remote_target
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.transitions import extract_sdp_to_store
from proxy.dialog.validation import Validity, remote_target_and_route_set, validate_in_dialog_request
from proxy.errors import BadMessage
from proxy.features.dialog_tracking.admission import (
    DialogTableReserve,
    admit_untracked_call,
    goes_to_gateway,
    is_emergency_call,
)
from proxy.features.dialog_tracking.callee_fields import is_gateway_or_rewritten_request_uri, set_callee_cdr_fields
from proxy.features.dialog_tracking.cseq import (
    add_safety_margin_to_bye_cseq,
    restore_refer_event_id,
    restore_response_cseq,
    store_cseq_offset_of_initial_invite,
    translate_in_dialog_request_cseq,
)
from proxy.features.dialog_tracking.early_legs import (
    branch_contact_and_destination,
    end_early_dialogs_of_callee,
    is_ringing_via_another_node,
    mark_legs_lost_in_worker_crash,
)
from proxy.features.dialog_tracking.gateway_byes import (
    confirm_end,
    is_hang_up,
    require_bye_after_answer,
    require_own_byes,
)
from proxy.features.dialog_tracking.gateway_legs import (
    exhausts_cseq,
    has_reached_recipient,
    identify_sender,
    leads_to_gateway,
    route_by_record,
    store_callee_trunk,
    store_caller_trunk,
)
from proxy.features.dialog_tracking.identity import store_callee_privacy, store_caller_id_headers
from proxy.features.dialog_tracking.ring_timeout import on_487_without_caller_cancel
from proxy.features.dialog_tracking.setup_state import (
    end_dialog_with_final_response,
    find_stored_branch,
    remove_pending_invite_on_next_write,
    store_pending_invite_state,
)
from proxy.features.dialog_tracking.stateless_responses import track_stateless_response
from proxy.features.dialog_tracking.unreplicated import (
    apply_cseq_offset_stored_in_route,
    guess_branches_to_cancel,
    mark_answered_if_2xx_was_missed,
    recover_unreplicated_dialog,
)
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.features.topology_hiding.glare import reject_conflicting_in_dialog_request
from proxy.limits.bounds import MAX_CSEQ_TO_GATEWAY, MAX_DIALOG_URI_BYTES
from proxy.limits.counters import DIALOGS_NOT_CREATED_TABLE_FULL
from proxy.registrar.lookup import Target
from proxy.shm.little_endian import put_u32
from proxy.shm.named_values import encode_pairs
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC
from proxy.sip.address import Address
from proxy.sip.header_ids import DIVERSION, FROM, HISTORY_INFO, P_ASSERTED_IDENTITY, REMOTE_PARTY_ID, TO
from proxy.sip.headers import parse_name_addr
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64

STATE_UNCONFIRMED = int(DialogState.UNCONFIRMED)
STATE_ANSWERED = int(DialogState.CONFIRMED_NA)
STATE_DELETED = int(DialogState.DELETED)
EMPTY_BYTES = b""
END_REASON_FAILED = int(EndReason.FAILED)
END_REASON_CANCELLED = int(EndReason.CANCELLED)
_MAX_RECENT_ANSWERS = 4_096
_MAX_PENDING_BYES = 4_096  # beyond this, the oldest no longer takes precedence over a failed ping
_SUBSCRIPTION_METHODS = ("NOTIFY", "SUBSCRIBE", "REFER")
# result of `BridgeManager.on_in_dialog_request` for a request that is forwarded normally
_BRIDGE_RESULT_FORWARD_NORMALLY = 1


def set_dialog_tracker(worker: WorkerContext, tracker: DialogTracker | None) -> None:
    """Enable dialog tracking for a worker, or disable it if `tracker` is None."""
    worker.dialog_tracker = tracker
    worker.features[CallTracker] = None if tracker is None else CallTracker(worker, tracker)


class CallTracker(DialogObserver):
    """Updates dialog records from the requests and responses that one worker forwards.

    `forwarding.dialog` is the dialog that a request creates or belongs to.
    """

    def __init__(self, worker: WorkerContext, dialog_tracker: DialogTracker) -> None:
        self.worker = worker
        self.dialog_tracker = dialog_tracker
        self.toll_fraud_protected_addresses = worker.features[GatewayAndTrustedAddresses]
        self.stores_sdp = False  # True if the policy transfers calls, which needs the latest SDP
        self.bridged_calls: Any = None  # the manager of bridged (transferred or parked) calls
        # the `CallSetupFailover`, if this worker resumes calls in setup
        self.call_setup_takeover: Any = None
        self.pid = 0  # this worker's PID, which marks the calls in setup that it owns
        # arrival times by dialog key, oldest first; see `has_pending_bye`
        self._pending_byes: dict[bytes, float] = {}
        self._table_reserve = DialogTableReserve(dialog_tracker.store)
        self._calls_before_reserve = 0
        # the Via branch, To tag and payer of gateways' answers, in case another follows after the call has ended
        self.recent_answers: deque[tuple[bytes, bytes, bytes]] = deque(maxlen=_MAX_RECENT_ANSWERS)

    # -- requests ---------------------------------------------------------------------------------

    def on_initial_invite(self, request: Any) -> None:
        """Prepare to take the call over if another worker or node has already forwarded this INVITE.

        The policy's `relay()` calls then restore the branches that are stored in the dialog record,
        instead of creating new ones.
        """
        if self.call_setup_takeover is not None:
            invite = request
            message = invite.message
            dialog = self.dialog_tracker.get_dialog(dialog_key(message.call_id, message.from_tag))
            if dialog is not None:
                self.call_setup_takeover.attach_recovery_state_to_invite(request, dialog)

    def before_forward(self, forwarding_state: ForwardingState, targets: list[Target] | None) -> int:
        """Create or update the dialog record of a request that is about to be forwarded. Return 0
        to allow the request, or the status code with which to reject it.
        """
        if len(forwarding_state.message.to_tag) > 0:
            dialog = self.find_dialog(forwarding_state)
            if dialog is not None:
                return self.on_in_dialog_request(forwarding_state, dialog)
            if forwarding_state.dialog_id:
                apply_cseq_offset_stored_in_route(self.dialog_tracker, forwarding_state)
            return 0
        if not forwarding_state.is_invite or not forwarding_state.adds_record_route:
            return 0
        rules = self.dialog_tracker.store.rules
        if forwarding_state.dialog is None and not rules.tracks_all_calls:
            return 0
        if (
            _prevents_own_bye(forwarding_state.message)
            and goes_to_gateway(forwarding_state, targets)
            and not is_emergency_call(forwarding_state)
        ):
            raise BadMessage("CSeq too high, or From or To too long")
        if self.create_dialog(forwarding_state, 0, 0, EMPTY_BYTES):
            if forwarding_state.pending_header_changes is not None:
                self._store_rewritten_headers(forwarding_state)
            if asks_for_identity_privacy(forwarding_state.message, forwarding_state.pending_header_changes) or (
                self.stores_sdp and _has_identity_headers(forwarding_state.message)
            ):
                store_caller_id_headers(forwarding_state)
            return 0
        needs_record = rules.refuse_when_full or goes_to_gateway(forwarding_state, targets)
        return 0 if admit_untracked_call(forwarding_state, needs_record) else 503

    def create_dialog(self, forwarding_state: ForwardingState, flags: int, lifetime_s: int, sharing_tag: bytes) -> bool:
        """Create the dialog record for an initial INVITE; return False if the table is full."""
        if forwarding_state.dialog is not None:  # created earlier for a profile, media relay or transfer
            if flags or lifetime_s or sharing_tag:
                forwarding_state.dialog.edit_encoded_record(
                    partial(_with_dialog_options, flags, lifetime_s, sharing_tag)
                )
            return True
        message = forwarding_state.message
        if message.via_count > 1:
            # a spiral: the dialog created on the first pass covers this pass too
            first_branch = original_via_branch_of_spiral(forwarding_state)
            outer_dialog = (
                self.dialog_tracker.find_dialog_created_by_invite(message, first_branch) if first_branch else None
            )
            if outer_dialog is not None and outer_dialog.is_live:
                forwarding_state.dialog_id = outer_dialog.did
                outer_dialog.edit_encoded_record(partial(_with_dialog_options, FLAG_SPIRALLED, 0, EMPTY_BYTES))
                return True
        if self._calls_before_reserve <= 0:
            self._calls_before_reserve = self._table_reserve.count_calls_before_reserve()
        self._calls_before_reserve -= 1
        if self._calls_before_reserve < 0 and not self._table_reserve.has_share(forwarding_state):
            self.worker.counters.add(DIALOGS_NOT_CREATED_TABLE_FULL, 1)
            return False
        dialog = self._create_record(forwarding_state, flags, lifetime_s, sharing_tag)
        if dialog is None:
            return False
        forwarding_state.dialog_id = dialog.did
        forwarding_state.dialog = dialog
        if self._calls_before_reserve < 0:
            self._table_reserve.add_call(forwarding_state, dialog.key)
        if get_u32(dialog.encoded_record, FLAGS_OFFSET) & FLAG_CALLER_IS_GATEWAY:
            store_caller_trunk(forwarding_state, dialog)
        return True

    def _create_record(
        self, forwarding_state: ForwardingState, flags: int, lifetime_s: int, sharing_tag: bytes
    ) -> Dialog | None:
        message, source = forwarding_state.message, forwarding_state.source
        listener: Address = self.worker.server_identity.listeners[forwarding_state.listener]
        nat_address = caller_nat_address(message, source)
        if source.tls_server_name and self.toll_fraud_protected_addresses.is_trusted_source(source):
            flags |= FLAG_CALLER_TLS_VERIFIED
        account = forwarding_state.authenticated_caller
        if account:
            flags |= _caller_identity_dialog_flags(forwarding_state)
            account = EMPTY_BYTES if flags & FLAG_CALLER_AUTHENTICATED else encode_pairs([(b"account", account)])
        elif self.toll_fraud_protected_addresses.is_trusted_source(source):
            flags |= FLAG_CALLER_IS_GATEWAY
        if self.stores_sdp:
            flags |= FLAG_STORE_CALLER_SDP
        return self.dialog_tracker.create(
            message,
            listener.hostport_with_uri_params,
            flags,
            lifetime_s,
            source.hostport_with_uri_params,
            nat_address,
            sharing_tag,
            account,
        )

    def _store_rewritten_headers(self, forwarding_state: ForwardingState) -> None:
        """Store the Contact, From and To that the callee sees, if the policy changed them."""
        changes, dialog = forwarding_state.pending_header_changes, forwarding_state.dialog
        if changes is None or dialog is None:
            return
        contact = contact_uri_set_by_policy(changes, self.worker.server_identity)
        if not contact and not forwarding_state.headers_before_rewrite:
            return
        uris = [
            parse_name_addr(changes.new_header_value(header)).uri
            if header in forwarding_state.headers_before_rewrite
            else EMPTY_BYTES
            for header in (FROM, TO)
        ]
        if contact or uris[0] or uris[1]:
            dialog.store_rewritten_uris(contact, uris[0], uris[1])

    def find_dialog(self, forwarding_state: ForwardingState) -> Dialog | None:
        """Return the dialog that a request belongs to, or None if there is none. If the request
        carries this server's dialog ID (`forwarding_state.dialog_id`), only the dialog with that ID
        matches.
        """
        if forwarding_state.dialog is None:
            dialog = self.dialog_tracker.match_dialog(forwarding_state.message, forwarding_state.dialog_id)
            if dialog is None and forwarding_state.dialog_id:
                dialog = recover_unreplicated_dialog(self.dialog_tracker, forwarding_state)
            elif dialog is not None and dialog.encoded_record[STATE_OFFSET] < STATE_ANSWERED:
                mark_answered_if_2xx_was_missed(dialog, forwarding_state.message.method)
            forwarding_state.dialog = dialog
        return forwarding_state.dialog

    def on_in_dialog_request(self, forwarding_state: ForwardingState, dialog: Dialog) -> int:
        """Track an in-dialog request; return 0, or 481 if the dialog has already ended.

        A BYE is allowed even in an ended dialog, because the worker that forwarded the first BYE
        may have crashed before sending it. Requests of a subscription are allowed too, because a
        subscription can outlive the call (RFC 5057 §4). The usual case is the subscription that a
        REFER creates.
        """
        if forwarding_state.topology_hiding_state is not None and forwarding_state.topology_hiding_state.is_b2bua:
            reject_conflicting_in_dialog_request(forwarding_state, dialog)
        method = forwarding_state.message.method
        if method == "NOTIFY" and dialog.callee_leg_offset >= 0:
            restore_refer_event_id(forwarding_state, dialog)
        has_gateway = has_gateway_party(dialog.encoded_record, dialog.callee_leg_offset)
        if has_gateway:
            identify_sender(forwarding_state, dialog)
            if method == "BYE" and not dialog.is_live and not forwarding_state.is_sender_unverified:
                confirm_end(dialog, dialog.from_caller)
        if get_u32(dialog.encoded_record, FLAGS_OFFSET) & FLAG_HAS_BRIDGE_STATE and dialog.callee_leg_offset >= 0:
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
            if get_u32(dialog.encoded_record, FLAGS_OFFSET) & KEEPALIVE_FLAGS:
                self._remember_pending_bye(dialog)
        elif method in _SUBSCRIPTION_METHODS or dialog.is_live or not dialog.store.rules.rejects_requests_after_end:
            dialog.on_in_dialog_request(forwarding_state.message)
        else:
            return 481
        if dialog.callee_leg_offset >= 0:
            translate_in_dialog_request_cseq(forwarding_state, dialog)
        if method == "BYE" and self.dialog_tracker.store.rules.replicated and self.peers_may_have_unreplicated_calls():
            add_safety_margin_to_bye_cseq(forwarding_state, dialog)
        return 0

    def _on_bridged_request(self, forwarding_state: ForwardingState, dialog: Dialog) -> int:
        """Pass a request to `BridgeManager.on_in_dialog_request` and return its result."""
        message, partner = forwarding_state.message, self.bridged_calls.find_dialog_bridged_to(dialog)
        if message.method != "BYE":
            if partner is not None and exhausts_cseq(partner, message.cseq):
                raise BadMessage("CSeq too high")
        elif forwarding_state.is_sender_unverified and require_own_byes(dialog, 0, True, False):
            self._send_pending_byes(dialog)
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
            if (
                dialog is not None
                and has_gateway_party(dialog.encoded_record, dialog.callee_leg_offset)
                and is_hang_up(forwarding_state, dialog)
            ):
                reason = EndReason.DOWNSTREAM_BYE if dialog.from_caller else EndReason.UPSTREAM_BYE
                self.bridged_calls.in_dialog_sender.end_call(dialog, reason)

    # -- fork events ------------------------------------------------------------------------------

    def on_branches_changed(self, fork: BranchEventHandler) -> None:
        """Store an unanswered INVITE's current branches in its dialog record, so that another
        worker can take the call over. The call's setup timeout is extended too.
        """
        dialog = fork.forwarding.dialog
        if dialog is not None and dialog.callee_leg_offset < 0:
            dialog.extend_setup_deadline()
            self._identify_gateway_branches(fork, dialog)
            store_pending_invite_state(dialog, fork, self.pid)
            if self.dialog_tracker.store.rules.replicated and self.peers_may_have_unreplicated_calls():
                _send_100_trying_now(fork)

    def _identify_gateway_branches(self, fork: Any, dialog: Dialog) -> None:
        for branch in fork.branches:
            if branch.destination is None or (branch.is_gateway and branch.failure_status):
                continue
            if leads_to_gateway(
                self.toll_fraud_protected_addresses, fork.forwarding, branch.target, branch.destination
            ):
                branch.is_gateway = True
                store_callee_trunk(fork.forwarding, dialog, branch)

    def may_be_late_answer(self, fork: BranchEventHandler, response: Message) -> bool:
        """Return False if a gateway's 2xx is certainly the answer of its call, or a retransmission of that."""
        if fork.forwarding is None:
            return response.to_tag != fork.answered_tag
        dialog = fork.forwarding.dialog
        if dialog is None:
            return False
        record = dialog.store.table.read(dialog.key)
        return record is None or record != dialog.encoded_record or record[STATE_OFFSET] >= STATE_ANSWERED

    def hang_up_late_answer(self, fork: BranchEventHandler, branch: Branch, response: Message) -> bool:
        """Hang up a gateway whose 2xx no live call can take. Return False if the 2xx is to be forwarded."""
        return bool(self.bridged_calls.in_dialog_sender.late_answers.on_branch_answer(fork, branch, response))

    def hang_up_stray_answer(self, response: Message, source: Address, listener: int, has_failed: bool) -> bool:
        """Do what `hang_up_late_answer` does for a 2xx without a transaction, or whose transaction `has_failed`."""
        return bool(
            self.bridged_calls.in_dialog_sender.late_answers.on_stray_answer(response, source, listener, has_failed)
        )

    def _expect_late_answers(self, fork: Any, dialog: Dialog) -> None:
        for branch in fork.branches:
            if branch.is_gateway and not 200 <= branch.status < 300:
                self.bridged_calls.in_dialog_sender.late_answers.remember_attempt(fork, dialog, branch)

    def is_call_owned_by_other_worker_or_node(self, fork: BranchEventHandler) -> bool:
        """Return True if another worker or node has taken over the unanswered INVITE that `fork` forwards."""
        return self.call_setup_takeover is not None and self.call_setup_takeover.must_stop_handling_invite(fork)

    def has_peer_node_sent_final_response(self, fork: Any) -> bool:
        """Return True if the INVITE that `fork` forwards has already been answered, rejected or
        cancelled through another cluster node.
        """
        dialog, store = fork.forwarding.dialog, self.dialog_tracker.store
        if not store.rules.replicated or store.rules.is_anycast_cluster or fork.is_in_dialog or dialog is None:
            return False
        if fork.server_transaction.listener == LISTENER_ID_FOR_OWN_REQUESTS:
            return False  # a resumed transfer needs the 2xx again
        record = store.read_record(dialog.key)[0]
        if record is None or format_dialog_id(record) != dialog.did or get_u64(record, ANSWERED_MS_OFFSET):
            return True
        if record[STATE_OFFSET] != STATE_DELETED:
            return False
        reason = get_u16(record, END_REASON_OFFSET)
        # a call that this worker has cancelled, as for a transfer, still owes its caller the 487
        return reason == END_REASON_FAILED or (reason == END_REASON_CANCELLED and not dialog.cancelled)

    def should_delay_ring_timeout(self, fork: Any) -> bool:
        """Return True if a fork's ring timeout must not take effect now, because another cluster
        node may have seen the call answered or cancelled.
        """
        return self.call_setup_takeover is not None and self.call_setup_takeover.postpone_ring_timeout_until_487(fork)

    def on_487_response(self, fork: Any, branch: Branch) -> bool:
        """Handle a 487 for a branch that has no final status yet. Return True if the 487 results
        from a ring timeout on this node or a peer, and so must be treated as that timeout.
        """
        if fork.cancelled or not self.dialog_tracker.store.rules.replicated:
            return False
        return on_487_without_caller_cancel(fork, branch, self.peers_may_have_unreplicated_calls())

    def guess_cancel_targets_after_node_failure(self, forwarding_state: ForwardingState) -> list[tuple[Any, int]]:
        """Return the gateway branches to which to send a CANCEL whose INVITE is unknown here. An
        unreachable cluster peer may have forwarded that INVITE. The list is empty while all peers
        are in sync.
        """
        if not self.peers_may_have_unreplicated_calls():
            return []
        return guess_branches_to_cancel(
            self.dialog_tracker, self.toll_fraud_protected_addresses.gateways, forwarding_state
        )

    def peers_may_have_unreplicated_calls(self) -> bool:
        """Return True while a peer node may have calls that have not been replicated here."""
        return self.dialog_tracker.store.peer_replication_state() != PEERS_IN_SYNC

    def take_over_orphaned_call_setup(self, message: Message, data: bytes, source: Address, listener: int) -> bool:
        """Take over the unanswered call that a message belongs to from another worker or node.
        Return False if there is no such call.
        """
        return self.call_setup_takeover is not None and self.call_setup_takeover.take_over_on_response_or_cancel(
            message, data, source, listener
        )

    def are_responses_routed_to_anycast_peer(
        self, forwarding_state: ForwardingState, has_response: bool, unresponsive_branches: list[Branch]
    ) -> bool:
        """Return True if another anycast node is receiving the responses to an INVITE.

        That is assumed if the call was answered on the other node. If no response has arrived here
        (`has_response` is False), either of these signs is enough too:

        - The other node made the last update to the dialog.
        - The other node has seen ringing on one of `unresponsive_branches`, the branches
          for which this node has received no response.
        """
        dialog, store = forwarding_state.dialog, self.dialog_tracker.store
        if dialog is None or dialog.callee_leg_offset >= 0 or not store.rules.is_anycast_cluster:
            return False
        payload = store.read_record(dialog.key)[0]
        if payload is None or format_dialog_id(payload) != dialog.did:
            return False
        if get_u64(payload, ANSWERED_MS_OFFSET) > 0:
            return True
        if has_response or payload[STATE_OFFSET] == STATE_UNCONFIRMED:
            return False
        if payload[STATE_OFFSET] == STATE_DELETED or get_u16(payload, OWNER_NODE_OFFSET) != store.rules.node_id:
            return True
        return is_ringing_via_another_node(decode_dialog_record(dialog.key, payload), unresponsive_branches)

    def take_over_orphaned_invite(self, invite: Message) -> None:
        """Flag the callee legs of an INVITE that this worker takes over from a crashed worker or node.

        The transactions of these legs no longer exist, so each leg in the dialog record gets
        `LEG_FLAG_LOST_IN_CRASH`.
        """
        dialog = self.dialog_tracker.find_dialog_created_by_invite(invite, invite.branch)
        if dialog is not None:
            dialog.modify_record(mark_legs_lost_in_worker_crash)

    def on_response(self, fork: BranchEventHandler, status: int, message: Message | None, branch: Branch) -> None:
        """Update the dialog from a response that is forwarded upstream.

        `message` is None for a 2xx to a non-INVITE request, where the status is enough.
        """
        forwarding, client = fork.forwarding, branch.client_transaction
        if message is None:
            if forwarding.dialog is not None and forwarding.message.method == "BYE":
                self._on_forwarded_bye_result(forwarding, status, branch)
            return
        dialog = self.reload_dialog(fork) if forwarding is None else forwarding.dialog
        if dialog is None or client is None:
            return
        if dialog.callee_leg_offset >= 0 and message.cseq_method == "BYE":
            self._on_forwarded_bye_result(forwarding, status, branch)
            return
        contact = EMPTY_BYTES if fork.response_rewriter is None else fork.response_rewriter.contact_set_by_policy
        if dialog.callee_leg_offset < 0:
            self._on_initial_response(dialog, fork, branch, message, contact)
        if message.status < 200 or forwarding is None:
            return
        if dialog.callee_leg_offset >= 0:
            to_gateway = is_gateway_party(dialog.encoded_record, dialog.callee_leg_offset, not dialog.from_caller)
            if to_gateway and not has_reached_recipient(forwarding, dialog, branch):
                return
            self._apply_target_refresh(forwarding, contact or remote_target(message), branch.responder_address)
            if get_u32(dialog.encoded_record, FLAGS_OFFSET) & FLAG_HAS_BRIDGE_STATE:
                self.bridged_calls.store_exchanged_sdp(dialog, forwarding.message, message)
        if not get_u32(dialog.encoded_record, FLAGS_OFFSET) & FLAGS_NEEDING_STORED_SDP:
            return
        if dialog.from_caller:
            _store_dialog_sdp(dialog, message.to_tag, forwarding.message, message)
        else:
            _store_dialog_sdp(dialog, message.from_tag, message, forwarding.message)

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
        if message.status < 200:
            dialog.on_provisional(
                message, socket, destination.hostport_with_uri_params, contact, branch.responder_address, flags
            )
        else:
            if forwarding is not None:
                set_callee_cdr_fields(
                    dialog, self.toll_fraud_protected_addresses, forwarding, branch.target, destination, flags
                )
            if self.stores_sdp:
                flags |= LEG_FLAG_STORE_SDP
            remove_pending_invite_on_next_write(dialog)
            dialog.on_answer(
                message, socket, destination.hostport_with_uri_params, contact, branch.responder_address, flags
            )
            if has_privacy_header(message):
                store_callee_privacy(dialog, message)
        # resent with credentials and a higher CSeq
        if branch.outgoing_cseq > fork.original_cseq:
            store_cseq_offset_of_initial_invite(dialog, message.to_tag, fork.original_cseq, branch.outgoing_cseq)
        if branch.is_gateway and message.status >= 200 and forwarding is not None:
            fork.answered_tag = message.to_tag
            payer = dialog.get_optional_field(b"forwarded_by") or forwarding.authenticated_caller
            self.recent_answers.append((branch.via_branch, fork.answered_tag, payer))
            if dialog.encoded_record[STATE_OFFSET] == STATE_DELETED and require_bye_after_answer(
                dialog, message.to_tag
            ):
                self._send_pending_byes(dialog)
        elif branch.is_gateway and message.status >= 200:
            on_answer_retransmitted(dialog)

    def _remember_pending_bye(self, dialog: Dialog) -> None:
        if len(self._pending_byes) >= _MAX_PENDING_BYES:
            del self._pending_byes[next(iter(self._pending_byes))]
        self._pending_byes[dialog.key] = self.worker.now

    def has_pending_bye(self, dialog: Dialog) -> bool:
        """Return True if a party's BYE has been forwarded and has no final response yet.

        This is tracked only for calls with keepalive pings or a session timer. If those fail
        meanwhile, the BYE must still determine the call's end time and reason.
        """
        received_at = self._pending_byes.get(dialog.key)
        timeout_s = self.worker.transaction_layer.transaction_timeout_s
        return received_at is not None and self.worker.now - received_at <= timeout_s

    def on_response_overdue(self, forwarding_state: ForwardingState) -> None:
        """End a call with a gateway whose BYE gets no response, because a faulty BYE may never get one."""
        dialog = forwarding_state.dialog
        if (
            dialog is not None
            and forwarding_state.message.method == "BYE"
            and has_gateway_party(dialog.encoded_record, dialog.callee_leg_offset)
        ):
            self._on_forwarded_bye_result(forwarding_state, 408, None)

    def _on_forwarded_bye_result(self, bye: ForwardingState, status: int, branch: Branch | None) -> None:
        dialog = bye.dialog
        assert dialog is not None
        has_gateway = has_gateway_party(dialog.encoded_record, dialog.callee_leg_offset)
        has_arrived = has_gateway and branch is not None and has_reached_recipient(bye, dialog, branch)
        self.on_bye_result(dialog, bye.message.cseq, status, bye.is_sender_unverified, has_arrived)

    def on_bye_result(
        self, dialog: Dialog, cseq: int, status: int, is_sender_unverified: bool, has_arrived: bool
    ) -> None:
        """Handle the final status of a party's BYE. `has_arrived` is True if the response is the recipient's.

        The two flags matter only in a call with a gateway (gateway_byes.py).
        """
        record, leg = dialog.encoded_record, dialog.callee_leg_offset
        if not has_gateway_party(record, leg):
            self._apply_bye_status(dialog, cseq, status)
            return
        if not get_u64(record, leg + LEG_ANSWERED_MS_OFFSET):
            dialog.reload()  # the 2xx may have crossed the BYE
        is_unconfirmed = is_gateway_party(record, leg, not dialog.from_caller) and not (has_arrived and status < 300)
        needs_own_bye = is_sender_unverified or is_unconfirmed
        if needs_own_bye:
            needs_own_bye = require_own_byes(dialog, cseq, is_sender_unverified, is_unconfirmed)
        if get_u64(dialog.encoded_record, dialog.callee_leg_offset + LEG_ANSWERED_MS_OFFSET):
            self._apply_bye_status(dialog, cseq, status if status == 408 else 200)
        elif not is_sender_unverified and (has_arrived or not is_unconfirmed):
            self._apply_bye_status(dialog, cseq, status)
        if has_arrived and status < 300 and get_u32(dialog.encoded_record, FLAGS_OFFSET) & FLAG_GATEWAY_BYE_PENDING:
            confirm_end(dialog, not dialog.from_caller)
        # After a challenge, the sender has until the next sweep to repeat its BYE with credentials.
        if needs_own_bye and status not in CHALLENGE_STATUSES:
            self._send_pending_byes(dialog)

    def _send_pending_byes(self, dialog: Dialog) -> None:
        self.bridged_calls.in_dialog_sender.send_pending_byes(dialog.record())

    def _apply_bye_status(self, dialog: Dialog, cseq: int, status: int) -> None:
        """Record a BYE's final status, and end the other leg if the call is bridged."""
        if status >= 200 and get_u32(dialog.encoded_record, FLAGS_OFFSET) & KEEPALIVE_FLAGS:
            self._pending_byes.pop(dialog.key, None)
        if (
            dialog.on_bye_response(cseq, status)
            and get_u32(dialog.encoded_record, FLAGS_OFFSET) & FLAG_HAS_BRIDGE_STATE
        ):
            self.bridged_calls.end_other_leg(dialog)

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
        dialog.on_target_refresh(sender_contact, sender_address, contact, nat_address)
        if get_u32(dialog.encoded_record, FLAGS_OFFSET) & FLAG_HAS_BRIDGE_STATE:
            self.bridged_calls.on_target_refresh(dialog, sender_contact, sender_address)

    def on_fork_succeeded(self, fork: BranchEventHandler) -> None:
        """Remember in `fork` which dialog it belongs to, after the first 2xx to its INVITE.

        Only the dialog's key and ID are kept, so that the `Dialog` object can be freed. They are
        enough to find the dialog again if further 2xx responses arrive within 64*T1.
        """
        dialog = fork.forwarding.dialog
        if dialog is not None and dialog.callee_leg_offset < 0:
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

    def on_all_branches_failed(self, fork: BranchEventHandler, best_branch: Branch | None) -> None:
        """Update the dialog record after all branches of an initial INVITE or a BYE have failed.
        `best_branch` is the one with the best failure response.
        """
        forwarding = fork.forwarding
        dialog = forwarding.dialog
        if dialog is None:
            return
        if dialog.callee_leg_offset < 0:
            if dialog.staged_optional_fields is None and best_branch is not None and not fork.cancelled:
                dialog.staged_optional_fields = record_branch_failure(forwarding, best_branch)
            # If this worker crashes before it forwards the failure, the callee retransmits it with
            # the shifted CSeq, which only the setup state can translate.
            if not fork.original_cseq:
                remove_pending_invite_on_next_write(dialog)
            end_dialog_with_final_response(dialog, fork)
            self._expect_late_answers(fork, dialog)
        elif forwarding.message.method == "BYE" and best_branch is not None:
            status = 408 if best_branch.response is None else best_branch.status
            self._on_forwarded_bye_result(forwarding, status, best_branch)

    def on_branch_ended(self, fork: BranchEventHandler, branch: Branch, message: Message | None) -> None:
        """End the early dialog of a rejected or cancelled branch while the fork continues.

        BLF and call pickup depend on this.
        """
        dialog = fork.forwarding.dialog
        if dialog is None or dialog.callee_leg_offset >= 0:
            return
        store_pending_invite_state(dialog, fork, self.pid)
        if not dialog.encoded_record[LEG_COUNT_OFFSET]:
            return
        store = dialog.store
        if store.rules.is_anycast_cluster and message is None and not branch.has_provisional_response:
            payload = store.read_record(dialog.key)[0]
            if payload is not None and is_ringing_via_another_node(decode_dialog_record(dialog.key, payload), [branch]):
                return
        tag = EMPTY_BYTES if message is None else message.to_tag
        phone, now_ms = branch_contact_and_destination(branch), store.wall_ms
        dialog.modify_record(
            partial(end_early_dialogs_of_callee, to_tag=tag, contact_and_destination=phone, now_ms=now_ms)
        )

    # -- stateless forwarding ---------------------------------------------------------------------

    def before_stateless_forwarding(self, forwarding_state: ForwardingState) -> bool:
        """Apply dialog tracking to an ACK or CANCEL that is about to be forwarded statelessly.
        Return False if it must not be forwarded because this server is itself the callee, as for a
        parked call.
        """
        dialog = self.find_dialog(forwarding_state)
        if dialog is not None and dialog.callee_leg_offset >= 0:
            if get_u32(dialog.encoded_record, FLAGS_OFFSET) & FLAG_HAS_BRIDGE_STATE:
                if self.bridged_calls.absorb_ack_or_cancel_if_uas(forwarding_state, dialog):
                    return False
                if self.bridged_calls.rewrite_ack_or_cancel_for_other_leg(forwarding_state, dialog):
                    forwarding_state.follows_record = True
                    return True
            if forwarding_state.dialog_id and has_gateway_party(dialog.encoded_record, dialog.callee_leg_offset):
                route_by_record(forwarding_state, dialog)
            translate_in_dialog_request_cseq(forwarding_state, dialog)
        return True

    def on_ack_sent(self, forwarding_state: ForwardingState) -> None:
        """Record a forwarded ACK in its dialog.

        An ACK that carries this server's Route entry is known to acknowledge a 2xx. The ACK for a
        failure response cannot have that entry, because it repeats the Route headers of the INVITE.
        """
        dialog = forwarding_state.dialog
        if dialog is None:
            return
        # Only a peer can have seen a 2xx that is not in the record. Otherwise the caller has made the ACK up.
        is_proof = dialog.store.rules.replicated or not has_gateway_party(
            dialog.encoded_record, dialog.callee_leg_offset
        )
        dialog.on_ack(is_proof and len(forwarding_state.dialog_id) > 0)
        # SDP answer
        if get_u32(dialog.encoded_record, FLAGS_OFFSET) & FLAGS_NEEDING_STORED_SDP and forwarding_state.message.body:
            if dialog.from_caller:
                _store_dialog_sdp(dialog, forwarding_state.message.to_tag, forwarding_state.message, None)
            else:
                _store_dialog_sdp(dialog, forwarding_state.message.from_tag, None, forwarding_state.message)

    def restore_cseq_and_dialog_ids(self, response: Message) -> Message:
        """Restore the original CSeq, Call-ID and tags in a response that is forwarded without a
        transaction, and return it.
        """
        if (
            self.bridged_calls is not None
            and (translated := self.bridged_calls.rewrite_response_for_other_leg(response)) is not None
        ):
            message: Message = translated
            return message
        restored = restore_response_cseq(self.dialog_tracker, response)
        if restored is response and response.cseq_method == "INVITE":
            dialog = self.dialog_tracker.get_dialog(dialog_key(response.call_id, response.from_tag))
            if dialog is not None and find_stored_branch(dialog, response.branch) is not None:
                return copy_response_with_cseq(response, get_u32(dialog.encoded_record, INVITE_CSEQ_OFFSET))
        return restored

    def on_unmatched_response(self, response: Message) -> bool:
        """Handle a response that matches no transaction, in case it belongs to a bridged call.
        Return True if it was consumed.
        """
        return self.bridged_calls is not None and self.bridged_calls.on_unmatched_response(response)

    def on_stateless_response(self, response: Message, source: Address, listener: int) -> None:
        """Update the dialog after forwarding a response to INVITE, UPDATE or BYE statelessly."""
        if response.status > 100 and response.cseq_method in ("INVITE", "UPDATE", "BYE"):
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


def _prevents_own_bye(invite: Message) -> bool:
    """Return True if the dialog record of an INVITE would not let this server build a valid BYE."""
    longest_uri = max(invite.from_offsets[3] - invite.from_offsets[2], invite.to_offsets[3] - invite.to_offsets[2])
    return invite.cseq > MAX_CSEQ_TO_GATEWAY or longest_uri > MAX_DIALOG_URI_BYTES


def _send_100_trying_now(fork: Any) -> None:
    """Send 100 Trying at once to stop the caller's INVITE retransmissions. A retransmission could
    reach a cluster peer that lacks the dialog record and would route the INVITE again.
    """
    if fork.owner is not None and not fork.server_transaction.datagram:
        fork.owner.send_response(100, b"Trying", b"", b"")


def _with_dialog_options(flags: int, lifetime_s: int, sharing_tag: bytes, record: bytes) -> bytearray | None:
    """Return a copy of a dialog record with `flags` added and its lifetime and sharing tag set.
    Return None if that changes nothing.
    """
    draft = bytearray(replace_dialog_field(record, SHARING_TAG_INDEX, sharing_tag) if sharing_tag else record)
    put_u32(draft, FLAGS_OFFSET, get_u32(record, FLAGS_OFFSET) | flags)
    put_u32(draft, LIFETIME_S_OFFSET, lifetime_s or get_u32(record, LIFETIME_S_OFFSET))
    return None if draft == record else draft


def _caller_identity_dialog_flags(forwarding_state: ForwardingState) -> int:
    """Return the dialog record flag that describes an INVITE's From header.

    The result is `FLAG_CALLER_AUTHENTICATED` if From names the authenticated user,
    `FLAG_CALLER_ANONYMOUS` if From is anonymous, and otherwise 0.
    """
    uri = forwarding_state.message.from_uri
    if extract_user_at_host(uri) == forwarding_state.authenticated_caller:
        return FLAG_CALLER_AUTHENTICATED
    return FLAG_CALLER_ANONYMOUS if is_anonymous_uri(parse_uri(uri)) else 0


def _has_identity_headers(invite: Message) -> bool:
    """Return True if an INVITE has P-Asserted-Identity, Remote-Party-ID, Diversion or History-Info."""
    if invite.has(P_ASSERTED_IDENTITY) or invite.has(REMOTE_PARTY_ID):
        return True
    return invite.has(DIVERSION) or invite.has(HISTORY_INFO)


def _store_dialog_sdp(dialog: Dialog, tag: bytes, caller: Message | None, callee: Message | None) -> None:
    """Store the caller's and callee's SDP in the dialog, for server-generated re-INVITEs."""
    caller_sdp = b"" if caller is None else extract_sdp_to_store(caller)
    callee_sdp = b"" if callee is None else extract_sdp_to_store(callee)

    def edit(record: DialogRecord) -> bool:
        leg = record.find_callee(tag)
        if leg is None or not (caller_sdp or callee_sdp):
            return False
        record.caller.sdp = caller_sdp or record.caller.sdp
        leg.sdp = callee_sdp or leg.sdp
        return True

    dialog.modify_record(edit)
