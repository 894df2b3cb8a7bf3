cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from proxy.shm.arena cimport Arena

cdef uint64_t _MASK32
cdef size_t _MAX_RATE_LIMIT_NAME_BYTES, _HASH_INDEX_OFFSET_IN_FILE, _RATE_LIMIT_NAME_LENGTH_OFFSET
cdef size_t _RATE_LIMIT_NAME_OFFSET


@cython.final
cdef class RateLimitHashIndex:
    cdef Arena _arena
    cdef size_t _capacity, _entries_offset, _entry_bytes
    cdef int64_t _index_mask
    cdef uint64_t _hash_seed

    @cython.locals(tags_on_path="int64_t", step="int64_t", offset="int64_t", probe_length="int64_t")
    cpdef int clear_deletion_markers(self, int64_t index) except -1
    @cython.locals(
        entry_number="uint64_t", offset="size_t", length="uint32_t", home_index="int64_t"
    )
    cdef int64_t _probe_length(self, int64_t index) except -1
