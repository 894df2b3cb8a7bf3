"""Cython declarations for awaitables that complete immediately."""

cimport cython


@cython.final
cdef class Known:
    cdef object value


cdef Known known(object value)
