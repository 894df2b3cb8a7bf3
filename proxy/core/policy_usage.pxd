cimport cython
from proxy.sip.grammar cimport as_bytes

@cython.final
cdef class MissingAwaitDetector:
    cdef object _awaitable, _calling_function_code, _method_name
    cdef bint _is_awaited
