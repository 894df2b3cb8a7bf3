cimport cython

cdef Py_ssize_t _RECORD_BYTES
cdef tuple _HA1_SIZES

cpdef bint is_suspended(bytes record) except *
cpdef bint has_ha1(bytes record, int hash_index) except *
@cython.locals(start=Py_ssize_t)
cpdef bytes get_ha1(bytes record, int hash_index)
