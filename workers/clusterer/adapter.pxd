cimport cython

from proxy.versions.record_codec cimport RecordCodec
from proxy.shm.table cimport SharedHashTable


cdef class ReplicationAdapter:
    cdef readonly int table_id
    cdef readonly SharedHashTable table
    cdef readonly RecordCodec codec

    cpdef SharedHashTable table_for_key(self, bytes key)
    cpdef tuple scan(self, long long cursor, Py_ssize_t limit)
    cpdef bytes body_to_replicate(self, bytes key, bytes payload)
    cpdef bint commit(self, bytes key, unsigned long long commit_stamp, bytes payload,
                      bytes body) except -1
