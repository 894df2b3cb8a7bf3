cimport cython

from proxy.shm.packed cimport get_u16, put_u16
from proxy.sip.bytes_builder cimport BytesBuilder

cdef Py_ssize_t _ENTRY_HEADER_BYTES
cdef bytes _EMPTY_ENTRY_HEADER

cpdef bytes encode_backlog_entry(unsigned int table, bytes key)
@cython.locals(offset=Py_ssize_t, p="unsigned char *")
cpdef int append_backlog_entry(BytesBuilder buffer, unsigned int table, bytes key) except -1
@cython.locals(p="const unsigned char *", size=Py_ssize_t, offset=Py_ssize_t, key_at=Py_ssize_t,
               end=Py_ssize_t, entries=list)
cpdef list decode_backlog_entries(bytes encoded_entries, Py_ssize_t skip_count, Py_ssize_t limit)
