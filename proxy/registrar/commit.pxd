cimport cython

from proxy.registrar.binding cimport encode_bindings
from proxy.registrar.record cimport (
    binding_count, next_binding_cleanup_time, count_bindings_without_tombstones,
)
from proxy.shm.table cimport SharedHashTable

@cython.locals(count=Py_ssize_t)
cpdef bint commit_location_record(
    SharedHashTable table, bytes aor, unsigned long long cas_token, bytes record
) except -1
cpdef bint commit_bindings(SharedHashTable table, bytes aor, unsigned long long cas_token,
                           list bindings) except -1
