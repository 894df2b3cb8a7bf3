cimport cython
from cpython.list cimport PyList_GET_ITEM

cdef extern from *:
    void __builtin_prefetch(const void *) noexcept

cdef double NO_DEADLINE
cdef int _TIMERS_PER_BLOCK, _TIMERS_TO_PREFETCH_AHEAD

cdef inline void prefetch_item(list items, Py_ssize_t index) noexcept:
    """Prefetch the first two cache lines of the object at an index."""
    __builtin_prefetch(PyList_GET_ITEM(items, index))
    __builtin_prefetch(<char *>PyList_GET_ITEM(items, index) + 64)

cdef class TimerOwner:
    cpdef on_timer(self, int timer, double now)

@cython.final
cdef class TimerQueueChunk:
    cdef list timer_owners
    cdef int first_pending_index, next_free_index
    cdef double deadlines[128]
    cdef int timer_ids[128]

@cython.final
cdef class TimerQueue:
    cdef double duration, first_deadline, last_fired_at, batching_delay_s
    cdef TimerQueueChunk oldest_block, newest_block
    cdef object blocks_after_oldest
    @cython.locals(block=TimerQueueChunk)
    cdef int start(self, double deadline, TimerOwner owner, int timer) except -1
    @cython.locals(fired=int, block=TimerQueueChunk, index=int, owner=TimerOwner, timer=int)
    cdef int fire_due(self, double now) except -1
    @cython.locals(block=TimerQueueChunk)
    cdef _remove_first(self)

@cython.final
cdef class Timers:
    cdef list _queues
    cpdef start(self, double now, double duration, TimerOwner owner, int timer)
    @cython.locals(queue=TimerQueue)
    cpdef TimerQueue get_queue_for_duration(self, double duration)
    @cython.locals(queue=TimerQueue, earliest=double)
    cpdef object next_deadline(self)
    @cython.locals(queue=TimerQueue, earliest=double)
    cpdef double next_wakeup_time(self) except? -1
    @cython.locals(queue=TimerQueue, fired=int)
    cpdef int fire_due(self, double now) except -1
