cimport cython
from proxy.dialog.legs.nat cimport nat_address_for_contact
from proxy.dialog.legs.route_set cimport remote_target
from proxy.registrar.lookup cimport Target
from proxy.core.forwarding cimport ForwardingState
from proxy.core.reply cimport ReplyRewriter
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message
from proxy.sip.uri cimport uri_has_host, parse_uri
from proxy.transaction.layer cimport Transaction, TransactionLayer, TransactionUser

cdef int MAX_BRANCHES, CALLING, CANCEL_TIMEOUT_TIMER_ID, CONTACT, FINAL_RESPONSE_RECEIVED
cdef int RESOLVING_DNS, PROXY_AUTHENTICATE
cdef int RESPONSE_TIMEOUT_TIMER_ID, SIP_PORT, TIMER_C, TIMER_C_FIRED, INVITE_RING_TIMEOUTS
cdef int WWW_AUTHENTICATE

cdef class BranchEventHandler:
    cdef readonly WorkerContext worker
    cdef readonly ForwardingState forwarding
    cdef public int final_status
    cdef public int status_not_counted_as_ringing
    cdef public bint cancelled
    cdef public unsigned int original_cseq
    cdef public int forwarding_attempt_number
    cdef public long long final_response_deadline_ms
    cdef public bytes dialog_key, dialog_id, answered_tag
    cdef public ReplyRewriter response_rewriter
    cdef public object group
    cpdef on_branch_response(self, Branch branch, Message message, double now)
    cpdef on_unusable_response(self, Branch branch, Message message, object error, double now)
    cpdef on_branch_resolved(self, Branch branch, object dns_result)
    cpdef bint intercept_late_answer(self, Branch branch, Message message, double now) except -1
    cpdef on_branch_response_overdue(self, double now)
    cpdef on_branch_failed(self, Branch branch, int status, double now)
    cpdef on_response_timeout(self, Branch branch, double now)
    cpdef abandon_branch(self, Branch branch, double now)
    cpdef on_timer_c(self, Branch branch, double now)

@cython.final
cdef class Branch(TransactionUser):
    cdef readonly Target target
    cdef public int status
    cdef public unsigned int outgoing_cseq
    cdef public Message response
    cdef public bytes forwarded_response
    cdef public bytes responder_address
    cdef public tuple response_header_edits
    cdef public bint has_provisional_response, is_gateway
    cdef public double ringing_since
    cdef public BranchEventHandler fork
    cdef readonly int max_breadth
    cdef public int state
    cdef public Transaction client_transaction
    cdef public bint is_cancel_pending
    cdef public bint is_failover_stopped
    cdef public bint is_timed_out
    cdef public double timer_c_deadline
    cdef public double response_deadline
    cdef public Address address_without_dns_lookup
    cdef public tuple resolved_addresses
    cdef public int resolved_address_index
    cdef public int forwarding_attempt_number, listener, failure_status
    cdef public long long final_response_deadline_ms, sent_at_ms
    cdef public bytes via_branch, failure_response
    cdef public Address destination
    cdef public object callback_instead_of_resending
    cdef init_branch(self, BranchEventHandler fork, Target target, int max_breadth)
    @cython.locals(fork=BranchEventHandler)
    cdef int note_provisional_response(self, int status, double now) except -1
    @cython.locals(remaining_s=double, layer=TransactionLayer)
    cpdef schedule_timer_c(self, WorkerContext worker, double now)

@cython.locals(target=Target, groups=list)
cpdef list group_by_q(list targets)
@cython.locals(value=bytes)
cpdef bytes responder_nat_address(Message response, Target target, Address destination)
cpdef bytes address_after_nat_rebinding(Message response, Target target, Address destination)
