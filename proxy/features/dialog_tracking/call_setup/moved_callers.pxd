cimport cython

from proxy.core.context cimport WorkerContext
from proxy.core.next_hop.moved_phones cimport find_moved_party
from proxy.core.response_context cimport ResponseContext
from proxy.transaction.timers cimport TimerOwner

cdef double _CHECK_INTERVAL_S


cdef class RingingCallers(TimerOwner):
    cdef WorkerContext worker
    cdef list _forks
    cdef object _redials
    cpdef watch(self, ResponseContext fork)
    @cython.locals(forks=list, fork=ResponseContext)
    cpdef on_timer(self, int timer, double now)
