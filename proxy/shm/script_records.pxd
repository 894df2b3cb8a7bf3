cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.attach cimport FileBackedHashTable

cdef uint32_t _MAX_CHAIN_LENGTH
cdef size_t _SLOT_NEXT_LINK_OFFSET, _SLOT_STATISTICS_VALUE_OFFSET


cdef class SharedKeyValueStore(FileBackedHashTable):
    @cython.locals(bucket="uint32_t", offset="size_t", _step="uint32_t")
    cpdef Py_ssize_t next_tombstone_bucket(self, uint32_t start, uint32_t count) except -2
