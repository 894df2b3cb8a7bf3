cimport cython

@cython.final
cdef class HttpResponseParser:
    cdef readonly Py_ssize_t max_body_bytes
    cdef readonly int status
    cdef readonly bytes body
    cdef readonly bint is_connection_reusable
    cdef object _parser_state, _remaining_bytes
    cdef bytes _unparsed
    cpdef bint feed(self, bytes data) except -1
    cdef bint _parse_next_part(self) except -1
    @cython.locals(data=bytes)
    cdef bytes _consume_bytes(self, Py_ssize_t count)
    @cython.locals(values=dict, name=bytes, value=bytes, connection=bytes)
    cdef _parse_head(self, bytes head)
    @cython.locals(data=bytes)
    cdef bint _parse_body_bytes(self) except -1
    cdef _parse_chunk_line(self, bytes line)
