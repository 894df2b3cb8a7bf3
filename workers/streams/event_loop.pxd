cimport cython
from cpython.time cimport monotonic

from proxy.shm.flood_guard cimport FloodGuard
from proxy.shm.inbox cimport InterProcessQueue
from proxy.sip.scanner cimport datagram_call_id_hash
from proxy.streams.header_scan cimport (
    HeaderScanner,
    scan_headers,
    is_response,
    scan_transaction_key,
    ensure_content_length,
)
from proxy.streams.retransmission cimport StreamRequestRetryQueue
from workers.streams.connection cimport StreamConnection
from workers.streams.handshake cimport ConnectionHandshaker
from workers.streams.open_connections cimport OpenConnections
from workers.streams.socket_calls cimport (
    wait_epoll,
    connect_error,
    accept_connection,
    receive,
    send_quick_ack,
    transmit,
)

cdef int _FD_MASK_IN_PACKED_EPOLL_EVENT, LISTENER_ID_FOR_IPC_MESSAGES, _ACK_METHOD_FIRST_BYTE
cdef int CANCEL_METHOD_FIRST_BYTE
cdef int _PROVISIONAL_STATUS_FIRST_DIGIT, STATE_CLOSED, STATE_CONNECTING, STATE_OPEN
cdef int _EPOLL_WRITABLE, _KEEPALIVE_COUNTER_ID
cdef int _MAX_EVENTS_PER_ITERATION, _ACCEPTS_PER_ITERATION, _STATUS_CODE_OFFSET
cdef int HANDSHAKE_TIMER_ID, IDLE_CHECK_TIMER_ID, PARTIAL_MESSAGE_TIMER_ID
cdef double _FIRST_MESSAGE_TIMEOUT_S, IDLE_CHECK_INTERVAL_S
cdef bytes KEEPALIVE_PING, CRLF_KEEPALIVE_PONG


@cython.final
cdef class ConnectionEventLoop(OpenConnections):
    cdef readonly InterProcessQueue inbox
    cdef readonly int wake_fd
    cdef readonly dict listeners
    cdef public ConnectionHandshaker connection_handshaker
    cdef public FloodGuard flood_guard
    cdef readonly list pending_writes
    cdef readonly object pending_handshakes
    cdef readonly bint is_accepting
    cpdef set_accepting(self, bint is_accepting)
    cpdef bint run_until(self, double deadline) except *
    @cython.locals(connection=StreamConnection, other_fds=list, ready_listeners=list,
                   connections=list, fd=int, mask=int, event="long long", is_busy=bint)
    cpdef list run_iteration(self, list events, double now)
    cpdef list wait_for_events(self, double timeout_s)
    @cython.locals(fd=int, accepted=tuple, connection=StreamConnection)
    cpdef accept_connections(self, object listener)
    @cython.locals(received=bytes, rest=bytes, output=bytes)
    cdef _continue_handshake(self, StreamConnection connection)
    @cython.locals(data=bytes)
    cpdef bint _on_readable(self, StreamConnection connection) except *
    @cython.locals(data=bytes)
    cpdef _process_input(self, StreamConnection connection)
    @cython.locals(offset=Py_ssize_t, size=Py_ssize_t, message=bytes)
    cpdef _process_plaintext(self, StreamConnection connection, bytes data)
    @cython.locals(message=bytes)
    cpdef _reassemble_and_dispatch(self, StreamConnection connection, bytes data)
    @cython.locals(scan=HeaderScanner, call="unsigned int")
    cpdef _on_message(self, StreamConnection connection, bytes message)
    @cython.locals(inbox=InterProcessQueue, data=bytes, connection=StreamConnection)
    cpdef _queue_messages_from_workers(self)
    @cython.locals(scan=HeaderScanner)
    cpdef _update_transactions_on_send(self, StreamConnection connection, bytes data)
    cpdef _update_calls(
        self, StreamConnection connection, HeaderScanner scan, bytes data
    )
    cpdef _queue_outgoing_message(self, StreamConnection connection, bytes message)
    @cython.locals(connections=list, output=list, index=Py_ssize_t, connection=StreamConnection)
    cpdef flush(self)
    cpdef bytes _pop_pending_output(self, StreamConnection connection)
    cpdef write(self, StreamConnection connection, bytes data)
    @cython.locals(sent=Py_ssize_t)
    cpdef bytes _write_to_socket(self, StreamConnection connection, bytes data)
    cdef _on_end_of_input(self, StreamConnection connection)
    cdef _close_if_drained(self, StreamConnection connection)
    @cython.locals(idle_s=double, timeout_s=double, is_used=bint)
    cdef _close_if_idle(self, StreamConnection connection, double now)

cdef bint _is_success_response(bytes message) except *
cdef _forget_call_on_bye(StreamConnection connection, bytes request)
