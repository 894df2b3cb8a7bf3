cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.arena cimport Arena, hash64
from proxy.shm.packed cimport immutable_copy, put_u32, zeroed_buffer
from proxy.sip.grammar cimport contains_text

cdef size_t _END_OFFSET, _OLDEST_OFFSET, _NEWEST_OFFSET, _BUCKETS_OFFSET
cdef uint64_t _BODY_SIZE_MASK, _MASK32


@cython.final
cdef class LogSegment:
    cdef readonly Arena arena
    cdef readonly uint64_t number
    cdef uint32_t bucket_mask
    @cython.locals(
        arena=Arena, offset=size_t, end=size_t, header=bytearray, p="unsigned char *", index=Py_ssize_t,
        key_hash=uint32_t,
    )
    cpdef bint append(self, bytes body, list keys) except -1
    @cython.locals(arena=Arena, offset=size_t, index=size_t)
    cpdef index_newest_event(self)
    cdef uint32_t hash_key(self, bytes key) except? 0
    @cython.locals(end=size_t)
    cdef bint has_event(self, size_t offset) except -1
    @cython.locals(word=size_t)
    cdef size_t end_of_event(self, size_t offset) except? 1
    cdef size_t body_offset(self, size_t offset) except? 1
    @cython.locals(word=size_t, body=bytes)
    cdef bytes read_body(self, size_t offset)
    @cython.locals(offset=size_t, previous=size_t, index=size_t, stored_hash=uint32_t)
    cdef size_t find_previous(self, uint32_t key_hash, size_t start) except? 1
    @cython.locals(offset=size_t)
    cpdef size_t oldest_offset(self) except? 1
    @cython.locals(offset=size_t, end=size_t)
    cdef erase_oldest_event(self)


@cython.final
cdef class EventLog:
    cdef readonly list segments
    cdef public object add_segment
    @cython.locals(segment=LogSegment)
    cpdef bint append(self, bytes body, list keys) except -1
    @cython.locals(events=list, index=Py_ssize_t, segment=LogSegment, key_hash=uint32_t, offset=size_t)
    cpdef list list_recent(self, bytes key, Py_ssize_t max_events, Py_ssize_t max_segments)
    @cython.locals(segment=LogSegment)
    cpdef put_u32(self, uint64_t position, size_t offset_in_body, uint32_t value)
    @cython.locals(segment=LogSegment, offset=size_t)
    cpdef erase_oldest(self, object is_old, Py_ssize_t max_events)
    @cython.locals(segment=LogSegment)
    cdef LogSegment _find_segment(self, uint64_t position)
