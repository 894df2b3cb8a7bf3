"""Types of what a policy need not wait for."""

cimport cython


@cython.final
cdef class Known:
    cdef object value


cdef Known known(object value)
