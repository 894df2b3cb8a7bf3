cimport cython

from proxy.transaction.timers cimport TimerOwner, Timers

cdef class AsyncOperation(TimerOwner):
    cdef public bint is_operation_running
    cdef public bint is_done
    cdef public object result
    cdef public object waiter
    cdef public RunningAsyncOperations operation_tracker
    cdef init_fields(self)
    cpdef object outcome(self)
    @cython.locals(tracker=RunningAsyncOperations)
    cpdef finish(self, object result)
    @cython.locals(tracker=RunningAsyncOperations)
    cpdef on_timer(self, int timer, double now)

cdef class RunningAsyncOperations:
    cdef readonly Timers timers
    cdef readonly object counters
    cdef readonly int count
    cpdef bint try_add_with_timeout(
        self, AsyncOperation operation, double timeout_s, double now
    ) except *
    cpdef on_operation_finished(self)
    cpdef on_operation_timed_out(self)

cdef double _MAX_TIMEOUT_ROUNDED_TO_TENTHS_S, MAX_POLICY_LOOKUP_SECONDS

cpdef double rounded_timeout_s(double seconds) except? -1
