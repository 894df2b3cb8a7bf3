cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.arena cimport Arena

cdef size_t _SHARDS_OFFSET
cdef uint32_t _SHARD_INDEX_MASK


@cython.final
cdef class CallIdToWorkerMap:
    cdef readonly Arena arena

    cpdef int owning_worker(self, uint32_t call_id_hash) except -1
