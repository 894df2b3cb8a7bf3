cimport cython


@cython.final
cdef class ConnectionAdmission:
    cdef public object limits
    cdef readonly Py_ssize_t open_connection_count
    cdef public Py_ssize_t pending_handshake_count
    cdef readonly dict connection_count_by_source
    cdef public dict allowance_by_banned_source
    cpdef bint is_full(self) except *
    cpdef bint is_at_handshake_limit(self) except *
    cpdef bint try_admit(self, object source) except *
    cpdef release_connection(self, object source)
