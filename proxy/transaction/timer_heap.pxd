cimport cython
from proxy.transaction.timers cimport TimerOwner

@cython.final
cdef class Timer:
    cdef TimerHeap _heap
    cdef readonly double deadline
    cdef readonly object callback
    cpdef cancel(self)

cdef class TimerHeap(TimerOwner):
    cdef object _alarm
    cdef double _alarm_at
    cdef list _entries
    cdef Py_ssize_t _running_count, _started_count
    @cython.locals(timer=Timer)
    cpdef Timer call_later(self, double now, double delay_s, object callback)
    @cython.locals(entries=list, deadline=double)
    cdef on_timer_removed(self)
    @cython.locals(earliest=Timer)
    cpdef on_timer(self, int timer, double now)
    cdef _set_alarm(self, double deadline)
