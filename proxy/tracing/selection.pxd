cimport cython

from proxy.sip.address cimport Address, address_from_sockaddr, parse_address
from proxy.sip.credentials cimport Credentials, parse_credentials
from proxy.sip.grammar cimport contains_text
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message, parse
from proxy.sip.scanner cimport datagram_call_id_hash
from proxy.sip.uri cimport Uri, parse_uri

cdef Py_ssize_t _MAX_CALLS_BEING_TRACED

@cython.final
cdef class _CallerOrCalleePattern:
    cdef readonly bytes user
    cdef readonly bytes host
    @cython.locals(parsed=Uri)
    cpdef bint matches_uri(self, bytes uri) except -1
    @cython.locals(preferred_identity=bytes, credentials=Credentials)
    cpdef bint matches_caller(self, Message message) except -1

@cython.final
cdef class TraceFilter:
    cdef readonly int trace_mask_bit
    cdef readonly _CallerOrCalleePattern caller
    cdef readonly _CallerOrCalleePattern callee
    cdef readonly bytes host
    cpdef bint may_match_before_parsing(self, bytes data, bytes host) except -1
    cpdef bint matches(self, Message message) except -1

@cython.final
cdef class TraceSelector:
    cdef readonly int mask_of_unfiltered_traces
    cdef readonly list filters
    cdef readonly dict trace_mask_by_call_id_hash
    @cython.locals(mask=int, cached_mask=int, message=Message, trace_filter=TraceFilter)
    cpdef int bitmask_of_matching_traces(self, bytes data, bytes sockaddr) except -1
    cpdef _trace_rest_of_call(self, unsigned int call_id_hash, int trace_mask)
    @cython.locals(trace_filter=TraceFilter, bits=int, trace_mask=int)
    cpdef inherit_traced_calls(self, TraceSelector old_selector)
