cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.packed cimport get_u32
from proxy.shm.table cimport SharedHashTable

cdef uint64_t _NO_EXPIRY
cdef uint32_t _MAX_CHAIN_LENGTH
cdef size_t _SLOT_NEXT_LINK_OFFSET, _SLOT_EXPIRY_OFFSET, _EXPIRY_BYTES

@cython.locals(bucket=Py_ssize_t, end=Py_ssize_t, earliest=uint64_t, heads=bytes, offset=Py_ssize_t)
cpdef tuple scan_for_earliest_record_expiry(
    SharedHashTable table, Py_ssize_t cursor, Py_ssize_t max_buckets
)
@cython.locals(earliest=uint64_t, offset=size_t, steps=uint32_t)
cdef uint64_t _earliest_in_bucket(SharedHashTable table, uint32_t bucket) except? 1
