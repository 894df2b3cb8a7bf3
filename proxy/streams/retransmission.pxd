cimport cython

from proxy.sip.grammar cimport Bytes, same_bytes, word_at
from proxy.streams.header_scan cimport Head
from proxy.transaction.timers cimport Queue, Timed, Timers

cdef double FIRST_S, LONGEST_S, _LAST_S
cdef int CANCEL, PLACES, SPARE
cdef unsigned long long _MASK, _ODD, _64_BITS, _SECRET


@cython.final
cdef class Held(Timed):
    cdef Repetition repetition
    cdef object way
    cdef bytes data
    cdef int branch
    cdef int size
    cdef int kind
    cdef unsigned long long mark
    cdef Held beside
    cdef double interval
    cdef double waited
    cdef begin(self, Repetition repetition, object way, Head head, bytes data,
               unsigned long long mark)


@cython.final
cdef class Repetition:
    cdef readonly Timers timers
    cdef readonly double first_s
    cdef Queue first
    cdef readonly Py_ssize_t most
    cdef readonly object say
    cdef list places
    cdef list spare
    cdef readonly Py_ssize_t count
    cdef readonly Py_ssize_t cancels
    cdef readonly Py_ssize_t waiting
    cdef readonly unsigned long long repeated
    @cython.locals(mark="unsigned long long", held=Held)
    cpdef hold(self, object way, Head head, bytes data, double now)
    @cython.locals(held=Held)
    cpdef answered(self, object way, Head head, bytes data)
    @cython.locals(size=int, held=Held)
    cdef Held find(self, Head head, bytes data, unsigned long long mark)
    @cython.locals(at=Py_ssize_t, other=Held)
    cdef release(self, Held held)
    cdef repeat(self, Held held, double now)
    @cython.locals(held=Held)
    cpdef bint has(self, object way) except *
    @cython.locals(found=list, held=Held, beside=Held)
    cpdef list end(self, object way)


@cython.locals(mark="unsigned long long")
cdef unsigned long long mark_of(Bytes p, int start, int end) noexcept
