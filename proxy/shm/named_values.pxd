cimport cython

from proxy.shm.packed cimport get_u16
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport slice_equals

cdef bytes _ALL_BYTE_VALUES
cdef BytesBuilder _encode_buffer

@cython.locals(p="const unsigned char *", offset=Py_ssize_t, name_end=Py_ssize_t, end=Py_ssize_t)
cpdef list decode_pairs(bytes blob)
@cython.locals(p="const unsigned char *", value_at=Py_ssize_t, end=Py_ssize_t)
cpdef Py_ssize_t find_pair_end(bytes blob, Py_ssize_t offset) except -1
@cython.locals(p="const unsigned char *", offset=Py_ssize_t, end=Py_ssize_t, value_at=Py_ssize_t,
               pair_end=Py_ssize_t)
cpdef bytes find_value_by_name(bytes encoded_pairs, bytes name)
@cython.locals(low=Py_ssize_t, high=Py_ssize_t)
cpdef add_pair(BytesBuilder draft, bytes name, bytes value)
cpdef bytes encode_pairs(list items)
@cython.locals(p="const unsigned char *", name_end=Py_ssize_t, size=Py_ssize_t, count=int)
cpdef int validate_and_count_name_value_pairs(
    bytes payload, Py_ssize_t offset, Py_ssize_t end, int max_name_bytes, int max_value_bytes
) except -2
