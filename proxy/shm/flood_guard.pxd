cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.process_table cimport Counters
from proxy.shm.flood_sources cimport FloodSourceTable

cdef int _OVER_LIMIT, _BANNED, _EVICTED_OTHER_SOURCE, EMERGENCY_CHECKS_PER_MS
cdef int EMERGENCY_EXEMPTIONS_PER_S


@cython.final
cdef class FloodGuard:
    cdef readonly FloodSourceTable sources
    cdef readonly Counters counters
    cdef readonly int dropped_counter_id
    cdef readonly int evicted_counter_id
    cdef readonly object on_limit_exceeded
    cdef readonly object is_emergency
    cdef uint64_t emergency_check_window_ms, emergency_exemption_window_s
    cdef int emergency_check_count, emergency_exemption_count
    cdef public uint64_t now_ms

    @cython.locals(answer=int)
    cpdef bint should_drop(self, uint64_t source) except *
    cpdef bint admit_emergency_check(self) except *
    @cython.locals(second=uint64_t)
    cpdef bint is_emergency_exempt(self, bytes datagram) except *
    cpdef count_drop(self)
