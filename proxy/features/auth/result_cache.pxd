cimport cython

from proxy.shm.answer_table cimport AnswerTable
from proxy.shm.packed cimport get_u32

cdef int _FOUND, _ABSENT, _UNKNOWN, _HEAD
cdef long long _ASK_AGAIN


@cython.final
cdef class CachedAnswer:
    cdef readonly int state
    cdef readonly long long fetched
    cdef readonly long long asked
    cdef readonly bytes body
    cdef readonly unsigned long long stamp


@cython.locals(made=CachedAnswer)
cpdef CachedAnswer answer_of(int state, bytes body, long long now)


cdef class AnswerCache:
    cdef readonly AnswerTable table
    cdef readonly long long ttl
    cdef readonly long long negative_ttl
    cdef readonly long long stale_seconds
    cdef long long _negatives
    cdef long long _counted_at

    @cython.locals(payload=bytes, made=CachedAnswer, p="const unsigned char *")
    cpdef CachedAnswer look(self, bytes key)
    cpdef bint is_fresh(self, CachedAnswer answer, long long now) except *
    cpdef bint is_ageing(self, CachedAnswer answer, long long now) except *
    cpdef bint is_tolerable(self, CachedAnswer answer, long long now) except *
