cimport cython

from proxy.registrar.record cimport binding_count, is_binding_live, read_binding_text_field
from proxy.shm.shared_cluster_state cimport SharedClusterState
from proxy.shm.packed cimport get_u16, get_u32
from proxy.shm.table cimport SharedHashTable
from proxy.sip.address cimport Address, parse_address, parse_ipv4_hostport
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport find_byte, slice_equals
from proxy.sip.scanner cimport hash_call_id

cdef int EXPIRES_OFFSET, FLAGS_OFFSET, MODIFIED_TIME_OFFSET, ORIGIN_NODE_OFFSET
cdef int IS_UNRESPONSIVE_OFFSET
cdef int FLAG_BEHIND_NAT, BINDING_HEADER_BYTES
cdef int CONTACT_STRING_INDEX
cdef int HEADER_BYTES, RECEIVED_ADDRESS_STRING_INDEX, SOCKET_STRING_INDEX, SHARING_TAG_STRING_INDEX
cdef int _PING_VIA_BRANCH_BYTES, _MIN_PING_RESPONSE_BYTES, _MAX_MISSED_PINGS, _MAX_PING_CATCH_UP_MS
cdef int _TYPICAL_RECORD_BYTES
cdef double _EXPIRES_FRACTION_UNTIL_OVERDUE
cdef BytesBuilder _ping_buffer
cdef bytes _BRANCH_PARAMETER

@cython.locals(
    line_end=int, offset=int, digits=int, end=int, status="long long", number="long long"
)
cpdef long long parse_ping_response(bytes data) except -2
cdef Address _parse_udp_address(bytes received)


@cython.final
cdef class NatPingScheduler:
    cdef readonly SharedHashTable table
    cdef readonly object location_editor
    cdef public dict listeners
    cdef public tuple advertised_addresses
    cdef public bytes via_node_parameter
    cdef readonly SharedClusterState cluster
    cdef readonly long long next_table_bucket, last_run_at_ms, ping_cycle_number
    cdef public long long ignores_misses_until
    cdef readonly dict missed_ping_counts, missed_pings_in_previous_cycle, unresponsive_contacts
    cdef readonly dict unresponsive_in_previous_cycle

    @cython.locals(
        buckets="long long", first_bucket="long long", end_bucket="long long", round_ms="long long",
        now_at="long long", pings=list,
    )
    cpdef list collect_due_pings(self, long long wall_ms, long long interval_s, int worker_index,
        int worker_count,
                   bytes call_id)
    cdef int _begin_ping_cycle(self, long long cycle_number) except -1
    @cython.locals(offset=Py_ssize_t, _=Py_ssize_t)
    cdef _queue_pings_of_aor(
        self, bytes aor, bytes payload, long long now, long long interval, bytes call_id, list pings
    )
    @cython.locals(aor=bytes, payload=bytes, heads=bytes, head_at=Py_ssize_t)
    cdef int _queue_pings_up_to_bucket(
        self, long long end_bucket, long long now, long long interval, bytes call_id, list pings
    ) except -1
    cdef bint _needs_ping(self, bytes payload, Py_ssize_t offset, long long now,
                          long long interval) except *
    @cython.locals(socket=bytes, contact=bytes, received=bytes,
                   address=Address, ping_id="unsigned int", missed=int, listener=int, counts_misses=bint)
    cdef _queue_ping(
        self, bytes aor, bytes payload, Py_ssize_t offset, long long now, bytes call_id, list pings
    )
    @cython.locals(modified="long long", expires="long long")
    cdef bint _on_unresponsive(self, bytes aor, bytes contact, bytes payload, Py_ssize_t offset,
        int missed_pings,
                          long long now) except *
    @cython.locals(ping_id_hex=bytes, draft=BytesBuilder)
    cdef bytes _build_options(self, bytes contact, bytes socket, unsigned int ping_id,
        bytes call_id)
    @cython.locals(short_id="unsigned int", foreign_ids=list)
    cpdef list record_ping_responses(self, list ping_ids, long long wall_ms)
    cpdef bint on_response(self, bytes branch, long long wall_ms) except *
