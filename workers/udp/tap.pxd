cimport cython

from proxy.shm.inbox cimport Inbox
from proxy.shm.process_table cimport Counters
from proxy.sip.address cimport Address
from proxy.tracing.selection cimport TraceSelector

cdef int FIRST_LETTER, FULL, INTERNAL_LISTENER, OUTGOING_FLAG, TRACE_DROPS
cdef long long SECOND_NS, STEP_NS

@cython.final
cdef class TraceTap:
    cdef readonly Inbox ring
    cdef readonly TraceSelector selection
    cdef readonly tuple own
    cdef readonly Counters counters
    cdef long long last_ns
    @cython.locals(listener=int, sockaddr=bytes, received_ns="long long", data=bytes, wanted=int,
                   dropped=int)
    cpdef trace_received(self, list batch)
    @cython.locals(address=Address, listener=int, now_ns="long long", data=bytes, wanted=int,
                   dropped=int)
    cpdef trace_sent(self, list outbox)
    cpdef bint queue_copy_for_tracer(self, int wanted, int listener, bytes other,
        long long moment_ns,
                    bytes data) except -1
