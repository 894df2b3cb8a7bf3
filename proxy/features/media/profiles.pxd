cdef int WS, WSS

cpdef bint is_websocket(int transport) except -1
cpdef dict media_profile_options(str profile, int transport, bytes sdp)
