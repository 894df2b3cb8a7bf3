cimport cython
from libc.stdint cimport uint64_t

from proxy.shm.process_table cimport Counters
from proxy.shm.flood_sources cimport FloodSourceTable

cdef int _VERDICT_BIT_OVER_RATE_LIMIT, _VERDICT_BIT_SOURCE_BANNED, _VERDICT_BIT_TABLE_ENTRY_EVICTED
cdef int _MAX_EMERGENCY_CALL_CHECKS_PER_MS
cdef int _MAX_EMERGENCY_CALLS_PER_S


@cython.final
cdef class FloodGuard:
    cdef readonly FloodSourceTable source_address_table
    cdef readonly Counters counters
    cdef readonly int dropped_datagrams_counter_id
    cdef readonly int evicted_sources_counter_id
    cdef readonly object on_limit_exceeded
    cdef readonly object emergency_call_predicate
    cdef uint64_t last_emergency_check_at_ms, last_emergency_call_at_s
    cdef int emergency_call_checks_this_ms, emergency_calls_this_second
    cdef public uint64_t now_ms

    cpdef bint drops_message(self, uint64_t source, bytes message) except *
    @cython.locals(verdict=int)
    cpdef bint should_drop(self, uint64_t source) except *
    cpdef bint consume_emergency_call_check_budget(self) except *
    @cython.locals(second=uint64_t)
    cpdef bint is_allowed_emergency_call(self, bytes datagram) except *
    cpdef count_drop(self)
