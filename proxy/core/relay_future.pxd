cimport cython
from proxy.core.fork cimport Fork
from proxy.core.async_operations cimport AsyncOperation, rounded_timeout_s
from proxy.sip.message cimport Message
from proxy.transaction.timers cimport Timers

cdef int _INVITE_BACKUP_TIMER_ID
cdef double _DELAY_BEFORE_INVITE_BACKUP_S

@cython.final
cdef class RelayFuture(AsyncOperation):
    cdef public int status
    cdef public Message response
    cdef public Fork fork
    cdef public double timeout
    cdef dict _timeout_by_attempt
    cdef public bytes stored_invite_key
    cdef init_relay_fields(self)
    @cython.locals(fork=Fork)
    cpdef end(self, int status)
    @cython.locals(timers=Timers)
    cpdef set_timeout(self, Fork fork, double timeout, double now)
