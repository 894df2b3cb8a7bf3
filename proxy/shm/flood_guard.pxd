cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.process_table cimport Counters
from proxy.shm.sources cimport FloodSourceTable

cdef int _OVER, _BANNED, _DISPLACED, INSPECTIONS_PER_MS, EXEMPTIONS_PER_SECOND


@cython.final
cdef class FloodGuard:
    cdef readonly FloodSourceTable sources
    cdef readonly Counters counters
    cdef readonly int dropped_column
    cdef readonly int evicted_column
    cdef readonly object on_limit_exceeded
    cdef readonly object is_emergency
    cdef uint64_t inspected_ms, exempted_s
    cdef int inspected_count, exempted_count
    cdef public uint64_t now_ms

    @cython.locals(answer=int)
    cpdef bint should_drop(self, uint64_t source) except *
    cpdef bint admit_emergency_check(self) except *
    @cython.locals(second=uint64_t)
    cpdef bint is_emergency_exempt(self, bytes datagram) except *
    cpdef count_drop(self)
