cimport cython

from proxy.sip.address cimport Address
from proxy.streams.framing cimport SipStreamFramer
from proxy.transaction.timers cimport TimerOwner
from workers.streams.tls cimport TlsLayer


cdef class StreamConnection


cdef class ConnectionCallbacks:
    cpdef on_connection_timer(self, StreamConnection connection, int timer_id, double now)


@cython.final
cdef class StreamConnection(TimerOwner):
    cdef readonly ConnectionCallbacks loop
    cdef readonly int fd
    cdef readonly int listener
    cdef public Address peer_address
    cdef public object peer_ip_key_for_limits
    cdef readonly bint is_outbound
    cdef public int state
    cdef public TlsLayer tls_layer
    cdef public object websocket_upgrade_handler
    cdef public object websocket
    cdef readonly SipStreamFramer framer
    cdef public bytes input_buffer, handshake_failure_cause
    cdef public bint is_queued_for_handshake_step
    cdef public Address outbound_connect_address
    cdef public double last_received_at
    cdef public double partial_message_since
    cdef public bint has_received_message
    cdef public bytes output
    cdef list output_chunks_after_first
    cdef public bytes bytes_awaiting_writable_socket
    cdef public double last_request_at
    cdef public dict ringing_deadline_by_branch, call_deadlines
    cdef public bytes certificate_name
    cdef public bint is_half_closed
    @cython.locals(messages=list, payload=bytes)
    cpdef list extract_messages(self, bytes data)
    cpdef track_ringing_call(self, bytes branch, object deadline)
    cpdef bint has_ringing_call(self, double now) except *
    cpdef track_established_call(self, object call_id_hash, object deadline)
    cpdef bytes pop_final_bytes_before_close(self)
    cpdef free_buffers(self)
    cpdef object framing_error(self)
    @cython.locals(partial=bytearray)
    cpdef Py_ssize_t partial_message_bytes(self) except -1
    cpdef bint has_output(self) except *
    cpdef queue_message(self, bytes message)
    cpdef queue_bytes(self, bytes data)
    @cython.locals(data=bytes)
    cpdef bytes take_output(self)
