cimport cython

from proxy.registrar.binding cimport encode_bindings
from proxy.registrar.record cimport binding_count, next_cleanup_time, binding_count_for_statistics
from proxy.shm.table cimport SharedHashTable

@cython.locals(count=Py_ssize_t)
cpdef bint commit_location_record(
    SharedHashTable table, bytes aor, unsigned long long commit_stamp, bytes record
) except -1
cpdef bint commit_bindings(SharedHashTable table, bytes aor, unsigned long long commit_stamp,
                           list bindings) except -1
