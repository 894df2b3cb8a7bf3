cimport cython

cdef double NEVER

cdef class TimerOwner:
    cpdef on_timer(self, int timer, double now)

@cython.final
cdef class TimerQueue:
    cdef object entries
    cdef double deadline, first_deadline
    cdef list newest_entry
    cdef Py_ssize_t fired
    cdef int start(self, double deadline, TimerOwner owner, int timer) except -1
    @cython.locals(fired=int, waiting=list, at=Py_ssize_t, owner=TimerOwner)
    cdef int fire_due(self, double now) except -1

@cython.final
cdef class Timers:
    cdef dict _queues
    cdef list _queue_list
    @cython.locals(queue=TimerQueue)
    cpdef start(self, double now, double duration, TimerOwner owner, int timer)
    @cython.locals(queue=TimerQueue)
    cpdef TimerQueue get_queue_for_duration(self, double duration)
    @cython.locals(queue=TimerQueue, earliest=double)
    cpdef object next_deadline(self)
    @cython.locals(queue=TimerQueue, fired=int)
    cpdef int fire_due(self, double now) except -1
