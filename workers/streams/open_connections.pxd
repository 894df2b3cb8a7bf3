cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.flows cimport FlowTable
from proxy.sip.address cimport Address, address_from
from proxy.sip.grammar cimport Bytes, word_at
from proxy.sip.scanner cimport call_id_hash
from proxy.streams.retransmission cimport Repetition
from proxy.transaction.timers cimport Queue, Timers
from workers.streams.connection cimport Connection, Owner
from workers.streams.worker_dispatch cimport Delivery
from workers.streams.socket_calls cimport transmit

cdef int V4
cdef double LAST_S


cdef class OpenConnections(Owner):
    cdef readonly FlowTable flows
    cdef readonly Delivery delivery
    cdef readonly dict by_number
    cdef readonly object admission
    cdef readonly object counters
    cdef readonly object log
    cdef readonly Timers timers
    cdef readonly Queue watching
    cdef readonly Repetition repetition
    cdef readonly Repetition asked
    cdef readonly object poller
    cdef readonly int poll_fd
    cdef readonly dict connections
    cdef readonly list slots
    cdef readonly list free
    cdef readonly dict to
    cdef readonly dict greeting
    cdef readonly dict quiet
    cdef dict failures
    cdef readonly double now
    cdef readonly long long wall_ns
    cpdef greeted(self, Connection connection)
    @cython.locals(flow=uint64_t, slot=int, connection=Connection)
    cpdef Connection find(self, bytes sockaddr, int listener)
    cpdef bint awaits_answer(self, Connection connection, double now) except *
    cpdef bint is_awaited(self, Connection connection) except *
    cpdef close(self, Connection connection, str why)

@cython.locals(p=Bytes, at=int)
cdef uint64_t flow_in(bytes sockaddr) except? 1
