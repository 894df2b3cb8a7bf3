cpdef dict parse_media_relay_quality_stats(dict ng_response, bytes caller)
