cimport cython
from proxy.sip.body cimport with_body
from proxy.sip.message cimport Message

cdef int CONTENT_TYPE

@cython.locals(line=str, fields=list, port=str)
cpdef parse_sdp(bytes text)
cdef _resolve_codec_names(object stream, dict names)
@cython.locals(start=Py_ssize_t, end=Py_ssize_t)
cpdef bytes extract_sdp(Message message)
@cython.locals(start=Py_ssize_t, end=Py_ssize_t, data=bytes)
cpdef Message copy_message_with_sdp(Message message, bytes sdp)
cdef tuple _sdp_span(Message message)
