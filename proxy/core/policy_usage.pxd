cimport cython

@cython.final
cdef class MissingAwaitDetector:
    cdef object _awaitable, _calling_function_code, _method_name
    cdef bint _is_awaited
