cpdef dict parse_relay_quality(dict ng_response, bytes caller)
