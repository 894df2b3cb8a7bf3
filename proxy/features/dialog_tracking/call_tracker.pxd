cimport cython

from proxy.features.toll_fraud.protected cimport GatewayAndTrustedAddresses
from proxy.core.hooks cimport DialogObserver
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.ended_call cimport extract_user_at_host
from proxy.dialog.nat cimport caller_nat_address, sender_nat_address
from proxy.dialog.record cimport dialog_key, format_dialog_id
from proxy.dialog.route_set cimport remote_target
from proxy.dialog.rules cimport DialogTrackingSettings
from proxy.dialog.store cimport DialogStore
from proxy.dialog.transitions cimport extract_sdp_to_store
from proxy.dialog.tracker cimport DialogTracker
from proxy.dialog.validation cimport remote_target_and_route_set
from proxy.features.dialog_tracking.callee_fields cimport (
    is_gateway_or_rewritten_request_uri, set_callee_cdr_fields,
)
from proxy.features.dialog_tracking.cseq cimport (
    restore_refer_event_id,
    translate_in_dialog_request_cseq,
    restore_response_cseq,
)
from proxy.features.dialog_tracking.setup_state cimport (
    end_dialog_with_final_response, remove_pending_invite_on_next_write, store_pending_invite_state,
)
from proxy.dialog.legs cimport has_gateway_party, is_gateway_party
from proxy.features.dialog_tracking.gateway_legs cimport (
    exhausts_cseq, has_reached_recipient, identify_sender, leads_to_gateway, route_by_record, store_callee_trunk,
    store_caller_trunk,
)
from proxy.core.response_context cimport ResponseContext
from proxy.core.request cimport ServerRequest
from proxy.core.branch cimport Branch, BranchEventHandler
from proxy.core.header_changes cimport HeaderChanges, contact_uri_set_by_policy
from proxy.core.privacy cimport has_privacy_header, is_anonymous_uri, asks_for_identity_privacy
from proxy.core.forwarding cimport ForwardingState
from proxy.core.loop_detection cimport original_via_branch_of_spiral
from proxy.core.context cimport WorkerContext
from proxy.shm.named_values cimport encode_pairs
from proxy.shm.packed cimport get_u16, get_u32, get_u64
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri
from proxy.transaction.layer cimport Transaction

cdef int END_REASON_FAILED, STATE_UNCONFIRMED, STATE_ANSWERED, STATE_DELETED
cdef int ANSWERED_MS_OFFSET, FLAGS_OFFSET, LEG_COUNT_OFFSET, OWNER_NODE_OFFSET, STATE_OFFSET
cdef int FROM, TO, LEG_FLAG_CALLEE_IS_EXTERNAL
cdef int DIVERSION, HISTORY_INFO, P_ASSERTED_IDENTITY, REMOTE_PARTY_ID
cdef int FLAG_CALLER_AUTHENTICATED, FLAG_CALLER_ANONYMOUS
cdef int _BRIDGE_RESULT_FORWARD_NORMALLY, FLAG_HAS_BRIDGE_STATE, LEG_FLAG_STORE_SDP
cdef unsigned int FLAG_STORE_CALLER_SDP, FLAGS_NEEDING_STORED_SDP, KEEPALIVE_FLAGS
cdef int FLAG_CALLER_IS_GATEWAY, FLAG_GATEWAY_BYE_PENDING, LEG_ANSWERED_MS_OFFSET, LEG_FLAG_GATEWAY
cdef int MAX_DIALOG_URI_BYTES
cdef unsigned int MAX_CSEQ_TO_GATEWAY
cdef Py_ssize_t _MAX_PENDING_BYES
cdef bytes EMPTY_BYTES


