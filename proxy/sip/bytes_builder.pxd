cimport cython
from libc.string cimport memcpy

cdef Py_ssize_t _INITIAL_CAPACITY_BYTES

cdef inline void put_bytes(
    unsigned char *room, Py_ssize_t offset, const unsigned char *p, Py_ssize_t start,
    Py_ssize_t size,
) noexcept:
    """Copy p[start:start + size] to room[offset:]."""
    memcpy(room + offset, p + start, size)


@cython.final
cdef class BytesBuilder:
    cdef bytearray backing_bytearray
    cdef unsigned char *buffer
    cdef Py_ssize_t capacity
    cdef Py_ssize_t length

    cpdef int reset(self) except -1
    @cython.locals(length=Py_ssize_t, p="const unsigned char *")
    cpdef int add(self, bytes text) except -1
    @cython.locals(length=Py_ssize_t)
    cpdef int add_slice(self, const unsigned char *data, Py_ssize_t start, Py_ssize_t end) except -1
    @cython.locals(offset=Py_ssize_t, rest="unsigned long long")
    cpdef int add_number(self, unsigned long long number) except -1
    cdef int _grow(self, Py_ssize_t length) except -1
    @cython.locals(buffer="unsigned char *")
    cpdef bytes to_bytes(self)
