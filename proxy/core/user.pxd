cimport cython

@cython.final
cdef class User:
    cdef readonly bytes name
    cdef readonly bytes realm
    cdef readonly bytes domain
