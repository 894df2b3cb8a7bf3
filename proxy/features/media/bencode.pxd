cimport cython
from proxy.sip.bytes_builder cimport BytesBuilder

cdef int _MAX_NESTING_DEPTH

cpdef bytes bencode_dumps(object value)
@cython.locals(text=str, data=bytes, pairs=dict)
cpdef add_bencoded(BytesBuilder builder, object value)
@cython.locals(reader=BencodeReader)
cpdef object bencode_loads(bytes data)

@cython.final
cdef class BencodeReader:
    cdef bytes data
    cdef Py_ssize_t offset
    @cython.locals(kind=int, items=list, pairs=dict, name=bytes)
    cdef object read_value(self, int depth)
    @cython.locals(p="const unsigned char *")
    cdef int _peek(self) except -1
    cdef bint _skip_end_marker(self) except -1
    @cython.locals(p="const unsigned char *", start=Py_ssize_t)
    cdef object _read_integer(self)
    @cython.locals(p="const unsigned char *", start=Py_ssize_t, length=Py_ssize_t, byte=int)
    cdef bytes _read_string(self)
