cimport cython
from proxy.core.branch cimport Branch, BranchOwner
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message

cdef class Feature:
    cpdef on_route_header_without_our_signature(self, object request)
    cpdef object on_in_dialog_request(self, ForwardingState forwarding, object policy)
    cpdef object on_request(self, object request, object policy)
    cpdef bint save_registration(self, object request) except -1
    cpdef bint delay_register_response(self, object request, object result) except -1
    cpdef bint serves_realm(self, bytes realm) except -1
    cpdef bint has_credentials_with_fresh_nonce(
        self, Message request, Address source, long long now_ms) except -1
    cpdef bint is_in_trust_domain(self, Address address) except -1
    cpdef bytes local_host_name_for_peer(self, Address source, bytes socket)
    cpdef list select_contacts(self, object request, bytes called_uri, list contacts)
    cpdef bint method_triggers_push_notification(self, str method) except -1
    cpdef Target target_encoded_in_own_route_entry(self, ForwardingState forwarding)
    cpdef on_relay_to_default_target(
        self, ForwardingState forwarding, Target target, bint has_own_route
    )
    cpdef int check_destination(
        self, ForwardingState forwarding, Target target, Address address,
        bint is_from_dns) except -1
    cpdef before_relay(self, object request, list targets)
    cpdef object create_fork(self, ForwardingState forwarding)
    cpdef bytes on_invite_still_ringing(self, ForwardingState forwarding, long long deadline)
    cpdef on_ringing_ended(self, bytes key)
    cpdef bytes on_policy_waits_after_failure(self, object fork)
    cpdef on_policy_wait_ended(self, bytes key)
    cpdef bint on_fork_failed(self, object request, object fork, double now) except -1
    cpdef on_fork_succeeded(self, ForwardingState forwarding)
    cpdef bint delay_branch(self, Branch branch, double now) except -1
    cpdef on_branch_unreachable(self, Branch branch, int status, double now)
    cpdef bint delay_stateless_forwarding(
        self, Message message, object resume, Address receiver
    ) except -1

cdef class DialogObserver:
    cpdef Dialog find_dialog(self, ForwardingState forwarding)
    cdef int before_forward(self, ForwardingState forwarding) except -1
    cdef on_invite_rejected(self, ForwardingState forwarding, int status)
    cdef on_initial_invite(self, object request)
    cdef on_branches_changed(self, BranchOwner fork)
    cdef bint is_call_owned_by_other_worker_or_node(self, BranchOwner fork) except -1
    cdef bint take_over_orphaned_call_setup(
        self, Message message, bytes data, Address source, int listener
    ) except -1
    cdef on_response(self, BranchOwner fork, int status, Message message, Branch branch)
    cdef on_branch_ended(self, BranchOwner fork, Branch branch, Message message)
    cdef on_fork_succeeded(self, BranchOwner fork)
    cdef on_fork_failed(self, BranchOwner fork, Branch best_branch)
    cdef bint does_peer_node_receive_responses(
        self, ForwardingState forwarding, bint has_response, list unresponsive_branches
    ) except *
    cdef bint before_stateless_request(self, ForwardingState forwarding) except -1
    cpdef on_ack_sent(self, ForwardingState forwarding)
    cdef Message restore_cseq_and_dialog_ids(self, Message response)
    cpdef on_stateless_response(self, Message response, Address source, int listener)
    cdef bint on_unmatched_response(self, Message response) except -1

cdef class TopologyFilter:
    cpdef tuple restore_request(self, Message request)
    cpdef Message restore_response(self, Message response)
    cpdef bytes restore_replaces(self, bytes value)
    cpdef object hiding_state_of_invite(self, Message request)
    cpdef bytes build_hidden_branch_request(
        self, ForwardingState forwarding, Target target, bytes branch, int listener, int breadth)
    cpdef bytes rewrite_response(self, Message response, bytes datagram, Dialog dialog)
    cpdef bytes rewrite_local_response(self, ForwardingState forwarding, bytes datagram)
    cpdef on_stateless_response(self, Message response)

cdef TopologyFilter _NULL_TOPOLOGY_FILTER

cpdef TopologyFilter get_topology_filter(WorkerContext worker)
