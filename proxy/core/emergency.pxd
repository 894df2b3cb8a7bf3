cimport cython
from proxy.sip.grammar cimport find_byte, skip_digits
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri

@cython.final
cdef class EmergencyMatcher:
    cdef readonly list numbers
    cdef int _max_number_length
    cdef object _uri_pattern, _resource_priority_pattern, _emergency_datagram_pattern
    cpdef bint matches_request(self, Message request) except -1
    cpdef bint has_emergency_request_uri(self, Message request) except -1
    @cython.locals(offset=int)
    cdef bint _matches_uri(self, bytes data, int start, int end) except -1
    cpdef bytes dialled_number(self, Uri uri)
    @cython.locals(end=int)
    cpdef bint is_emergency_number(self, bytes user) except -1
