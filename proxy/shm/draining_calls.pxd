cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.arena cimport Arena

cdef size_t _SLOTS_AT, _BYTES
cdef uint32_t _MASK, _MASK32, _HASH_MULTIPLIER, _FREE, _REMOVED
cdef int _SHIFT


@cython.final
cdef class DrainingCalls:
    cdef readonly Arena arena
    cdef readonly Py_ssize_t used

    cpdef bint contains_call(self, uint32_t call) except *
    @cython.locals(at="size_t")
    cpdef bint add(self, uint32_t call) except *
    @cython.locals(at="size_t")
    cpdef remove(self, uint32_t call)
    @cython.locals(place="uint32_t", found="uint32_t", _=int)
    cdef size_t _find_slot(self, uint32_t call) except 0


cdef uint32_t _stored_hash(uint32_t call) noexcept
cdef uint32_t _first_slot(uint32_t call) noexcept
