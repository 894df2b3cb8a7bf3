cimport cython
from proxy.core.cseq cimport copy_response_with_cseq
from proxy.core.hooks cimport DialogObserver, Feature, get_topology_hiding_hooks
from proxy.registrar.lookup cimport Target
from proxy.core.branch cimport Branch, group_by_q
from proxy.core.response_context cimport ResponseContext
from proxy.core.next_hop.flows cimport phone_address_after_reconnect
from proxy.core.async_operations cimport rounded_timeout_s
from proxy.core.privacy cimport may_need_identity_edits
from proxy.core.forwarding cimport ForwardingState
from proxy.core.targets cimport check_destination_allowed
from proxy.core.loop_detection cimport spiral_count
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message, parse
from proxy.sip.patching cimport build_cancel, build_forwarded_response, build_response
from proxy.transaction.layer cimport Transaction, TransactionLayer, TransactionUser

cdef ForwardingState _FREED_REQUEST_PLACEHOLDER
cdef bytes _COMPLETED_ELSEWHERE_REASON_HEADER, _CANCEL_REASON_AFTER_6XX_FORMAT
cdef int MAX_BRANCHES, CALLING, CANCEL_TIMEOUT_TIMER_ID, CONTACT, RESPONSES_DROPPED
cdef int FINAL_RESPONSE_RECEIVED, STATUS_FLOW_FAILED
cdef int REQUESTS_FORWARDED, MAX_RESOLVED_TARGETS, RESOLVING_DNS, _LOCAL_REQUEST_MAX_FORWARDS
cdef int PROCEEDING
cdef int RESPONSE_TIMEOUT_TIMER_ID
cdef int CLIENT_TRANSACTIONS_CREATED, REJECTED_AT_TRANSACTION_LIMIT
cdef bytes EMPTY_BYTES

cdef class ForkResultHandler(TransactionUser):
    cpdef on_all_branches_failed(self, Fork fork, double now)
    cpdef on_fork_succeeded(self, Fork fork, double now)
    cpdef on_call_taken_over_by_peer(self)

cdef class Fork(ResponseContext):
    cdef public bytes cancel_reason_headers
    cdef public ForkResultHandler owner
    cdef public list untried_q_value_groups
    cdef public int q_groups_sharing_max_breadth
    cdef readonly int open_branch_count
    cdef bint needs_settling, is_starting_group
    cdef public double response_timeout_s
    cdef public bint continues_after_6xx
    cdef init_fork(
        self, ForkResultHandler owner, WorkerContext worker, ForwardingState forwarding_state,
        Transaction server_transaction
    )
    @cython.locals(groups=list)
    cpdef start(self, list targets, double now)
    @cython.locals(breadth=int)
    cpdef forward_to_target(self, Target target, double now)
    @cython.locals(breadth=int, group=list)
    cpdef _start_next_q_value_group(self, double now)
    @cython.locals(branch=Branch)
    cpdef _fail_max_breadth_exceeded(self, Target target, double now)
    @cython.locals(branch=Branch)
    cpdef Branch add_branch(self, Target target, int max_breadth)
    @cython.locals(branch=Branch, address=Address, feature=Feature)
    cpdef start_branch(self, Target target, int max_breadth, double now)
    cpdef on_branch_resolved(self, Branch branch, object dns_result)
    @cython.locals(
        worker=WorkerContext, forwarding=ForwardingState, address=Address, listener=int,
        via_branch=bytes,
        datagram=bytes, attempt=int, denied=int, call="unsigned int",
    )
    cpdef send_branch(self, Branch branch, double now)
    @cython.locals(client=Transaction, address=Address)
    cdef Address _find_tcp_fallback(self, Branch branch)
    @cython.locals(status=int, client=Transaction)
    cpdef on_branch_response(self, Branch branch, Message message, double now)
    cpdef on_unusable_response(self, Branch branch, Message message, object error, double now)
    cpdef on_provisional_response(self, Branch branch, int status, Message message, double now)
    @cython.locals(is_first=bint)
    cpdef on_2xx(self, Branch branch, int status, Message message, double now)
    @cython.locals(owner=ForkResultHandler)
    cdef _release(self, double now)
    cpdef on_branch_failed(self, Branch branch, int status, double now)
    cpdef bint _try_next_address(self, Branch branch, double now) except *
    @cython.locals(next_flow=Target)
    cpdef _try_next_outbound_flow(self, Branch branch, double now)
    @cython.locals(feature=Feature)
    cpdef close_branch(self, Branch branch, int status, Message message, double now)
    cdef _report_branch_ended(self, Branch branch, Message message)
    @cython.locals(best=Branch)
    cpdef forward_best_response(self, double now)
    cpdef cancel(self, bytes reason, double now)
    cpdef end_with_status(self, int status, double now)
    @cython.locals(observer=DialogObserver, responding=list, branch=Branch)
    cdef bint _end_if_other_worker_has_call(self, double now) except *
    @cython.locals(branch=Branch)
    cdef list _branches_without_response(self)
    @cython.locals(branch=Branch, owner=ForkResultHandler)
    cpdef end_without_responding_upstream(self, int status, double now)
    cpdef time_out_open_branches(self, double now)
    @cython.locals(branch=Branch)
    cpdef time_out_pending_branches(self, double now, bint awaits_487)
    @cython.locals(has_next_address=bint, client=Transaction, successor=Branch)
    cpdef on_response_timeout(self, Branch branch, double now)
    cdef _expire_branch(self, Branch branch, double now)
    cdef start_response_timer(self, Branch branch, double seconds, double now)
    @cython.locals(worker=WorkerContext)
    cpdef start_branch_timers(self, Branch branch, double now)
    @cython.locals(
        branch=Branch, owner=ForkResultHandler, layer=TransactionLayer, client=Transaction
    )
    cpdef discard_without_sending(self)
    cpdef bint discard_if_owned_by_another_worker(self) except -1
    @cython.locals(observer=DialogObserver, owner=ForkResultHandler)
    cpdef settle(self, double now)
    cdef void _count_branch_ended(self) noexcept
    cpdef abandon_branch(self, Branch branch, double now)
    @cython.locals(branch=Branch, is_any_pending=bint, cancel=bytes)
    cpdef _cancel_open_branches(self, double now)
    cpdef on_timer_c(self, Branch branch, double now)
    @cython.locals(client=Transaction, invite=Message, address=Address)
    cpdef _cancel_branch(self, Branch branch, double now)
    @cython.locals(count=int, target=Target, earlier_target=Target, earlier_branch=Branch)
    cpdef int count_earlier_branches_to_target(self, Branch branch) except -1
    @cython.locals(forwarding=ForwardingState)
    cpdef on_branch_response_overdue(self, double now)
    cpdef bint intercept_late_answer(self, Branch branch, Message message, double now) except -1
    @cython.locals(layer=TransactionLayer, datagram=bytes, key=bytes, listener=int)
    cpdef _send_cancel(
        self, Transaction invite_transaction, Message request, Address address, object timer_owner,
        double now,
    )
