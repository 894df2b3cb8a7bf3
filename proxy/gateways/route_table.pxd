cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.arena cimport Arena, hash64

cdef uint64_t _HASH_SEED, _MASK32
cdef size_t _TIME_WINDOW_FLAGS_OFFSET, _RECORD_HEADER_BYTES


@cython.final
cdef class RouteTable:
    cdef readonly Arena arena
    cdef readonly uint64_t _bucket_count, _buckets_offset, _records_offset
    cdef readonly uint64_t _used_prefix_lengths_bitmap
    cdef readonly object _metadata_offset, _metadata_size_bytes

    @cython.locals(length=Py_ssize_t, value=bytes, matches=list)
    cpdef list matching_prefixes(self, object group, bytes number)
    @cython.locals(key=bytes, key_hash=uint64_t, index=uint64_t, bucket=uint64_t, offset=size_t,
                   length=Py_ssize_t)
    cpdef bytes lookup_prefix(self, object group, bytes prefix)
    cpdef bint is_time_window_active(self, size_t index) except -1


cdef bytes _prefix_key(object group, bytes prefix)