cdef class CallTracker(DialogObserver):
    cdef readonly WorkerContext worker
    cdef readonly DialogTracker dialog_tracker
    cdef GatewayAndTrustedAddresses toll_fraud_protected_addresses
    cdef public object bridged_calls, call_setup_takeover
    cdef dict _pending_byes
    cdef readonly object recent_answers
    cdef object _table_reserve
    cdef int _calls_before_reserve
    cdef _remember_pending_bye(self, Dialog dialog)
    cdef public unsigned int pid
    @cython.locals(invite=ServerRequest, message=Message, dialog=Dialog)
    cdef on_initial_invite(self, object request)
    cdef bint is_call_owned_by_other_worker_or_node(self, BranchEventHandler fork) except -1
    cdef bint take_over_orphaned_call_setup(
        self, Message message, bytes data, Address source, int listener
    ) except -1
    cdef public bint stores_sdp
    @cython.locals(rules=DialogTrackingSettings, dialog=Dialog)
    cdef int before_forward(self, ForwardingState forwarding_state, list targets) except -1
    @cython.locals(message=Message, source=Address, nat_address=bytes, listener=Address, account=bytes)
    cdef Dialog _create_record(
        self, ForwardingState forwarding_state, unsigned int flags, unsigned int lifetime_s, bytes sharing_tag
    )
    @cython.locals(message=Message, outer_dialog=Dialog, dialog=Dialog, first_branch=bytes)
    cpdef bint create_dialog(self, ForwardingState forwarding_state, unsigned int flags,
                     unsigned int lifetime_s, bytes sharing_tag) except *
    @cython.locals(changes=HeaderChanges, dialog=Dialog, contact=bytes, uris=list)
    cdef _store_rewritten_headers(self, ForwardingState forwarding_state)
    @cython.locals(dialog=Dialog)
    cpdef Dialog find_dialog(self, ForwardingState forwarding_state)
    @cython.locals(method=str, status=int, has_gateway=bint)
    cdef int on_in_dialog_request(self, ForwardingState forwarding_state, Dialog dialog) except -1
    @cython.locals(dialog=Dialog)
    cdef on_invite_rejected(self, ForwardingState forwarding_state, int status)
    @cython.locals(dialog=Dialog)
    cdef on_branches_changed(self, BranchEventHandler fork)
    @cython.locals(dialog=Dialog, store=DialogStore, payload=bytes)
    cdef bint are_responses_routed_to_anycast_peer(
        self, ForwardingState forwarding_state, bint has_response, list unresponsive_branches
    ) except *
    @cython.locals(forwarding=ForwardingState, client=Transaction, dialog=Dialog, contact=bytes)
    cdef on_response(self, BranchEventHandler fork, int status, Message message, Branch branch)
    @cython.locals(forwarding=ForwardingState, client=Transaction, destination=Address,
                   listener=Address, socket=bytes, flags=int)
    cdef _on_initial_response(
        self, Dialog dialog, BranchEventHandler fork, Branch branch, Message message, bytes contact
    )
    @cython.locals(branch=Branch)
    cdef _identify_gateway_branches(self, ResponseContext fork, Dialog dialog)
    @cython.locals(dialog=Dialog, record=bytes)
    cdef bint may_be_late_answer(self, BranchEventHandler fork, Message response) except -1
    @cython.locals(branch=Branch)
    cdef _expect_late_answers(self, ResponseContext fork, Dialog dialog)
    @cython.locals(dialog=Dialog, has_gateway=bint, has_arrived=bint)
    cdef _on_forwarded_bye_result(self, ForwardingState bye, int status, Branch branch)
    @cython.locals(record=bytes, leg=Py_ssize_t, is_unconfirmed=bint, needs_own_bye=bint)
    cpdef on_bye_result(
        self, Dialog dialog, unsigned int cseq, int status, bint is_sender_unverified, bint has_arrived
    )
    cdef _apply_bye_status(self, Dialog dialog, unsigned int cseq, int status)
    @cython.locals(dialog=Dialog, sender_contact=bytes, sender_address=bytes)
    cdef _apply_target_refresh(
        self, ForwardingState forwarding_state, bytes contact, bytes nat_address
    )
    @cython.locals(dialog=Dialog)
    cdef Dialog reload_dialog(self, BranchEventHandler fork)
    @cython.locals(dialog=Dialog)
    cdef on_fork_succeeded(self, BranchEventHandler fork)
    @cython.locals(forwarding=ForwardingState, dialog=Dialog, status=int)
    cdef on_all_branches_failed(self, BranchEventHandler fork, Branch best_branch)
    @cython.locals(dialog=Dialog)
    cdef on_branch_ended(self, BranchEventHandler fork, Branch branch, Message message)
    @cython.locals(dialog=Dialog)
    cdef bint before_stateless_forwarding(self, ForwardingState forwarding_state) except -1
    @cython.locals(dialog=Dialog)
    cpdef on_ack_sent(self, ForwardingState forwarding_state)
    cdef Message restore_cseq_and_dialog_ids(self, Message response)
    cdef bint on_unmatched_response(self, Message response) except -1
    cpdef on_stateless_response(self, Message response, Address source, int listener)
    cpdef bint restore_route_from_dialog(self, ForwardingState forwarding_state) except *

@cython.locals(uri=bytes)
cdef int _caller_identity_dialog_flags(ForwardingState forwarding_state) except -1
cdef bint _has_identity_headers(Message invite) except -1
@cython.locals(longest_uri=int)
cdef bint _prevents_own_bye(Message invite) except -1
