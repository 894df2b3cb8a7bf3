cimport cython

cdef int WS, WSS

cpdef bint is_websocket(int transport) except -1
@cython.locals(protocols=list, protocol=bytes)
cpdef object profile_of_sdp(bytes sdp)
cpdef object default_profile(int sip_transport, bytes offer)
cdef bint _is_plain_rtp(bytes sdp) except -1
