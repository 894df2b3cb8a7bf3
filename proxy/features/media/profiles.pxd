cdef int WS, WSS

cpdef bint is_websocket(int transport) except -1
cpdef dict rtpengine_options_for_media_profile(str profile, int sip_transport, bytes sdp)
