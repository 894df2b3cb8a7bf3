cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.profile_table cimport DialogProfileTable

cdef Py_ssize_t MAX_DIALOG_PROFILE_VALUE_BYTES
cdef bytes _GATEWAY_CALLS_KEY_PREFIX, _GATEWAY_QUOTA_KEY_PREFIX
cdef uint32_t _COUNT_WHEN_QUOTA_IS_FULL


@cython.final
cdef class DialogProfiles:
    cdef readonly DialogProfileTable table
    cdef readonly tuple profiles_with_value
    cdef readonly dict takes_value_by_profile_name
    cdef readonly bint uses_gateway_quotas

    cpdef bytes make_table_key(self, bytes name, bytes value)
    @cython.locals(table=DialogProfileTable, profile_key=bytes, is_added=bint)
    cpdef bint add_dialog(self, bytes key, bytes dialog_id, uint32_t dialog_hash, uint32_t limit,
                     uint64_t now) except -1
    cpdef bint remove_dialog(self, bytes profile_key, bytes dialog_id, uint64_t now) except -1
