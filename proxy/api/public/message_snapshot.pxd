cimport cython
from proxy.api.public.headers cimport create_headers_view
from proxy.api.public.values cimport decode_text, to_public_uri
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri

cdef int CONTACT

@cython.final
cdef class Snapshot:
    cdef Message _message

@cython.locals(view=Snapshot)
cpdef Snapshot snapshot_from_message(Message message)
