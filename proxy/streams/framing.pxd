cimport cython

from proxy.sip.grammar cimport Bytes, cut
from proxy.streams.header_scan cimport measured, message_size

cdef int MOST, STUN, _MISSING, _UNREADABLE, _TOO_LARGE
cdef bytes END


@cython.final
cdef class Framer:
    cdef readonly bytearray rest
    cdef Py_ssize_t wanted
    cdef Py_ssize_t searched
    cdef int line_ends
    cdef readonly object fault
    @cython.locals(p=Bytes, end=int, size=int, message=bytes)
    cpdef bytes whole(self, bytes data, int at)
    @cython.locals(rest=bytearray)
    cpdef list feed(self, bytes data)
    @cython.locals(at=Py_ssize_t)
    cdef bint is_whole(self, bytearray rest) except *
    @cython.locals(p=Bytes, end=int, found=list, i=int, size=int)
    cdef list split(self, bytes data)
    @cython.locals(p=Bytes, size=int)
    cdef int size_at(self, bytes data, int i, int end) except -1
    cdef int refuse(self, str reason, int status) except -1
    cdef keep(self, bytes data, int i, int end, int size)
