cimport cython

from proxy.registrar.record cimport (
    binding_count_in_buffer, binding_text_field_equals, is_binding_live, offset_of_binding_string,
    read_binding_text_field,
)
from proxy.registrar.ping_batch cimport PingBatch
from proxy.registrar.ping_counts cimport PingCounts, PingResponses
from proxy.shm.bucket_copy cimport BucketCopy, RecordCopy
from proxy.shm.shared_cluster_state cimport SharedClusterState
from proxy.shm.packed cimport get_u16, get_u32
from proxy.shm.table cimport SharedHashTable
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport Bytes, find_byte, slice_equals
from proxy.sip.scanner cimport fnv1a

cdef int EXPIRES_OFFSET, FLAGS_OFFSET, MODIFIED_TIME_OFFSET, ORIGIN_NODE_OFFSET
cdef int IS_UNRESPONSIVE_OFFSET
cdef int FLAG_BEHIND_NAT, BINDING_HEADER_BYTES
cdef int CONTACT_STRING_INDEX
cdef int HEADER_BYTES, RECEIVED_ADDRESS_STRING_INDEX, SOCKET_STRING_INDEX, SHARING_TAG_STRING_INDEX
cdef int _PING_VIA_BRANCH_BYTES, _MIN_PING_RESPONSE_BYTES, _MAX_MISSED_PINGS, _MAX_PING_CATCH_UP_MS
cdef int _TYPICAL_RECORD_BYTES
cdef double _EXPIRES_FRACTION_UNTIL_OVERDUE
cdef unsigned int _PING_ID_MASK
cdef bytes _BRANCH_PARAMETER, _HEX_DIGITS, _LAST_HEADERS

@cython.locals(
    line_end=int, offset=int, digits=int, end=int, status="long long", number="long long"
)
cpdef long long parse_ping_response(const unsigned char *data, int size) except -2
@cython.locals(digits="const unsigned char *", index=int)
cdef _add_ping_id(BytesBuilder draft, unsigned int ping_id)


@cython.final
cdef class NatPingScheduler:
    cdef readonly SharedHashTable table
    cdef readonly object location_editor
    cdef BucketCopy _bucket
    cdef PingBatch _batch
    cdef bytes _last_headers, _socket, _sent_by
    cdef int _listener
    cdef public dict listeners
    cdef public tuple advertised_addresses
    cdef public bytes via_node_parameter
    cdef readonly SharedClusterState cluster
    cdef readonly long long next_table_bucket, last_run_at_ms, ping_cycle_number
    cdef public long long ignores_misses_until
    cdef PingCounts missed_ping_counts, missed_pings_in_previous_cycle
    cdef readonly dict unresponsive_contacts, unresponsive_in_previous_cycle

    @cython.locals(
        buckets="long long", first_bucket="long long", end_bucket="long long", round_ms="long long",
        now_at="long long",
    )
    cpdef PingBatch collect_due_pings(self, long long wall_ms, long long interval_s, int worker_index,
        int worker_count,
                   bytes call_id)
    cdef int _begin_ping_cycle(self, long long cycle_number) except -1
    @cython.locals(offset=Py_ssize_t, _=Py_ssize_t)
    cdef _queue_pings_of_aor(
        self, RecordCopy record, long long now, long long interval
    )
    @cython.locals(index=int, heads=bytes, head_at=Py_ssize_t)
    cdef int _queue_pings_up_to_bucket(
        self, long long end_bucket, long long now, long long interval, bytes call_id
    ) except -1
    cdef bint _needs_ping(self, Bytes payload, Py_ssize_t offset, long long now,
                          long long interval) except *
    @cython.locals(payload=Bytes, text=Bytes, received=bytes, start=int, end=int, node=int, ping_id="unsigned int",
                   missed=int, counts_misses=bint, is_unresponsive=bint)
    cdef _queue_ping(self, RecordCopy record, Py_ssize_t offset, long long now)
    @cython.locals(missed=int)
    cdef int _count_ping(self, unsigned int ping_id, bint counts_misses, long long now) except -1
    cdef _select_socket(self, bytes socket)
    @cython.locals(aor=bytes, payload=Bytes, modified="long long", expires="long long")
    cdef bint _on_unresponsive(self, RecordCopy record, object ping_id, Py_ssize_t offset,
        int missed_pings,
                          long long now) except *
    @cython.locals(draft=BytesBuilder)
    cdef _add_options(self, Bytes payload, int contact_start, int contact_end, unsigned int ping_id)
    @cython.locals(ping_id="unsigned int", index=Py_ssize_t, foreign_ids=list)
    cpdef list record_ping_responses(self, PingResponses responses, long long wall_ms)
    cdef bint _record_response(self, unsigned int ping_id, long long wall_ms) except -1
    cpdef bint on_response(self, bytes branch, long long wall_ms) except *
