cimport cython

from proxy.core.context cimport WorkerContext
from proxy.shm.rate_limit_table cimport RateLimitTable
from proxy.shm.process_table cimport Counters

cdef int REQUESTS_OVER_RATE_LIMIT, RATE_LIMIT_TABLE_FULL_ERRORS, _VERDICT_ADMITTED
cdef int _VERDICT_TABLE_FULL


@cython.final
cdef class Ratelimit:
    cdef readonly RateLimitTable pipes
    cdef readonly Counters counters
    cdef dict _configured_pipes
    cdef readonly int _default_algorithm

    @cython.locals(algorithm_id=int, verdict=int, key=bytes)
    cpdef bint admit_request(self, str name, object limit, str algorithm, double now) except *


@cython.locals(rate_limiter=Ratelimit)
cpdef bint check_rate_limit(WorkerContext worker, str name, object limit, str algorithm) except -1
