cimport cython

from proxy.sip.grammar cimport Bytes, ranges_equal, word_at
from proxy.streams.header_scan cimport HeaderScanner
from proxy.transaction.timers cimport TimerQueue, TimerOwner, Timers

cdef double _FIRST_RETRANSMIT_INTERVAL_S, _MAX_RETRANSMIT_INTERVAL_S, _RETRANSMIT_TIMEOUT_S
cdef int CANCEL_METHOD_FIRST_BYTE, _HASH_BUCKET_COUNT, _MAX_REUSABLE_REQUEST_OBJECTS
cdef unsigned long long _BUCKET_INDEX_MASK, _HASH_MULTIPLIER, _MASK64, _BRANCH_HASH_SEED


@cython.final
cdef class StreamRequestAwaitingResponse(TimerOwner):
    cdef StreamRequestRetryQueue retransmitter
    cdef object connection
    cdef bytes data
    cdef int via_branch_offset
    cdef int via_branch_length
    cdef int ack_or_cancel_marker
    cdef unsigned long long via_branch_hash
    cdef StreamRequestAwaitingResponse next_in_bucket
    cdef double retransmit_interval_s
    cdef double total_wait_s
    cdef init_request(self, StreamRequestRetryQueue retransmitter, object connection,
        HeaderScanner header_scan, bytes data,
               unsigned long long branch_hash)


@cython.final
cdef class StreamRequestRetryQueue:
    cdef readonly Timers timers
    cdef readonly double first_retransmit_interval_s
    cdef TimerQueue first_retransmit_timer_queue
    cdef readonly Py_ssize_t max_pending_bytes
    cdef readonly object resend_callback
    cdef list hash_buckets
    cdef list request_object_pool
    cdef readonly Py_ssize_t pending_count
    cdef readonly Py_ssize_t pending_cancel_count
    cdef readonly Py_ssize_t pending_bytes
    cdef readonly unsigned long long retransmission_count
    @cython.locals(branch_hash="unsigned long long", request=StreamRequestAwaitingResponse)
    cpdef track_request(self, object connection, HeaderScanner header_scan, bytes data, double now)
    @cython.locals(request=StreamRequestAwaitingResponse)
    cpdef on_response(self, object connection, HeaderScanner header_scan, bytes data)
    @cython.locals(size=int, request=StreamRequestAwaitingResponse)
    cdef StreamRequestAwaitingResponse _find_request(
        self, HeaderScanner header_scan, bytes data, unsigned long long branch_hash
    )
    @cython.locals(bucket_index=Py_ssize_t, previous=StreamRequestAwaitingResponse)
    cdef stop_tracking_request(self, StreamRequestAwaitingResponse request)
    cdef resend_to_worker(self, StreamRequestAwaitingResponse request, double now)
    @cython.locals(request=StreamRequestAwaitingResponse)
    cpdef bint has_pending_request(self, object connection) except *
    @cython.locals(
        requests=list, request=StreamRequestAwaitingResponse,
        next_request=StreamRequestAwaitingResponse
    )
    cpdef list drop_connection(self, object connection)


@cython.locals(branch_hash="unsigned long long")
cdef unsigned long long _hash_branch(Bytes data, int start, int end) noexcept
