cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.attach cimport FileBackedHashTable

cdef size_t _CACHE_LINE_BYTES, _STRIPE_GAUGE_SUM_OFFSET
cdef uint64_t _TOMBSTONE_GAUGE_VALUE


@cython.final
cdef class LocationTable(FileBackedHashTable):
    @cython.locals(users="long long", contacts="long long", line="size_t", gauge_sum="uint64_t")
    cpdef tuple count_aors_and_bindings(self)
