cimport cython
from proxy.core.request cimport ServerRequest
from proxy.shm.leaky_buckets cimport LeakyBuckets

@cython.final
cdef class PasswordThrottle:
    cdef LeakyBuckets _buckets
    @cython.locals(host=bytes)
    cpdef bint may_apply(self, ServerRequest request) except -1
