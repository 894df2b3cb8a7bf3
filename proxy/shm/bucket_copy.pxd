cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.table cimport SharedHashTable
from proxy.sip.bytes_builder cimport put_bytes

cdef Py_ssize_t LOCK_BYTES, MAX_CHAIN_LENGTH, KEY_LENGTH_OFFSET
cdef Py_ssize_t PAYLOAD_LENGTH_OFFSET, SLOT_HEADER_BYTES, SLOT_NEXT_LINK_OFFSET

@cython.final
cdef class RecordCopy:
    cdef bytearray _buffer
    cdef const unsigned char *key
    cdef const unsigned char *payload
    cdef Py_ssize_t key_size, payload_size
    cpdef bytes key_bytes(self)
    cpdef bytes payload_bytes(self)
    cdef _load(self, const unsigned char *data, size_t start, Py_ssize_t key_size, Py_ssize_t payload_size)

@cython.final
cdef class BucketCopy:
    cdef SharedHashTable _table
    cdef list _records
    @cython.locals(changes_at=size_t, changes=uint32_t, count=int)
    cpdef int read(self, uint32_t bucket) except -1
    cpdef RecordCopy record_at(self, Py_ssize_t index)
    @cython.locals(count=int, offset=size_t, size=size_t, key_size=size_t, payload_size=size_t)
    cdef int _copy_chain(self, uint32_t bucket) except -2
