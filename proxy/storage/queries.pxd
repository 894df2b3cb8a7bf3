cimport cython
from proxy.shm.packed cimport get_u16, get_u32
from proxy.sip.draft cimport BytesBuilder

cdef Py_ssize_t _NULL_FIELD_LENGTH, _MAX_FIELDS
cdef bytes _ALL_BYTE_VALUES

@cython.locals(draft=BytesBuilder)
cdef bytes _encode_rows(bytes header, object rows)
@cython.locals(index=int, byte=Py_ssize_t)
cdef _append_integer(BytesBuilder buffer, Py_ssize_t value, int size)
@cython.locals(p="const unsigned char *", end=Py_ssize_t, count=int, length=Py_ssize_t, fields=list,
               _=int)
cdef tuple _decode_fields(bytes data, Py_ssize_t at)
cpdef bytes column_to_field(object value)
