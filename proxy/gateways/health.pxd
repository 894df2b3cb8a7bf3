cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.gateway_table cimport GatewayTable

cdef size_t CONSECUTIVE_503S_FIELD, CONSECUTIVE_TIMEOUTS_FIELD, IS_DOWN_FIELD, LAST_RESPONSE_AT_FIELD

cpdef bint record_gateway_success(
    GatewayTable table, uint32_t row, uint64_t now_ms, uint64_t wall_ms, bint is_ping=*) except -1
cpdef postpone_next_probe_call(GatewayTable table, uint32_t row, uint64_t wall_ms)
