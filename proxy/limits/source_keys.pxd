cimport cython


@cython.final
cdef class TrustedNetworks:
    cdef list _source_key_ranges
