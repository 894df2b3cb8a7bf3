cpdef dict parse_relay_quality(dict answer, bytes caller)
