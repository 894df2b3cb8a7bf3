cimport cython
from libc.stdint cimport uint16_t, uint32_t, uint64_t

from proxy.shm.arena cimport Arena
from proxy.shm.hash_functions cimport mix64
from proxy.shm.packed cimport zeroed_buffer, immutable_copy, put_u16, put_u32

cdef size_t _INDEX_BUCKETS_OFFSET, _RING_DATA_OFFSET, _WRITE_POSITION_OFFSET
cdef size_t _OLDEST_EVENT_POSITION_OFFSET
cdef size_t _NEWEST_EVENT_POSITION_OFFSET, _EVENT_HEADER_BYTES
cdef uint64_t _BUCKET_INDEX_MASK, _MASK64, _FNV_OFFSET_BASIS, _FNV_PRIME
cdef int _PLUS_SIGN, _AT_SIGN


@cython.final
cdef class EventRing:
    cdef readonly Arena arena
    cdef readonly uint64_t capacity_bytes
    @cython.locals(newest=uint64_t)
    cpdef repair_index_after_crash(self)
    @cython.locals(
        arena=Arena, head=uint64_t, size=size_t, bytes_to_end=uint64_t, position=uint64_t,
        header=bytearray, p="unsigned char *",
    )
    cpdef append(
        self, bytes body, unsigned int user_bucket, unsigned int peer_bucket,
        unsigned int source_bucket, unsigned int call_id_bucket,
    )
    @cython.locals(oldest=uint64_t)
    cpdef discard_events_before(self, uint64_t min_position)
    @cython.locals(previous=uint64_t)
    cdef unsigned int _distance_to_previous_event(
        self, unsigned int bucket, uint64_t position
    ) except? 4294967295
    @cython.locals(field=int, bucket=size_t)
    cdef _add_to_index(self, uint64_t position)
    cpdef bint has_event(self, uint64_t position) except -1
    cpdef uint64_t newest_position_in_bucket(self, unsigned int bucket) except? 1
    @cython.locals(offset=size_t, field=int, distance=uint64_t)
    cpdef uint64_t previous_event_in_hash_chain(
        self, uint64_t position, unsigned int bucket
    ) except? 1
    @cython.locals(size=uint64_t, body=bytes)
    cpdef bytes read_event_body(self, uint64_t position)
    cpdef uint64_t oldest_position(self) except? 1
    cpdef uint64_t position_of_next_event(self, uint64_t position) except? 1
    cdef uint64_t _skip_padding(self, uint64_t position) except? 1
    @cython.locals(bytes_to_end=uint64_t, size=uint64_t)
    cpdef uint64_t event_size(self, uint64_t position) except? 1
    cpdef size_t file_offset(self, uint64_t position) except? 1


cpdef unsigned int hash_search_term_to_bucket(bytes search_term) except? 4294967295
@cython.locals(value=uint64_t, byte=int)
cpdef unsigned int hash_byte_range_to_bucket(
    const unsigned char *data, Py_ssize_t offset, Py_ssize_t end
) noexcept
cpdef bytes normalize_search_term(bytes search_term)
cpdef bytes strip_port(bytes source)
