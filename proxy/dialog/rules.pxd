cimport cython

cdef dict FLAGS_BY_OPENSIPS_LETTER

@cython.final
cdef class DialogTrackingSettings:
    cdef readonly unsigned int node_id, default_max_call_duration_s, ended_dialog_retention_s
    cdef readonly unsigned int setup_timeout_s
    cdef readonly bint tracks_all_calls, refuse_when_full, rejects_requests_after_end, replicated
    cdef readonly bint may_change_node
    cdef readonly bint is_anycast_cluster
    cdef readonly object timer_settings
    cdef readonly bytes default_sharing_tag

@cython.locals(letter=str, bits="unsigned int", bit="unsigned int")
cpdef unsigned int parse_dialog_flag_letters(str letters) except? 0
