cimport cython

cdef long long _UNLIMITED_S

@cython.final
cdef class Rate:
    cdef readonly long long per_minute, connection_fee, first_increment_s, increment_s
    cdef readonly bytes encoded

    cpdef bint is_free(self) noexcept
    @cython.locals(further_ms="long long")
    cpdef Py_ssize_t round_up_s(self, long long duration_ms) except -1
    cpdef Py_ssize_t cost(self, long long duration_ms) except -1
    @cython.locals(further_s="long long")
    cpdef Py_ssize_t longest_duration_s(self, long long amount) except -1

@cython.locals(micros=int, text=str)
cpdef str format_amount(object amount)
