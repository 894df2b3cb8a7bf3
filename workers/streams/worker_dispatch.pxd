cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.draining_calls cimport DrainingCalls
from proxy.shm.inbox cimport Inbox
from proxy.shm.process_table cimport Counters
from proxy.shm.shards cimport Shards
from proxy.sip.address cimport Address
from proxy.sip.scanner cimport call_id_hash
from workers.system.wakeups cimport wake_owners

cdef int INTERNAL_LISTENER, HANDED_OFF, INBOX_FULL, FULL, WAKE
cdef bytes RESPONSE, UNSENT


@cython.final
cdef class Delivery:
    cdef readonly object child
    cdef readonly object places
    cdef readonly list inboxes
    cdef readonly Shards shards
    cdef readonly Counters counters
    cdef readonly list draining
    cdef readonly dict sleepers
    cdef readonly object version
    cpdef pass_on(self, uint32_t call, int listener, Address source, long long received_ns,
                  bytes data)
    cpdef give_back(self, bytes data)
    @cython.locals(place=int, inbox=Inbox, outcome=int)
    cdef _put(self, uint32_t call, int listener, bytes sockaddr, long long received_ns, bytes data)
    @cython.locals(place=int, kept=DrainingCalls)
    cdef int _owner(self, uint32_t call) except -1
    cpdef wake(self)
