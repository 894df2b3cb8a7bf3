cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.flows cimport FlowTable
from proxy.sip.address cimport Address, address_from_sockaddr, address_with_transport
from proxy.sip.grammar cimport Bytes, word_at
from proxy.sip.scanner cimport datagram_call_id_hash
from proxy.streams.admission cimport ConnectionAdmission
from proxy.streams.retransmission cimport StreamRequestRetryQueue
from proxy.transaction.timers cimport TimerQueue, Timers
from workers.streams.connection cimport StreamConnection, ConnectionCallbacks
from workers.streams.worker_dispatch cimport WorkerDispatcher
from workers.streams.socket_calls cimport transmit

cdef int _IPV4_FAMILY, STATE_CLOSED, STATE_CONNECTING, STATE_OPEN
cdef double RETRANSMIT_TIMEOUT_S


cdef class OpenConnections(ConnectionCallbacks):
    cdef readonly FlowTable flows
    cdef readonly WorkerDispatcher dispatcher
    cdef readonly dict listeners_by_id
    cdef readonly ConnectionAdmission connection_limiter
    cdef readonly object counters
    cdef readonly object log
    cdef readonly Timers timers
    cdef readonly TimerQueue idle_check_timers
    cdef readonly StreamRequestRetryQueue pending_received_sip_requests
    cdef readonly StreamRequestRetryQueue pending_sent_sip_requests
    cdef readonly object poller
    cdef readonly int epoll_fd
    cdef readonly dict connections
    cdef readonly list connection_by_flow_table_slot
    cdef readonly list free_flow_table_slots
    cdef readonly dict connection_by_address
    cdef readonly dict connections_in_handshake
    cdef readonly dict stalled_handshakes
    cdef dict logged_connect_failures
    cdef readonly double now
    cdef readonly long long wall_ns
    @cython.locals(slot=Py_ssize_t, connection=StreamConnection)
    cpdef StreamConnection add_connection(self, int fd, object listener, Address peer, bint is_outbound)
    cpdef begin_handshake(self, StreamConnection connection, double timeout_s)
    @cython.locals(connection=StreamConnection)
    cpdef release_slots_of_stalled_handshakes(self)
    cpdef remove_from_pending_handshakes(self, StreamConnection connection)
    @cython.locals(flow=uint64_t, slot=int, connection=StreamConnection)
    cpdef StreamConnection find_or_connect(self, bytes sockaddr, int listener, bytes message)
    cpdef bint awaits_response(self, StreamConnection connection, double now) except *
    cpdef bint may_peer_expect_more_data(self, StreamConnection connection) except *
    cpdef remove_from_address_index(self, StreamConnection connection)
    cpdef fail_pending_requests(self, StreamConnection connection)
    cpdef close(self, StreamConnection connection, str reason)

cdef bytes _outbound_key(bytes sockaddr, bytes certificate_name)
@cython.locals(p=Bytes, offset=int)
cdef uint64_t _flow_id_from_sockaddr(bytes sockaddr) except? 1
