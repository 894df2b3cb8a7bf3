cpdef dict media_profile_options(str profile, int transport, bytes sdp)
