cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.packed cimport get_u32, get_u64, put_u32, put_u64
from proxy.sip.bytes_builder cimport BytesBuilder

cdef Py_ssize_t _ENTRY_BYTES, _COUNT_OFFSET
cdef bytes _EMPTY_ENTRY

@cython.final
cdef class PingResponses:
    cdef BytesBuilder _builder
    cdef readonly Py_ssize_t count
    cpdef append(self, uint64_t response)
    cpdef uint64_t response_at(self, Py_ssize_t index) noexcept

@cython.final
cdef class PingCounts:
    cdef bytearray _entries
    cdef Py_ssize_t _used
    cdef uint64_t _multiplier
    @cython.locals(p="unsigned char *", offset=Py_ssize_t)
    cpdef put(self, uint32_t ping_id, uint32_t count)
    @cython.locals(p="unsigned char *", offset=Py_ssize_t, count=int, entry=uint64_t, moved_id=uint32_t)
    cpdef int pop(self, uint32_t ping_id) except -1
    @cython.locals(p="unsigned char *", mask=Py_ssize_t, offset=Py_ssize_t)
    cdef Py_ssize_t _find(self, uint32_t ping_id) except -1
    @cython.locals(old=bytearray, index=Py_ssize_t, offset=Py_ssize_t)
    cdef _grow(self)
