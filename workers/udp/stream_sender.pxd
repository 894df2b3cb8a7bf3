cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.flows cimport Flows
from proxy.shm.inbox cimport Inbox
from proxy.sip.address cimport Address
from proxy.streams.header_scan cimport is_response
from workers.system.wakeups cimport wake_owners

cdef int FULL, WAKE, OPEN


@cython.final
cdef class StreamSender:
    cdef readonly Flows flows
    cdef readonly list inboxes
    cdef readonly list eventfds
    cdef readonly dict sleepers
    cdef list answers
    @cython.locals(datagrams=list, entry=tuple, address=Address, data=bytes)
    cpdef list take(self, list outbox, list failed)
    @cython.locals(answers=list)
    cpdef finish(self, list failed)
    @cython.locals(address=Address, left=Address, flow=uint64_t, place=int, outcome=int,
                   inbox=Inbox)
    cdef push(self, tuple entry, list failed)
    cdef int place_towards(self, Address address) except -2
