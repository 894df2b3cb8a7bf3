cimport cython
from proxy.core.hooks cimport Feature

cdef class ProtectedMode(Feature):
    @cython.locals(host=bytes)
    cpdef object on_request(self, object request, object policy)
