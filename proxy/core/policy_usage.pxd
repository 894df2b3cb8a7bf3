cimport cython

@cython.final
cdef class CheckedAwaitable:
    cdef object _awaitable, _code, _name
    cdef bint _is_awaited
