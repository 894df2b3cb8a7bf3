cimport cython

from proxy.registrar.binding cimport Binding

@cython.locals(user=bytes, domain=bytes, more=dict, row=dict)
cpdef dict location_row(bytes key, Binding binding, object identity, object as_time)
cpdef str _encode_kv_store(unsigned long long version, dict more)
@cython.locals(text=str)
cpdef str fit_to_column(str column, bytes value, dict more)
cpdef dict parse_kv_store(object kv_store)
cdef bytes _column_bytes(str column, object row, dict more)
