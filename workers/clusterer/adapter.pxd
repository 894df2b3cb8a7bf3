cimport cython

from proxy.versions.record_codec cimport RecordCodec
from proxy.shm.table cimport SharedHashTable


cdef class TableReplicationAdapter:
    cdef readonly int table_id
    cdef readonly SharedHashTable table
    cdef readonly RecordCodec codec

    cpdef SharedHashTable table_for_key(self, bytes key)
    cpdef tuple scan(self, long long cursor, Py_ssize_t limit)
    cpdef bytes encode_record_for_peers(self, bytes key, bytes stored_record)
    cpdef bint write_merged_record(
        self, bytes key, unsigned long long cas_token, bytes previous_record, bytes merged_record
    ) except -1
