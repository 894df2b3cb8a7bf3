cimport cython

from proxy.registrar.binding cimport Binding

cpdef tuple split_aor(bytes key)
@cython.locals(user=bytes, domain=bytes, kv_items=dict, row=dict)
cpdef dict binding_to_location_row(bytes aor_key, Binding binding, object row_id, object to_db_time)
cpdef str _encode_kv_store(unsigned long long version, dict kv_items)
@cython.locals(text=str)
cpdef str truncate_to_column_width(str column, bytes value, dict overflow_values)
cpdef dict parse_kv_store(object kv_store)
cdef bytes _bytes_from_column(str column, object row, dict kv_items)
cdef dict _parse_binding_optional_fields(str text)
cdef object _int_from_column(object value, object maximum=*)
cdef object _parse_expires(object value)
cdef object _parse_q(object value, dict kv_items)
cdef bytes _received_address(bytes uri)


cdef class LocationRowReader:
    cdef readonly bytes default_domain
    cdef readonly bint is_domain_column_used
    cdef object db_to_unix_time_converter

    cdef bytes _build_aor_key(self, object row, dict kv_items)
    @cython.locals(kv_items=dict, binding=Binding, received=bytes)
    cpdef tuple read_binding(self, object row)
