cimport cython
from proxy.shm.packed cimport immutable_copy, get_u16, get_u32, put_u16, put_u32, zeroed_buffer
from proxy.sip.bytes_builder cimport put_bytes

cdef Py_ssize_t _NULL_FIELD_LENGTH, _MAX_FIELDS

@cython.locals(
    size=Py_ssize_t, offset=Py_ssize_t, field=bytes, buffer=bytearray, p="unsigned char *"
)
cdef bytes _encode_rows(bytes header, object rows)
@cython.locals(size=Py_ssize_t, field=bytes)
cpdef Py_ssize_t encoded_fields_size(object fields) except -1
@cython.locals(p="const unsigned char *", end=Py_ssize_t, count=int, length=Py_ssize_t, fields=list,
               _=int)
cdef tuple _decode_fields(bytes data, Py_ssize_t offset)
cpdef bytes encode_column_value(object value)
