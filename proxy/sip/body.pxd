cimport cython
from proxy.sip.message cimport Message, parse

cdef int CONTENT_LENGTH, CONTENT_TYPE

@cython.locals(rebuilt=Message, length=bytes)
cpdef Message with_body(Message message, bytes body, bytes content_type=*)
@cython.locals(data=bytes, index=int, before=bytes, after=bytes)
cdef bytes _headers_with_value(Message message, int header_id, bytes name, bytes value)
