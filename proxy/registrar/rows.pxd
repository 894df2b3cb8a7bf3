cimport cython

from proxy.registrar.binding cimport Binding

@cython.locals(user=bytes, domain=bytes, kv_items=dict, row=dict)
cpdef dict binding_to_location_row(bytes aor_key, Binding binding, object row_id, object to_db_time)
cpdef str _encode_kv_store(unsigned long long version, dict kv_items)
@cython.locals(text=str)
cpdef str truncate_to_column_width(str column, bytes value, dict overflow_values)
cpdef dict parse_kv_store(object kv_store)
cdef bytes _bytes_from_column(str column, object row, dict kv_items)
