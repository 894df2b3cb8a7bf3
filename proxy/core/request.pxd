cimport cython
from proxy.core.hooks cimport DialogObserver, Feature, get_topology_hiding_hooks
from proxy.constants cimport reason_phrase
from proxy.dialog.dialog cimport Dialog
from proxy.registrar.lookup cimport Target
from proxy.core.default_target cimport find_default_target
from proxy.core.relay_future cimport RelayFuture
from proxy.core.async_operations cimport AsyncOperation
from proxy.core.forwarding cimport ForwardingState
from proxy.core.reply cimport ReplyRewriter
from proxy.core.fork cimport Fork
from proxy.core.branch cimport Branch
from proxy.core.route cimport is_topology_hiding_contact, remove_own_routes
from proxy.core.runner cimport PolicyRunner
from proxy.core.loop_detection cimport has_looped
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address, parse_address
from proxy.sip.message cimport Message
from proxy.sip.patching cimport via_matches_source, build_response
from proxy.sip.scanner cimport can_any_worker_handle_request
from proxy.sip.uri cimport Uri
from proxy.transaction.layer cimport Transaction, TransactionLayer

cdef int _MAX_TIMES_TO_POSTPONE_100_TRYING
cdef int LOOPS_DETECTED, PROXY_REQUIRE, REPLACES, _MAX_RELAYED_HEADER_LINES, ROUTE, SIP_PORT
cdef int STATELESS_1XX_SENT, STATELESS_RESPONSES_SENT, SERVER_TRANSACTIONS_CREATED, TOO_MANY_HOPS
cdef int REJECTED_AT_TRANSACTION_LIMIT, _SEND_100_TRYING_TIMER_ID
cdef bytes CAPABILITY_HEADERS, REJECTED_INTERNAL_ERROR, EMPTY_BYTES, REJECTED_BY_OVERLOAD_CONTROL
cdef bytes REJECTED_BAD_REQUEST

@cython.locals(feature=Feature, fork=Fork)
cdef Fork _allocate_fork_object(ForwardingState forwarding_state)

cdef class ServerRequest(PolicyRunner):
    cdef readonly Message message
    cdef readonly bytes datagram
    cdef readonly Address source
    cdef readonly int listener
    cdef readonly ForwardingState forwarding
    cdef readonly str method
    cdef readonly object policy
    cdef public Transaction server_transaction
    cdef public Fork fork
    cdef public int final_status
    cdef public bint dropped
    cdef readonly bint is_handed_to_other_worker
    cdef public bint cancelled
    cdef public bint is_response_deferred
    cdef public bint has_own_route, is_from_peer_node, is_resumed_after_takeover
    cdef public object stored_invite_replay
    cdef readonly bint in_dialog
    cdef public RelayFuture outcome
    cdef public int branch_count_before_last_relay
    cdef public int fallback_response_status
    cdef public bytes rejected_by, failure_cause
    cdef public object forwarded_by, parallel_forward
    cdef public bint is_transfer_invite
    cdef public bytes verified_caller_uri
    cdef public list aors_tried_in_redirects
    cdef bytes stored_request_key
    cdef Uri _uri
    cdef dict _values_stored_by_policy
    cdef init_request(self, WorkerContext worker, Message message, Address source, int listener)
    cpdef set_request_uri(self, bytes uri)
    @cython.locals(feature=Feature)
    cpdef preprocess_route(self)
    cpdef bint undo_topology_hiding(self) except *
    cpdef bint passes_loop_checks(self) except *
    @cython.locals(message=Message)
    cpdef bint _passes_forwarding_checks(self) except *
    @cython.locals(worker=WorkerContext)
    cdef bint _may_use_transaction_reserve(self) except *
    @cython.locals(worker=WorkerContext, layer=TransactionLayer)
    cpdef bint ensure_transaction(self) except *
    @cython.locals(
        worker=WorkerContext, forwarding=ForwardingState, observer=DialogObserver, fork=Fork
    )
    cpdef bint create_fork(self, list targets=*) except *
    @cython.locals(port=int)
    cpdef bint _hand_over_to_call_id_owner(self) except *
    @cython.locals(fork=Fork, branch=Branch)
    cdef bint _would_be_lost_on_crash(self) except *
    cpdef Address reply_address(self)
    @cython.locals(worker=WorkerContext, tag=bytes, via=bytes, source=Address, datagram=bytes)
    cpdef send_response(self, int status, bytes reason, bytes headers, bytes body)
    cdef _record_rejection_reason(self, int status, bytes reason)
    cdef _forward_best_failure(self, Fork fork)
    cpdef reject(self, int status, bytes headers=*)
    cdef reject_no_capacity(self, int status)
    @cython.locals(status=int)
    cdef bint _passes_dialog_tracking_check(self, DialogObserver dialog_observer, list targets) except *
    @cython.locals(fork=Fork, dialog=Dialog)
    cpdef cancel(self, bytes reason, double now)
    @cython.locals(message=Message, feature=Feature, observer=DialogObserver)
    cpdef run(self, object policy)
    cpdef bint can_await_without_hanging(self, AsyncOperation operation) except *
    cdef bint prepare_for_policy_await(self) except *
    @cython.locals(feature=Feature)
    cdef _report_policy_wait(self, Fork fork)
    @cython.locals(feature=Feature)
    cdef _remove_stored_request(self)
    cdef on_bad_message(self, object error)
    @cython.locals(observer=DialogObserver)
    cpdef _reply_with_error(self, int status, str reason, bytes headers=*)
    cpdef on_policy_error(self, object error)
    cpdef dict extra_log_fields(self)
    @cython.locals(outcome=RelayFuture, fork=Fork, now=double, feature=Feature)
    cdef RelayFuture forward(
        self, list targets, object timeout, object response_timeout, bint continue_on_6xx=*
    )
    @cython.locals(outcome=RelayFuture)
    cpdef RelayFuture get_or_create_relay_future(self)
    @cython.locals(fork=Fork, forwarding=ForwardingState, observer=DialogObserver, branch=Branch)
    cdef bint _reuse_fork(self, list targets) except *
    @cython.locals(worker=WorkerContext, forwarding=ForwardingState)
    cpdef ReplyRewriter _create_response_rewriter(self)
    @cython.locals(fork=Fork, observer=DialogObserver)
    cpdef on_policy_returned(self)
    @cython.locals(feature=Feature)
    cpdef on_all_branches_failed(self, Fork fork, double now)
    @cython.locals(feature=Feature)
    cpdef on_fork_succeeded(self, Fork fork, double now)
