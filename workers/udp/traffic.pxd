cimport cython
from proxy.registrar.ping_counts cimport PingResponses
from proxy.shm.process_table cimport Counters
from workers.udp.trace_tap cimport TraceTap

ctypedef const unsigned char *Bytes

cdef int LISTENER_ID_FOR_IPC_MESSAGES
cdef int _RECEIVED_REQUEST_COUNTERS_BASE, _SENT_REQUEST_COUNTERS_BASE
cdef int _RECEIVED_RESPONSE_COUNTERS_BASE
cdef int _SENT_RESPONSE_COUNTERS_BASE
cdef int BASE_COLUMN_OF_QUEUE_TIMES
cdef int BASE_COLUMN_OF_PROCESSING_TIMES
cdef int PROCESSING_TIME_HISTOGRAM_COUNT, SHM_COLUMNS_PER_HISTOGRAM, HISTOGRAM_BUCKET_COUNT
cdef int _OTHER_METHOD_INDEX
cdef int _LATENCY_CATEGORY_OTHER_REQUEST
cdef int _LATENCY_CATEGORY_RESPONSE, BYTE_VALUE_COUNT
cdef int _MAX_METHOD_NAME_BYTES
cdef int METHOD_BY_FIRST_BYTE[256]
cdef int FIRST_BYTES[14]
cdef int SECOND_BYTES[14]
cdef int THIRD_BYTES[14]
cdef int NAME_LENGTHS[14]
cdef int LATENCY_CATEGORY_BY_METHOD[15]
cdef long long BUCKET_BOUNDS_US[14]

@cython.locals(p=Bytes, index=int)
cpdef int counter_index_of_sip_method(bytes datagram) except -1
@cython.locals(p=Bytes, code=int)
cpdef int status_code_of(bytes data) except -1
@cython.locals(bucket=int)
cpdef int histogram_bucket(long long time_us) except -1

@cython.final
cdef class TrafficStats:
    cdef readonly Counters counters
    cdef public TraceTap sip_trace_tap
    cdef int received_count_by_latency_category[5]
    @cython.locals(listener=int, data=bytes, code=int, method=int)
    cpdef count_received(self, list batch)
    @cython.locals(index=Py_ssize_t)
    cpdef count_keepalive_responses(self, PingResponses responses)
    @cython.locals(data=bytes, code=int)
    cpdef count_sent(self, list outbox)
    @cython.locals(total=int, kind=int, count=int)
    cpdef record_latency(self, long long waited_ns, long long processing_ns)
    cdef _add_to_histogram(self, int first_column, int count, long long time_us)
