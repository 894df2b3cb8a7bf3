cimport cython

from proxy.sip.grammar cimport URI_CHARS, Bytes, slice_bytes, find_byte, slice_equals, span_uri
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message

cdef int CONTACT, RECORD_ROUTE
cdef Py_ssize_t _ROUTE_SIGNATURE_PARAM_LENGTH, MAX_DIALOG_CONTACT_BYTES, MAX_DIALOG_ROUTES_BYTES
cdef bytes _DIALOG_ID_PARAMETER

@cython.locals(index=int, data=bytes, start=int, end=int, uri=bytes)
cpdef bytes remote_target(Message message)
@cython.locals(index=int, data="const unsigned char *", start=Py_ssize_t, end=Py_ssize_t)
cpdef bint has_contact_uri(Message message, bytes uri) except -1
cpdef bytes extract_route_set_to_caller(Message request)
@cython.locals(first_index=int, did_param=bytes, routes=list, value=bytes)
cpdef bytes extract_route_set_to_callee(Message response, bytes dialog_id)
@cython.locals(data=bytes, start=Py_ssize_t, offset=Py_ssize_t, end=Py_ssize_t)
cdef bint _is_own_record_route(Message response, int first_header_index, bytes dialog_id) except -1
@cython.locals(line=bytes)
cdef bytes _join_route_values(list values)
