cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.arena cimport Arena

cdef size_t _HASH_TABLE_OFFSET, _HASH_TABLE_BYTES
cdef uint32_t _SLOT_INDEX_MASK, _MASK32, _HASH_MULTIPLIER, _SLOT_FREE, _SLOT_TOMBSTONE
cdef int _SHIFT_FROM_HASH_TO_SLOT_INDEX


@cython.final
cdef class CallIdsOfDrainingWorker:
    cdef readonly Arena arena
    cdef readonly Py_ssize_t used_slot_count

    cpdef bint contains_call(self, uint32_t call_id_hash) except *
    @cython.locals(offset="size_t")
    cpdef bint add(self, uint32_t call_id_hash) except *
    @cython.locals(offset="size_t")
    cpdef remove(self, uint32_t call_id_hash)
    @cython.locals(index="size_t", stored_hash="uint32_t")
    cpdef remove_all_except(self, CallIdsOfDrainingWorker retained)
    @cython.locals(index="uint32_t", stored_hash="uint32_t", _=int)
    cdef size_t _find_slot(self, uint32_t call_id_hash) except 0


cdef uint32_t _slot_value_for_hash(uint32_t call_id_hash) noexcept
cdef uint32_t _first_probe_slot(uint32_t call_id_hash) noexcept
