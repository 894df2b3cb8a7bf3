cimport cython

from proxy.registrar.binding cimport Binding, decode_bindings, encode_bindings
from proxy.registrar.record cimport binding_count, highest_replication_version
from proxy.registrar.row_refreshes cimport hash_static_binding_fields
from proxy.registrar.tombstones cimport binding_key
from proxy.shm.table cimport SharedHashTable

cdef list _decode_if_valid(bytes record)


@cython.final
cdef class LocationRowLoader:
    cdef SharedHashTable table
    cdef unsigned short node_id
    cdef unsigned long long startup_version
    cdef bint matches_call_id
    cdef object on_error
    cdef public object reader, opensips_columns
    cdef public Py_ssize_t changed_count, overflow_count

    @cython.locals(rows_by_aor=dict, row=dict, key=bytes, binding=Binding, loaded=list, outdated=list)
    cpdef list load(self, list rows, dict known_rows, object now, unsigned long long max_version)
    @cython.locals(versions=dict, bindings=list, has_new_rows=bint, binding=Binding, record=bytes, is_current=bint)
    cdef object _load_aor(self, bytes key, list loaded, object known, object now, unsigned long long max_version)
    @cython.locals(binding=Binding, version="unsigned long long")
    cdef bint _is_row_of_record(self, bytes key, tuple row, bytes record) except -1
    @cython.locals(record=bytes, merged=list)
    cpdef bytes merge_bindings(self, bytes key, list bindings, object now)
    cpdef bint is_same_contact(self, Binding first, Binding second) except -1
