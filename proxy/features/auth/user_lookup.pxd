cimport cython
from proxy.features.auth.directory_records cimport DirectoryRecords
from proxy.features.auth.directory_results cimport read_directory_result
from proxy.features.auth.result_cache cimport CachedUserQueryResult, UserCache
from proxy.features.auth.user_queries cimport UserQuery
from proxy.core.context cimport WorkerContext
from proxy.core.async_operations cimport AsyncOperation

cdef double USER_DB_LOOKUP_TIMEOUT_SECONDS, _QUERY_PAUSE_WHILE_DB_DOWN_S
cdef int _MAX_WAITERS_PER_QUERY, _MAX_FORCED_REFRESHES_PER_S, USER_QUERY_RETRY_INTERVAL_S


cdef class PendingUserQuery(AsyncOperation):
    cdef readonly UserLookup user_lookup
    cdef readonly UserQuery query
    cpdef finish(self, object result)


@cython.final
cdef class UserLookup:
    cdef readonly WorkerContext worker
    cdef public UserCache user_cache
    cdef public DirectoryRecords directory
    cdef readonly object user_query_sender
    cdef readonly object other_workers_notifier
    cdef readonly dict waiters_by_cache_key
    cdef readonly set keys_queried_by_this_worker
    cdef readonly bint is_db_down
    cdef public object awaits_users
    cdef readonly double queries_paused_until
    cdef readonly double last_result_at
    cdef long long second_of_forced_refresh_count
    cdef int forced_refresh_count

    @cython.locals(now="long long", result=CachedUserQueryResult, latest=CachedUserQueryResult, is_due=bint)
    cpdef CachedUserQueryResult get_cached(self, UserQuery query)
    cdef CachedUserQueryResult _read_directory(self, UserQuery query)
    @cython.locals(stored=CachedUserQueryResult)
    cdef CachedUserQueryResult _select_latest(self, UserQuery query, CachedUserQueryResult cached)
    cpdef _query_unless_in_progress(self, UserQuery query, CachedUserQueryResult cached_result)
    cpdef bint _try_reserve_query(self, bytes key) except *
    cpdef _start_query(self, UserQuery query)
    cpdef on_query_result(self, bytes key, bytes body)
    cpdef on_query_failed(self, bytes key, int failure_code)
    cpdef _fail_waiters(self, bytes key, int failure_code)
    cpdef on_worker_notification(self, bytes notification)
    cpdef bint has_db_responded_recently(self) except *
    cpdef mark_db_down(self)
    cpdef mark_db_up(self)
    cpdef _resume_waiters(self, bytes key, CachedUserQueryResult cached_result)
