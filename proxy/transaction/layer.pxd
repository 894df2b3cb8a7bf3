cimport cython
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message
from proxy.sip.scanner cimport hash_call_id
from proxy.transaction.matching cimport (
    TransactionEntry,
    TransactionTable,
    has_magic_cookie,
    server_transaction_key,
)
from proxy.transaction.timers cimport TimerQueue, TimerOwner, Timers

cdef int ABSORBED_BY_TRANSACTION, NEW_REQUEST, RESPONSE_AFTER_FINAL, STRAY_ACK, STRAY_RESPONSE
cdef int _STATE_COMPLETED, _STATE_ACCEPTED, _STATE_TERMINATED
cdef int REQUEST_RECEIVED_AGAIN, ACK_RECEIVED, TU_SENDS_1XX, TU_SENDS_2XX, TU_SENDS_300_699
cdef int RECEIVED_1XX, RECEIVED_2XX, RECEIVED_300_699, TRANSPORT_ERROR, RETRANSMIT_TIMER_FIRED
cdef int TIMEOUT_TIMER_FIRED, CLEANUP_TIMER_FIRED, _STIMULUS_COUNT
cdef int SEND_RESPONSE, RESEND_RESPONSE, SEND_REQUEST, SEND_ACK, PASS_TO_TU
cdef int REPORT_TIMEOUT, REPORT_TRANSPORT_ERROR, START_RETRANSMIT_TIMER, START_RETRANSMIT_TIMER_T2
cdef int START_TIMEOUT_TIMER, START_CLEANUP_TIMER, START_CLEANUP_TIMER_T4
cdef int CLIENT_INVITE, CLIENT_NON_INVITE, SERVER_INVITE, SERVER_NON_INVITE
cdef int _STAT_FINAL_RESPONSES_BY_CLASS, _STAT_FIRST_REQUEST_RETRANSMISSIONS
cdef int _STAT_LATER_REQUEST_RETRANSMISSIONS
cdef int _STAT_RESPONSE_RESENT, _TRANSACTION_STAT_COUNT
cdef int _STAT_CLIENT_TIMEOUTS
cdef int _STATE_COUNT, _STIMULUS_IGNORED, _NO_ACTION, _MAX_ACTIONS_PER_TRANSITION
cdef int NEXT_STATE[336]
cdef int ACTIONS[1008]
cdef tuple _INITIAL_STATE_BY_TRANSACTION_TYPE
cdef tuple _INITIAL_ACTIONS_BY_TRANSACTION_TYPE
cdef Py_ssize_t BYTES_PER_TRANSACTION_SLOT
cdef int LISTENER_ID_FOR_OWN_REQUESTS

cdef class TransactionUser(TimerOwner):
    cpdef on_response_received(self, Transaction client, Message response, double now)
    cpdef on_transaction_timeout(self, Transaction transaction, double now)
    cpdef on_transport_error(self, Transaction transaction, double now)
    cpdef on_response_overdue(self, Transaction client_transaction, double now)
    cpdef on_transaction_released(self, Transaction transaction)

@cython.final
cdef class Transaction(TransactionEntry):
    cdef readonly TransactionLayer layer
    cdef readonly int transaction_type
    cdef readonly unsigned int call_id_hash
    cdef public TransactionUser transaction_user
    cdef readonly Address address
    cdef readonly int listener
    cdef public int state
    cdef public double retransmit_interval_s
    cdef public bytes datagram
    cdef public Py_ssize_t capacity_slots_used
    cdef initialize(
        self, TransactionLayer layer, int transaction_type, TransactionUser transaction_user,
        Address address,
        int listener,
        unsigned int call_id_hash)
    cpdef start_transaction_user_timer(self, double now, double duration, int timer)
    @cython.locals(stimulus=int)
    cpdef bint send_response(self, int status, bytes datagram, double now) except *

@cython.final
cdef class TransactionLayer:
    cdef readonly double t1, t2, t4, transaction_timeout_s
    cdef public Py_ssize_t capacity
    cdef readonly Py_ssize_t capacity_slots_used
    cdef readonly Timers timers
    cdef TimerQueue t1_timer_queue, t4_timer_queue, timeout_timer_queue
    cdef readonly TransactionTable server_transactions
    cdef readonly TransactionTable client_transactions
    cdef public list outbox
    cdef readonly bint has_queued_failure_ack
    cdef public object on_response_to_local_request
    # indexed by `TransactionCounterId`, including the offsets added to it
    cdef unsigned long long stats[13]
    @cython.locals(column=int)
    cpdef list get_stats(self)
    cpdef bint is_full(self) except *
    cpdef bint is_at_limit(self) except *
    @cython.locals(slots=Py_ssize_t)
    cdef count_message_size_against_capacity(self, Transaction transaction, Py_ssize_t size_bytes)
    cpdef prefetch_transaction_bucket(self, Message message)
    @cython.locals(method=str, server=Transaction)
    cpdef int match_received_message(self, Message message, double now) except -1
    @cython.locals(server=Transaction)
    cpdef int _receive_ack(self, Message ack, double now) except -1
    @cython.locals(client=Transaction, stimulus=int)
    cpdef int _receive_response(self, Message response, double now) except -1
    cpdef Transaction find_cancelled_invite(self, Message cancel)
    cdef Transaction find_server_transaction(self, Message request, str method)
    cpdef Transaction find_client_transaction(self, bytes branch, str method)
    @cython.locals(machine=int, method=str, server=Transaction, call="unsigned int")
    cpdef Transaction create_server_transaction(
        self, Message request, Address address, int listener, TransactionUser user
    )
    @cython.locals(machine=int, client=Transaction, action=int)
    cpdef Transaction send_request(
        self, bytes branch, str method, bytes datagram, Address address, int listener,
        TransactionUser user, double now, unsigned int call_id_hash=*)
    cpdef send_stateless(self, bytes datagram, Address address, int listener)
    cdef _deliver_locally(self, bytes datagram)
    @cython.locals(row=int, state=int, column=int)
    cpdef bint apply_event_to_state_machine(
        self, Transaction transaction, int event, Message message, double now
    ) except *
    cpdef _perform_action(self, Transaction transaction, int action, Message message, double now)
    cdef _queue_datagram(self, Transaction transaction)
    @cython.locals(interval=double)
    cdef _start_retransmit(self, Transaction transaction, double now)
    cdef int _retransmit_stat_index(self, double interval) except -1
    cdef _send_ack(self, Transaction client, Message response)
    @cython.locals(acks=list, later_invites=set, index=Py_ssize_t, datagram=bytes, address=Address,
                   client=Transaction)
    cpdef list pop_deferrable_non_2xx_acks(self)
    @cython.locals(user=TransactionUser)
    cdef _report_slow_response(self, Transaction client, double now)
    cdef _pass_to_transaction_user(self, Transaction transaction, Message message, double now)
    @cython.locals(user=TransactionUser)
    cdef _report_failure(self, Transaction transaction, int action, double now)
    cpdef abandon_transaction(self, Transaction transaction)
    @cython.locals(machine=int, table=TransactionTable)
    cdef _clean_up(self, Transaction transaction)
    @cython.locals(user=TransactionUser)
    cdef _detach_transaction_user(self, Transaction transaction)
