cimport cython

from proxy.registrar.binding cimport Binding

cdef dict _KV_STORE_KEY_BY_COLUMN
cdef str _NUL_PLACEHOLDER, _NUL_PLACEHOLDER_AS_JSON
cdef object _normalize_domain, _from_opensips_socket, _to_opensips_socket
cdef unsigned short FIRST_USER_DEFINED_FLAG_BIT, FLAG_BEHIND_NAT, TOMBSTONE_FLAG

@cython.locals(template=dict, named_rows=list, values=tuple, row=dict, index=Py_ssize_t)
cpdef list name_columns(list column_names, object rows)
cpdef tuple split_aor(bytes key)
@cython.locals(user=bytes, domain=bytes, kv_items=dict, row=dict, texts=dict, name=bytes, value=bytes)
cpdef dict binding_to_location_row(bytes aor_key, Binding binding, object row_id, object to_db_time)
cpdef str _encode_kv_store(unsigned long long version, dict kv_items)
@cython.locals(text=str)
cpdef str truncate_to_column_width(str column, bytes value, dict overflow_values)
cdef str _encode_ascii_json(dict items)
@cython.locals(digits=str)
cpdef object parse_binding_version(object kv_store_column)
@cython.locals(items=dict)
cpdef dict parse_kv_store(object kv_store)
cdef bytes _bytes_from_column(str column, object row, dict kv_items)
cdef dict _parse_binding_optional_fields(str text)
cdef bytes _to_latin1(str text)
cdef bytes _bytes_from_kv_store(dict kv_items, str key)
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
