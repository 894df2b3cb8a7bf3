cimport cython

from proxy.shm.inbox cimport InterProcessQueue
from proxy.shm.process_table cimport Counters
from proxy.sip.address cimport Address
from proxy.tracing.selection cimport TraceSelector

cdef int _LOWEST_FIRST_BYTE_OF_SIP_MESSAGE, LISTENER_ID_FOR_IPC_MESSAGES, OUTGOING_MESSAGE_FLAG
cdef int _TRACE_DROPS_COUNTER_ID
cdef long long _SECOND_NS, _MIN_TIMESTAMP_INCREMENT_NS

@cython.final
cdef class TraceTap:
    cdef readonly InterProcessQueue tracer_inbox
    cdef readonly TraceSelector trace_selector
    cdef readonly tuple listener_sockaddrs
    cdef readonly Counters counters
    cdef long long last_timestamp_ns
    @cython.locals(listener=int, sockaddr=bytes, received_ns="long long", data=bytes,
                   trace_mask=int,
                   dropped=int)
    cpdef trace_received(self, list batch)
    @cython.locals(address=Address, listener=int, now_ns="long long", data=bytes, trace_mask=int,
                   dropped=int)
    cpdef trace_sent(self, list outbox)
    cpdef bint _queue_copy_for_tracer(self, int trace_mask, int listener, bytes remote_sockaddr,
        long long timestamp_ns,
                    bytes data) except -1
