cimport cython

from proxy.sip.grammar cimport Bytes, ranges_equal, word_at
from proxy.streams.header_scan cimport HeaderScan
from proxy.transaction.timers cimport TimerQueue, TimerOwner, Timers

cdef double FIRST_INTERVAL_S, MAX_INTERVAL_S, _GIVE_UP_AFTER_S
cdef int CANCEL_KIND, HASH_BUCKETS, MAX_POOLED
cdef unsigned long long _MASK, _HASH_MULTIPLIER, _64_BITS, _SECRET


@cython.final
cdef class PendingStreamRequest(TimerOwner):
    cdef StreamRetransmitter retransmitter
    cdef object connection
    cdef bytes data
    cdef int branch_start
    cdef int branch_size
    cdef int method_kind
    cdef unsigned long long branch_hash
    cdef PendingStreamRequest next_in_bucket
    cdef double interval
    cdef double waited_s
    cdef init_request(self, StreamRetransmitter repetition, object way, HeaderScan head, bytes data,
               unsigned long long mark)


@cython.final
cdef class StreamRetransmitter:
    cdef readonly Timers timers
    cdef readonly double first_s
    cdef TimerQueue first_timer_queue
    cdef readonly Py_ssize_t max_bytes
    cdef readonly object resend
    cdef list buckets
    cdef list pool
    cdef readonly Py_ssize_t count
    cdef readonly Py_ssize_t cancel_count
    cdef readonly Py_ssize_t pending_bytes
    cdef readonly unsigned long long retransmission_count
    @cython.locals(mark="unsigned long long", held=PendingStreamRequest)
    cpdef track_request(self, object way, HeaderScan head, bytes data, double now)
    @cython.locals(held=PendingStreamRequest)
    cpdef on_response(self, object way, HeaderScan head, bytes data)
    @cython.locals(size=int, held=PendingStreamRequest)
    cdef PendingStreamRequest _find_request(
        self, HeaderScan head, bytes data, unsigned long long mark
    )
    @cython.locals(at=Py_ssize_t, other=PendingStreamRequest)
    cdef stop_tracking_request(self, PendingStreamRequest held)
    cdef retransmit(self, PendingStreamRequest held, double now)
    @cython.locals(held=PendingStreamRequest)
    cpdef bint has_pending_request(self, object way) except *
    @cython.locals(found=list, held=PendingStreamRequest, beside=PendingStreamRequest)
    cpdef list drop_connection(self, object way)


@cython.locals(mark="unsigned long long")
cdef unsigned long long _hash_branch(Bytes p, int start, int end) noexcept
