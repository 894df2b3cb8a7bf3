"""Inline C versions of the integer accessors in little_endian.py, for compiled modules.

Each is a single load or store, which assumes that the machine has the byte order of the files and
frames.
"""

from libc.stdint cimport uint16_t, uint32_t, uint64_t
from libc.string cimport memcpy

from cpython.bytearray cimport (
    PyByteArray_AS_STRING, PyByteArray_FromStringAndSize, PyByteArray_GET_SIZE,
)
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.string cimport memset

cdef extern from *:
    void __builtin_prefetch(const void *) noexcept


cdef inline bytearray zeroed_buffer(Py_ssize_t size):
    cdef bytearray buffer = PyByteArray_FromStringAndSize(NULL, size)
    memset(PyByteArray_AS_STRING(buffer), 0, size)
    return buffer

cdef inline bytearray mutable_copy(bytes record):
    return PyByteArray_FromStringAndSize(PyBytes_AS_STRING(record), PyBytes_GET_SIZE(record))

cdef inline bytes immutable_copy(bytearray draft):
    return PyBytes_FromStringAndSize(PyByteArray_AS_STRING(draft), PyByteArray_GET_SIZE(draft))

cdef inline unsigned int get_u16(const unsigned char *p, Py_ssize_t at) noexcept:
    cdef uint16_t value
    memcpy(&value, p + at, 2)
    return value

cdef inline unsigned int get_u32(const unsigned char *p, Py_ssize_t at) noexcept:
    cdef uint32_t value
    memcpy(&value, p + at, 4)
    return value

cdef inline unsigned long long get_u64(const unsigned char *p, Py_ssize_t at) noexcept:
    cdef uint64_t value
    memcpy(&value, p + at, 8)
    return value

cdef inline void put_u16(unsigned char *p, Py_ssize_t at, unsigned int value) noexcept:
    cdef uint16_t stored = <uint16_t>value
    memcpy(p + at, &stored, 2)

cdef inline void put_u32(unsigned char *p, Py_ssize_t at, unsigned int value) noexcept:
    cdef uint32_t stored = value
    memcpy(p + at, &stored, 4)

cdef inline void put_u64(unsigned char *p, Py_ssize_t at, unsigned long long value) noexcept:
    cdef uint64_t stored = value
    memcpy(p + at, &stored, 8)

cdef inline void prefetch_into_cpu_cache(const unsigned char *p, Py_ssize_t at) noexcept:
    __builtin_prefetch(p + at)
