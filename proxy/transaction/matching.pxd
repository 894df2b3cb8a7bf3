"""Cython declarations for the transaction hash tables."""

cimport cython

from proxy.sip.grammar cimport word_at
from proxy.sip.message cimport Message
from proxy.transaction.timers cimport Timed

cdef bytes BRANCH_COOKIE

cdef extern from "Python.h":
    ctypedef struct PyListObject:
        void **ob_item

cdef extern from *:
    void __builtin_prefetch(const void *) noexcept

cdef inline void fetch(list places, Py_ssize_t at) noexcept:
    """Prefetch a hash bucket into the CPU cache."""
    __builtin_prefetch(&(<PyListObject *>places).ob_item[at])

cdef int BRANCH_BYTES, COOKIE_BYTES
cdef unsigned long long SPREAD

cdef inline Py_hash_t spread(const unsigned char *key, int at) noexcept:
    """Derive a hash from the eight random characters at offset `at`."""
    return <Py_hash_t>((word_at(key, at) * SPREAD) >> 32)

cdef class Matched(Timed):
    cdef readonly str method
    cdef readonly bytes key
    cdef Py_hash_t mark
    cdef Matched beside

@cython.final
cdef class Matching:
    cdef list places
    cdef Py_hash_t mask
    cdef readonly Py_ssize_t count
    cdef bint signed
    cpdef Py_hash_t mark_of(self, bytes key) except? -1
    cpdef expect(self, bytes key)
    @cython.locals(mark=Py_hash_t, one=Matched)
    cpdef Matched find(self, str method, bytes key)
    @cython.locals(mark=Py_hash_t)
    cpdef enter(self, str method, bytes key, Matched one)
    @cython.locals(at=Py_hash_t, other=Matched)
    cpdef leave(self, Matched one)
    @cython.locals(one=Matched, found=list)
    cpdef list everything(self)
    @cython.locals(one=Matched)
    cpdef list of(self, str method)

cpdef bytes server_key(Message request)
cpdef bint has_cookie(bytes branch) except -1
cdef bytes _server_key(Message request)
