cimport cython
from proxy.core.fork cimport Fork
from proxy.core.pending cimport Pending, round_timeout
from proxy.sip.message cimport Message
from proxy.transaction.timers cimport Timers

cdef int TIMEOUT_TIMER, STORE_TIMER
cdef double STORE_AFTER_S

@cython.final
cdef class Outcome(Pending):
    cdef public int status
    cdef public Message response
    cdef public Fork context
    cdef public double timeout
    cdef public bytes stored_key
    cdef init_outcome(self)
    @cython.locals(context=Fork)
    cpdef end(self, int status)
    @cython.locals(timers=Timers)
    cpdef set_timeout(self, Fork context, double timeout, double now)
