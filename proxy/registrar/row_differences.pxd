cimport cython

from proxy.registrar.binding cimport Binding
from proxy.registrar.rows cimport binding_to_location_row, split_aor
from proxy.registrar.tombstones cimport binding_key, is_wildcard_tombstone

cdef int TOMBSTONE_FLAG

@cython.locals(versions=dict, live=list, tombstones=list, removed=list, row_ids=list, binding_by_id=dict)
cpdef object compute_row_changes(bytes key, object known_rows, list bindings, object to_db_time, bint by_call_id,
                                 bytes default_domain=*, object static_fields_digest=*)
cdef dict _rows_to_delete(bytes name, dict version_by_row_id, dict binding_by_id, list removed)
@cython.locals(merged=list, has_changed=bint, removal_version="unsigned long long", old=Binding, row=Binding,
               index=Py_ssize_t)
cpdef list merge_database_bindings(list in_memory, list from_database, unsigned int now, object is_same_binding)
