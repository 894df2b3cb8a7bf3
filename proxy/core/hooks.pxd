cimport cython
from proxy.core.branch cimport Branch, BranchEventHandler
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

cdef class Feature:
    cpdef on_unsigned_route_header(self, object request)
    cpdef object on_in_dialog_request(self, ForwardingState forwarding_state, object policy)
    cpdef object on_request(self, object request, object policy)
    cpdef bint save_registration(self, object request) except -1
    cpdef bint delay_register_response(self, object request, object result) except -1
    cpdef bint serves_realm(self, bytes realm) except -1
    cpdef bint has_credentials_with_fresh_nonce(
        self, Message request, Address source, long long now_ms) except -1
    cpdef bint is_in_trust_domain(self, Address address) except -1
    cpdef object find_trunk(self, Address address, bytes socket)
    cpdef list select_contacts(self, object request, bytes called_uri, list contacts)
    cpdef bint method_triggers_push_notification(self, str method) except -1
    cpdef Target target_from_route_token(self, ForwardingState forwarding_state)
    cpdef on_relay_without_explicit_target(
        self, ForwardingState forwarding_state, Target target, bint has_own_route
    )
    cpdef int check_destination(
        self, ForwardingState forwarding_state, Target target, Address address,
        bint is_from_dns) except -1
    cpdef before_relay(self, object request, list targets)
    cpdef object create_fork(self, ForwardingState forwarding_state)
    cpdef bytes on_invite_still_ringing(self, ForwardingState forwarding_state, long long deadline)
    cpdef on_ringing_ended(self, bytes invite_key)
    cpdef bytes on_policy_suspended_after_failure(self, object fork)
    cpdef on_policy_resumed_after_failure(self, bytes invite_key)
    cpdef bint on_all_branches_failed(self, object request, object fork, double now) except -1
    cpdef on_fork_succeeded(self, ForwardingState forwarding_state)
    cpdef bint delay_branch(self, Branch branch, double now) except -1
    cpdef on_branch_unreachable(self, Branch branch, int status, double now)
    cpdef bint delay_stateless_forwarding(
        self, Message message, object resume_callback, Address destination
    ) except -1

cdef class ForkObserver:
    cdef on_branches_changed(self, BranchEventHandler fork)
    cdef on_response(self, BranchEventHandler fork, int status, Message message, Branch branch)
    cdef on_branch_ended(self, BranchEventHandler fork, Branch branch, Message message)
    cdef on_fork_succeeded(self, BranchEventHandler fork)
    cdef on_all_branches_failed(self, BranchEventHandler fork, Branch best_branch)
    cdef bint may_be_late_answer(self, BranchEventHandler fork, Message response) except -1

cdef class FailoverObserver:
    cdef on_initial_invite(self, object request)
    cdef bint is_call_owned_by_other_worker_or_node(self, BranchEventHandler fork) except -1
    cdef bint take_over_orphaned_call_setup(
        self, Message message, bytes data, Address source, int listener
    ) except -1
    cdef bint are_responses_routed_to_anycast_peer(
        self, ForwardingState forwarding_state, bint has_response, list unresponsive_branches
    ) except *

cdef class DialogObserver:
    cdef readonly ForkObserver forks
    cdef readonly FailoverObserver failover
    cpdef Dialog find_dialog(self, ForwardingState forwarding_state)
    cdef int before_forward(self, ForwardingState forwarding_state, list targets) except -1
    cdef on_invite_rejected(self, ForwardingState forwarding_state, int status)
    cdef bint before_stateless_forwarding(self, ForwardingState forwarding_state) except -1
    cpdef on_ack_sent(self, ForwardingState forwarding_state)
    cdef Message restore_cseq_and_dialog_ids(self, Message response)
    cpdef on_stateless_response(self, Message response, Address source, int listener)
    cdef bint on_unmatched_response(self, Message response) except -1

cdef class TopologyHidingHooks:
    cpdef tuple undo_hiding_in_request(self, Message request)
    cpdef Message undo_hiding_in_response(self, Message response)
    cpdef bytes unmask_replaces_header(self, bytes value)
    cpdef object find_hiding_state_of_invite(self, Message request)
    cpdef bytes build_outgoing_request(
        self, ForwardingState forwarding_state, Target target, bytes via_branch, int listener,
        int max_breadth)
    cpdef bytes rewrite_response(self, Message response, bytes datagram, Dialog dialog)
    cpdef bytes hide_topology_in_generated_response(
        self, ForwardingState forwarding_state, bytes datagram
    )
    cpdef on_stateless_response(self, Message response)

cdef TopologyHidingHooks _NO_TOPOLOGY_HIDING

cpdef TopologyHidingHooks get_topology_hiding_hooks(WorkerContext worker)
