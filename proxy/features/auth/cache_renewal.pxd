cimport cython

from proxy.features.auth.result_cache cimport UserCache
from proxy.shm.packed cimport get_u32
from proxy.shm.query_cache_table cimport QueryCacheTable

cdef Py_ssize_t _KEYS_PER_PREFETCH

@cython.locals(table=QueryCacheTable, header=bytes, mismatches=list, index=Py_ssize_t, key=bytes, result=bytes,
               record=bytes, expires_at="long long")
cpdef list renew_entries(UserCache cache, list keys, list results, long long received_at, long long older_than)
