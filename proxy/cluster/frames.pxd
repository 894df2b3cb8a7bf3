cimport cython

from proxy.shm.packed cimport get_u32, put_u16, put_u32
from proxy.sip.bytes_builder cimport BytesBuilder

cdef int RECORD_HEADER_BYTES
cdef bytes _RECORD_HEADER_PLACEHOLDER
cdef unsigned int MAX_RECORDS_PER_CLUSTER_FRAME, _MAX_RECORD_KEY_BYTES, _MAX_RECORD_BODY_BYTES

@cython.locals(builder=BytesBuilder, key=bytes, body=bytes, table="unsigned int")
cpdef bytes encode_records(bytes body_prefix, list records)
@cython.locals(offset=Py_ssize_t, p="unsigned char *")
cpdef int append_frame_record(BytesBuilder buffer, unsigned int table, bytes key,
    bytes body) except -1
@cython.locals(p="const unsigned char *", size=Py_ssize_t, count="unsigned int", records=list,
               length=Py_ssize_t, key_size="unsigned int", body_size="unsigned int",
               key_at=Py_ssize_t, body_at=Py_ssize_t)
cpdef list decode_records(bytes data, Py_ssize_t offset)
