cdef tuple _PHRASE_BY_STATUS

cpdef bytes reason_phrase(int status)
