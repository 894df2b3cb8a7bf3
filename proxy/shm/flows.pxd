cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.arena cimport Arena

cdef size_t _SERIAL_AT, _STATE_AT, _TOP_AT, _SLOTS_AT, _SLOT
cdef size_t _BOUND, _OPENED, _LISTENER, _TRANSPORT, _LENGTH, _SOCKADDR
cdef uint64_t _MASK32, _MASK
cdef uint32_t _NO_PROCESS
cdef uint64_t SLOTS


@cython.final
cdef class FlowTable:
    cdef readonly Arena arena
    cdef readonly uint64_t process_index

    @cython.locals(slot=uint64_t)
    cpdef bint is_open(self, uint64_t number) except *
    cpdef mark_registered(self, uint64_t number)
    cpdef bint has_registration(self, uint64_t number) except *


@cython.final
cdef class FlowTables:
    cdef readonly list tables

    @cython.locals(place=Py_ssize_t, table=FlowTable)
    cpdef bint is_open(self, uint64_t number) except *
    cpdef mark_registered(self, uint64_t number)


cdef size_t _slot_offset(uint64_t slot) noexcept
