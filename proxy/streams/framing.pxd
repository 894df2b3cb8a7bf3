cimport cython

from proxy.sip.grammar cimport Bytes, slice_bytes
from proxy.streams.header_scan cimport cache_header_scan_result, message_size

cdef int MAX_MESSAGE_BYTES, _STUN_HEADER_BYTES, _CONTENT_LENGTH_MISSING, _CONTENT_LENGTH_INVALID
cdef int _CONTENT_LENGTH_TOO_LARGE
cdef bytes _HEADERS_END


@cython.final
cdef class SipStreamFramer:
    cdef readonly bytearray partial_message
    cdef Py_ssize_t expected_size
    cdef Py_ssize_t header_end_search_offset
    cdef int keepalive_crlf_count
    cdef readonly object error
    @cython.locals(p=Bytes, end=int, size=int, message=bytes)
    cpdef bytes extract_complete_message(self, bytes data, int offset)
    @cython.locals(buffered=bytearray)
    cpdef list feed(self, bytes data)
    @cython.locals(offset=Py_ssize_t)
    cdef bint _may_be_complete(self, bytearray buffered) except *
    @cython.locals(p=Bytes, end=int, messages=list, i=int, size=int)
    cdef list _split_messages(self, bytes data)
    @cython.locals(p=Bytes, size=int)
    cdef int _message_size_at(self, bytes data, int start, int end) except -1
    cdef int _set_error(self, str reason, int status) except -1
    cdef _buffer_partial(self, bytes data, int start, int end, int size)
