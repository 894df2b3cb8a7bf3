cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.packed cimport get_u32
from proxy.shm.table cimport SharedHashTable

cdef uint32_t _MAX_CHAIN_LENGTH
cdef size_t _SLOT_NEXT_LINK_OFFSET, _SLOT_STATISTICS_VALUE_OFFSET, _STRIPE_CHANGE_COUNT_OFFSET
cdef Py_ssize_t _BUCKETS_PER_RECORD

@cython.locals(records=list, bucket=Py_ssize_t, end=Py_ssize_t, heads=bytes, offset=Py_ssize_t)
cpdef tuple scan_except(SharedHashTable table, uint32_t item_count, Py_ssize_t cursor, Py_ssize_t limit)
@cython.locals(epoch_at=size_t, epoch=uint32_t, offset=size_t, steps=uint32_t)
cdef bint _may_hold_other_record(SharedHashTable table, uint32_t bucket, uint32_t item_count) except -1
