cimport cython
from proxy.api.public.values cimport decode_text, encode_text, header_line
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.forwarding cimport ForwardingState
from proxy.core.reply cimport Reply
from proxy.sip.headers cimport split_commas
from proxy.sip.message cimport Message

cdef dict _HEADER_ID_CACHE
cdef Py_ssize_t _MAX_CACHED_HEADER_NAMES

@cython.final
cdef class Headers:
    cdef ForwardingState _forwarded_request
    cdef Reply _forwarded_response
    cdef Message _received_message
    cdef Message _underlying_sip_message(self)
    cdef HeaderChanges _pending_header_changes(self)
    cdef HeaderChanges _writable_changes(self)
    @cython.locals(changes=HeaderChanges, header=int, value=bytes, values=list)
    cdef str _first_value(self, object name)
    @cython.locals(changes=HeaderChanges, message=Message)
    cdef list _values(self, bytes name)

@cython.locals(view=Headers)
cpdef Headers create_headers_view(
    ForwardingState forwarding_state, Reply reply, Message received_message
)
@cython.locals(lines=bytes)
cpdef bytes format_header_lines(object headers)
cdef int _cached_header_id(object name) except -1
