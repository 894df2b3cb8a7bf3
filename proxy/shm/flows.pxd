cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.arena cimport Arena

cdef size_t _LAST_FLOW_SERIAL_OFFSET, _STREAMS_PROCESS_STATE_OFFSET, _SLOT_HIGH_WATER_MARK_OFFSET
cdef size_t _FLOW_SLOTS_OFFSET
cdef size_t _FLOW_SLOT_BYTES
cdef size_t _SERIAL_IF_REGISTERED_OFFSET, _OPENED_AT_S_OFFSET, _LISTENER_ID_OFFSET
cdef size_t _TRANSPORT_OFFSET
cdef size_t _SOCKADDR_LENGTH_OFFSET, _SOCKADDR_OFFSET
cdef uint64_t _MASK32, _SLOT_INDEX_MASK
cdef uint32_t _STREAMS_PROCESS_STATE_STOPPED
cdef uint64_t _MAX_FLOWS_PER_PROCESS


@cython.final
cdef class FlowTable:
    cdef readonly Arena arena
    cdef readonly uint64_t process_index

    @cython.locals(slot=uint64_t)
    cpdef bint is_open(self, uint64_t flow_id) except *
    cpdef mark_flow_as_used_by_registration(self, uint64_t flow_id)
    cpdef bint has_registration(self, uint64_t flow_id) except *


@cython.final
cdef class FlowTables:
    cdef readonly list tables

    @cython.locals(process_index=Py_ssize_t, table=FlowTable)
    cpdef bint is_open(self, uint64_t flow_id) except *
    cpdef mark_flow_as_used_by_registration(self, uint64_t flow_id)


cdef size_t _slot_offset(uint64_t slot) noexcept
