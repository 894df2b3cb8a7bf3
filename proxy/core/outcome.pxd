cimport cython
from proxy.core.fork cimport Fork
from proxy.core.pending cimport Pending, round_timeout
from proxy.sip.message cimport Message
from proxy.transaction.timers cimport Timers

cdef int RELAY_TIMEOUT_TIMER, RECOVERY_STORE_TIMER
cdef double RECOVERY_STORE_DELAY_S

@cython.final
cdef class Outcome(Pending):
    cdef public int status
    cdef public Message response
    cdef public Fork fork
    cdef public double timeout
    cdef public bytes recovery_key
    cdef init_outcome(self)
    @cython.locals(fork=Fork)
    cpdef end(self, int status)
    @cython.locals(timers=Timers)
    cpdef set_timeout(self, Fork fork, double timeout, double now)
