cimport cython
from proxy.core.async_operations cimport AsyncOperation
from proxy.transaction.timer_heap cimport Timer, TimerHeap

cdef class CallJob:
    cdef readonly object worker
    cdef readonly bytes key
    cdef readonly bint is_running
    cdef JobRunner _runner
    cdef object _coroutine, _queued_with
    cdef Timer _timer
    cdef AsyncOperation _operation
    cdef double _wake_at
    cpdef cancel(self)
    @cython.locals(is_suspended=bint)
    cpdef step(self)
    cdef _mark_as_running(self)
    cdef _queue_after(self, double delay_s)
    cdef _stop_waiting(self)

@cython.final
cdef class JobRunner:
    cdef readonly TimerHeap timers
    cdef public object call_soon, read_queue_delay_s, owns_call
    cdef readonly dict single_call_jobs
    cdef object _worker, _awaiting_since
    cdef list _queues
    cdef Py_ssize_t _queued_count
    cdef bint _is_slice_requested
    cdef double _slice_requested_at, _peak_queue_delay_s, _queue_delay_read_at
    cdef Timer _retry_timer
    cdef enqueue(self, CallJob job)
    cdef on_awaiting_response(self, CallJob job)
    cdef release(self, CallJob job)
    cdef _request_slice(self)
    @cython.locals(job=CallJob)
    cpdef _run_slice(self)
    cdef CallJob _find_next_job(self)
    cdef bint _is_saturated(self) except -1
    cdef double _update_queue_delay(self) except -1
