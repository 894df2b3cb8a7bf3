cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.attach cimport FileBackedHashTable

cdef size_t _CACHE_LINE_BYTES, _BINDING_COUNTS_OFFSET_IN_STRIPE
cdef uint64_t _COUNT_INCREMENT_PER_UNREGISTERED_AOR


@cython.final
cdef class LocationTable(FileBackedHashTable):
    @cython.locals(users="long long", contacts="long long", line="size_t", gauge_sum="uint64_t")
    cpdef tuple count_aors_and_bindings(self)
