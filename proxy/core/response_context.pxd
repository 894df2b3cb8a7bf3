cimport cython
from proxy.core.branch cimport (
    Branch, BranchEventHandler, address_after_nat_rebinding, responder_nat_address,
)
from proxy.core.hooks cimport DialogObserver, get_topology_hiding_hooks
from proxy.core.forwarding cimport ForwardingState
from proxy.core.signing.flow_token cimport (
    build_edits_to_add_callee_flow_token, rewrite_contact_with_nat_address,
)
from proxy.dialog.legs.route_set cimport has_contact_uri, remote_target
from proxy.registrar.lookup cimport Target
from proxy.sip.message cimport Message
from proxy.sip.patching cimport build_forwarded_response, build_response
from proxy.transaction.layer cimport Transaction

cdef int CONTACT, STATUS_FLOW_FAILED, RESPONSES_FORWARDED, STATEFUL_RESPONSES_GENERATED
cdef int STATEFUL_RESPONSES_RELAYED
cdef bytes EMPTY_BYTES

cdef class ResponseContext(BranchEventHandler):
    cdef public int first_branch_index_for_best_response
    cdef readonly Transaction server_transaction
    cdef public list branches
    cdef readonly bint is_invite
    cdef readonly bint is_in_dialog
    cdef public DialogObserver dialog_observer
    cdef public bint hides_topology
    @cython.locals(target=Target, nat_address=bytes, contact=bytes, route=bytes)
    cpdef store_callee_nat_address(
        self, Message message, Branch branch, Transaction client_transaction
    )
    @cython.locals(datagram=bytes, is_sent=bint)
    cpdef _forward_response(self, int status, Message message, Branch branch, double now)
    @cython.locals(message=Message, datagram=bytes)
    cpdef _send_best_failure_response(self, Branch best_branch, double now)
    @cython.locals(branch=Branch)
    cpdef discard_failure_responses(self)
    @cython.locals(branches=list, branch=Branch, best=Branch)
    cpdef Branch best_failed_branch(self, int first_branch_index=*)
    @cython.locals(best=Branch)
    cpdef int best_failure_status(self, int first_branch_index=*) except -1
    cpdef int _upstream_status_for_failure(self, int status) except -1
    cpdef _send_generated_failure(self, int status, double now)
    @cython.locals(forwarding=ForwardingState)
    cpdef bytes build_failure_response(self, int status)
