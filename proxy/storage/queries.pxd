cimport cython

@cython.locals(pieces=list)
cdef bytes _encode_fields(object fields)
@cython.locals(count=int, length=Py_ssize_t, fields=list, _=int)
cdef tuple _decode_fields(bytes data, Py_ssize_t at)
cpdef bytes column_to_field(object value)
