cimport cython

from proxy.shm.query_cache_table cimport QueryCacheTable
from proxy.shm.packed cimport get_u32

cdef int _RESULT_FOUND, _RESULT_NOT_FOUND, _RESULT_PENDING, _HEADER_BYTES
cdef long long _QUERY_RETRY_SECONDS


@cython.final
cdef class CachedUserQueryResult:
    cdef readonly int lookup_status
    cdef readonly long long result_received_at
    cdef readonly long long last_query_sent_at
    cdef readonly bytes encoded_rows
    cdef readonly unsigned long long record_version


@cython.locals(cached_result=CachedUserQueryResult)
cpdef CachedUserQueryResult make_user_query_result(
    int lookup_status, bytes encoded_rows, long long now
)


cdef class UserCache:
    cdef readonly QueryCacheTable table
    cdef readonly long long ttl
    cdef readonly long long negative_ttl
    cdef readonly long long max_age_while_db_down_s
    cdef long long _negative_result_count
    cdef long long _negative_result_count_updated_at

    @cython.locals(payload=bytes, cached_result=CachedUserQueryResult, p="const unsigned char *")
    cpdef CachedUserQueryResult get_result(self, bytes key)
    cpdef bint is_fresh(self, CachedUserQueryResult cached_result, long long now) except *
    cpdef bint needs_refresh(self, CachedUserQueryResult cached_result, long long now) except *
    cpdef bint is_usable_while_db_down(
        self, CachedUserQueryResult cached_result, long long now
    ) except *
