cimport cython

from proxy.core.branch cimport Branch, BranchEventHandler
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.core.header_changes cimport contact_uri_set_by_policy
from proxy.core.hooks cimport ForkObserver
from proxy.core.privacy cimport has_privacy_header
from proxy.core.response_context cimport ResponseContext
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.encoding.record cimport dialog_key
from proxy.dialog.legs.nat cimport sender_nat_address
from proxy.dialog.legs.route_set cimport remote_target
from proxy.dialog.tracker cimport DialogTracker
from proxy.dialog.transitions cimport extract_sdp_to_store
from proxy.dialog.view cimport DialogView
from proxy.features.dialog_tracking.call_setup.callee_fields cimport (
    is_gateway_or_rewritten_request_uri, set_callee_cdr_fields, set_invoice_numbers,
)
from proxy.features.dialog_tracking.call_setup.moved_callers cimport RingingCallers
from proxy.features.dialog_tracking.failover.setup_state cimport (
    end_dialog_with_final_response, remove_pending_invite_on_next_write, store_pending_invite_state,
)
from proxy.features.dialog_tracking.in_dialog.bye_tracker cimport ByeTracker
from proxy.features.dialog_tracking.in_dialog.gateway_legs cimport (
    has_reached_recipient, leads_to_gateway, store_callee_trunk,
)
from proxy.features.toll_fraud.protected cimport GatewayAndTrustedAddresses
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message
from proxy.transaction.layer cimport Transaction

cdef int STATE_EARLY, STATE_ANSWERED
cdef int LEG_FLAG_CALLEE_IS_EXTERNAL, LEG_FLAG_STORE_SDP, LEG_FLAG_GATEWAY
cdef int SESSION_EXPIRES
cdef unsigned int FLAGS_NEEDING_STORED_SDP, _FLAGS_NEEDING_AGREED_TIMER
cdef bytes EMPTY_BYTES


cdef class ForkTracker(ForkObserver):
    cdef WorkerContext worker
    cdef DialogTracker dialog_tracker
    cdef ByeTracker byes
    cdef RingingCallers _ringing_callers
    cdef GatewayAndTrustedAddresses trusted_addresses
    cdef public object late_answers, bridged_calls
    cdef public unsigned int pid
    cdef public bint stores_sdp
    cdef readonly object recent_answers
    @cython.locals(dialog=Dialog)
    cdef on_branches_changed(self, BranchEventHandler fork)
    @cython.locals(branch=Branch)
    cdef _identify_gateway_branches(self, ResponseContext fork, Dialog dialog)
    @cython.locals(forwarding=ForwardingState, client=Transaction, dialog=Dialog, contact=bytes, to_gateway=bint)
    cdef on_response(self, BranchEventHandler fork, int status, Message message, Branch branch)
    @cython.locals(forwarding=ForwardingState, client=Transaction, destination=Address,
                   listener=Address, socket=bytes, flags=int, cdr_flags=int)
    cdef _on_initial_response(
        self, Dialog dialog, BranchEventHandler fork, Branch branch, Message message, bytes contact
    )
    @cython.locals(dialog=Dialog, sender_contact=bytes, sender_address=bytes)
    cdef _apply_target_refresh(
        self, ForwardingState forwarding_state, bytes contact, bytes nat_address
    )
    @cython.locals(dialog=Dialog)
    cdef on_fork_succeeded(self, BranchEventHandler fork)
    @cython.locals(dialog=Dialog)
    cdef Dialog reload_dialog(self, BranchEventHandler fork)
    @cython.locals(forwarding=ForwardingState, dialog=Dialog, status=int)
    cdef on_all_branches_failed(self, BranchEventHandler fork, Branch best_branch)
    @cython.locals(dialog=Dialog)
    cdef on_branch_ended(self, BranchEventHandler fork, Branch branch, Message message)
    @cython.locals(dialog=Dialog)
    cdef bint may_be_late_answer(self, BranchEventHandler fork, Message response) except -1
    @cython.locals(branch=Branch)
    cdef _expect_late_answers(self, ResponseContext fork, Dialog dialog)
