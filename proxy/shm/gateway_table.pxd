cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from proxy.shm.arena cimport Arena
from proxy.shm.hash_functions cimport fnv1a, mix64

cdef uint64_t _MASK32
cdef size_t _GATEWAY_LIST_VERSION_OFFSET, _DB_LOAD_ATTEMPTS_OFFSET
cdef size_t _LOCK_OFFSET, _ROWS_OFFSET, _ROW_BYTES, _NAME_LENGTH_OFFSET, _NAME_HASH_OFFSET
cdef size_t _LAST_USE_TIME_OFFSET, _NAME_OFFSET, _DOWN_REASON_OFFSET, _COUNTERS_OFFSET
cdef size_t _STATUS_CODE_COUNTERS_OFFSET
cdef size_t _MAX_STATUS_CODE_COUNTERS
cdef int _STATUS_CODE_SHIFT, _MAX_LOCK_ATTEMPTS
cdef size_t _IS_DISABLED_OFFSET, _IS_DOWN_OFFSET, _PAUSED_UNTIL_OFFSET, _NEXT_TRIAL_CALL_AT_OFFSET
cdef size_t _OTHER_STATUS_FAILURES_COUNTER
cdef Py_ssize_t _MAX_NAME_BYTES, _DOWN_REASON_BYTES


@cython.final
cdef class GatewayTable:
    cdef readonly Arena arena
    cdef readonly uint32_t row_count

    @cython.locals(hash32=uint32_t, length=uint32_t, step=uint32_t, row=uint32_t, offset=size_t)
    cpdef int64_t find_row(self, bytes name) except -2
    @cython.locals(row=int64_t)
    cpdef int64_t find_or_allocate_row(self, bytes name, uint64_t now_s) except -1
    @cython.locals(attempts_left=int)
    cdef int _lock_with_retries(self) except -1
    @cython.locals(hash32=uint32_t, step=uint32_t, row=uint32_t, offset=size_t, oldest_row=int64_t,
                   oldest_used_at=uint64_t, used_at=uint32_t)
    cdef int64_t _allocate_row(self, bytes name, uint64_t now_s) except -1
    cpdef bytes gateway_name(self, uint32_t row)
    cpdef uint32_t read_u32(self, uint32_t row, size_t field) except? 4294967295
    cpdef int write_u32(self, uint32_t row, size_t field, uint32_t value) except -1
    cpdef bint compare_swap_u32(
        self, uint32_t row, size_t field, uint32_t expected, uint32_t new_value
    ) except -1
    cpdef uint64_t read_u64(self, uint32_t row, size_t field) except? 18446744073709551615
    cpdef int write_u64(self, uint32_t row, size_t field, uint64_t value) except -1
    cpdef bint is_disabled(self, uint32_t row) except -1
    @cython.locals(offset=size_t)
    cpdef bint is_gateway_available(self, uint32_t row, uint64_t wall_ms) except -1
    cpdef bytes down_reason(self, uint32_t row)
    cpdef int set_down_reason(self, uint32_t row, bytes reason) except -1
    cpdef int increment_counter(
        self, uint32_t row, size_t counter_index, int64_t amount=*
    ) except -1
    cpdef uint64_t read_counter(self, uint32_t row,
        size_t counter_index) except? 18446744073709551615
    @cython.locals(start=size_t, offset=size_t, entry=uint64_t)
    cpdef int count_failure(self, uint32_t row, uint64_t code) except -1
    cdef size_t _row_offset(self, uint32_t row) except 0


cdef uint32_t _hash_gateway_name(bytes name) except 0
