cimport cython

from proxy.cluster.digests cimport digest_bucket_index, hash_bytes
from proxy.shm.hash_functions cimport hash_64bit_words, mix64

cdef unsigned long long _U64_MASK
cdef Py_ssize_t _MAX_BATCH_RECORDS, _MAX_CLUSTER_SNAPSHOT_FRAME_BYTES

@cython.locals(total="unsigned long long", table="unsigned int", key=bytes, body=bytes)
cpdef unsigned long long snapshot_checksum(list records) except? 0
@cython.locals(
    selected=list, p="const unsigned char *", record=tuple, table="unsigned int", key=bytes
)
cpdef list _filter_by_bucket(list records, bytes bucket_mask)
@cython.locals(size=Py_ssize_t, count=Py_ssize_t, key=bytes, body=bytes)
cpdef Py_ssize_t count_records_fitting_frame(list records) except -1
