cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from proxy.shm.arena cimport Arena


cdef unsigned long long _MASK64

@cython.final
cdef class Counters:
    cdef Arena _arena
    cdef readonly size_t first_counter_offset
    cdef readonly uint32_t counter_count
    cdef Counters _counters_in_extra_file

    cpdef int add(self, uint32_t counter, int64_t amount=*) except -1
    @cython.locals(value="uint64_t")
    cpdef int64_t get(self, uint32_t counter) except? -1
    cpdef int set(self, uint32_t counter, int64_t value) except -1
    cdef int _add_to_extra_counter(self, uint32_t counter, int64_t amount) except -1
    cdef Counters _require_extra_counters(self, uint32_t counter)


@cython.final
cdef class ProcessTable:
    cdef readonly Arena arena
    cdef readonly uint32_t row_count
    cdef readonly uint32_t counter_count
    cdef readonly size_t counter_arrays_offset
    cdef readonly size_t counter_row_bytes
    cdef public ProcessTable extra_counters_table

    @cython.locals(offset="size_t")
    cpdef int record_heartbeat(self, uint32_t row, uint64_t now) except -1
    cpdef Counters counters(self, uint32_t row)
    @cython.locals(offset="size_t", row="Py_ssize_t", total="uint64_t", value="uint64_t")
    cpdef int64_t counter_total(self, uint32_t counter) except? -1
    cdef ProcessTable _require_extra_counters_table(self, uint32_t counter)
    cdef size_t _row_offset(self, uint32_t row) except 0

cdef inline int _add_to_counter(Counters counters, size_t offset, int64_t amount) except -1:
    """Add `amount` to one of this process's counters. The offset must be within the file."""
    if counters._arena.base == NULL:
        return counters._arena.add_unshared_u64(offset, amount)  # raises, because the file is closed
    (<uint64_t *>(counters._arena.base + offset))[0] += amount
    return 0
