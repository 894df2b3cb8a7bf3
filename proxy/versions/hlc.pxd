cimport cython

cdef int _LOGICAL_COUNTER_BITS
cdef unsigned long long _MILLISECONDS_MASK
cdef unsigned long long _MAX_VERSION


@cython.final
cdef class HybridClock:
    cdef readonly unsigned long long max_peer_clock_lead_ms
    cdef readonly unsigned long long last_version

    @cython.locals(wall_version="unsigned long long", last="unsigned long long")
    cpdef unsigned long long next_version(
        self, unsigned long long now_ms, unsigned long long previous_version=*
    ) except? 0
    cpdef bint observe_peer_version(self, unsigned long long version, unsigned long long now_ms)


cpdef unsigned long long version_timestamp_ms(unsigned long long version)
