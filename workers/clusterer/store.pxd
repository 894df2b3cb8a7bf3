cimport cython
from libc.stdint cimport uint64_t

from proxy.versions.record_codec cimport RecordCodec, merge_peer_record
from proxy.cluster.change_encoder cimport ChangeEncoder
from proxy.shm.change_reader cimport TableChangeLogReader
from proxy.shm.changes cimport ChangeLogRingBuffer
from proxy.shm.table cimport SharedHashTable
from workers.clusterer.adapter cimport TableReplicationAdapter

cdef int MAX_COMMIT_ATTEMPTS, _PREFETCH_BATCH_SIZE, _SCAN_CURSOR_POSITION_BITS
cdef int _CHANGES_LOST_SENTINEL
cdef int _RING_ENTRY_OVERWRITTEN
cdef int _RING_ENTRY_CHANGED_KEYS_UNKNOWN, _RING_NO_ENTRY_YET
cdef long long _SCAN_CURSOR_POSITION_MASK


@cython.final
cdef class ReplicatedTableStore:
    cdef readonly dict adapters, record_codec_by_table_id
    cdef readonly tuple tables
    cdef list _adapters_of_all_tables
    cdef readonly bytes record_body_before_last_merge
    cdef TableChangeLogReader _change_reader
    cdef set _ring_positions_of_own_writes

    @cython.locals(
        reader=TableChangeLogReader, ring=ChangeLogRingBuffer, keys=list, state=int, table=int,
        adapter=TableReplicationAdapter, count=Py_ssize_t, key=bytes
    )
    cpdef Py_ssize_t encode_unread_changes(
        self, Py_ssize_t limit, long long now, ChangeEncoder encoder
    ) except -2
    @cython.locals(table=SharedHashTable, key=bytes, payload=bytes)
    cdef int _encode_records(
        self, TableReplicationAdapter adapter, list keys, ChangeEncoder encoder
    ) except -1
    cdef _skip_to_ring_head(self)
    @cython.locals(adapter=TableReplicationAdapter, records=SharedHashTable, payload=bytes)
    cpdef bytes read_record(self, int table, bytes key)
    @cython.locals(keys=list, adapter=TableReplicationAdapter, table=int, key=bytes)
    cpdef int prefetch_into_cpu_cache(self, list records) except -1
    @cython.locals(adapter=TableReplicationAdapter, records=SharedHashTable, payload=bytes,
                   cas_token=uint64_t,
                   local=bytes,
                   merged=bytes, _=int)
    cpdef bytes merge_peer_record(self, int table, bytes key, bytes body, expiry_cutoffs)
    @cython.locals(
        adapter=TableReplicationAdapter, table_index="long long", next_position="long long",
        key=bytes, payload=bytes, body=bytes, records=list
    )
    cpdef tuple scan_records(self, long long cursor, Py_ssize_t limit)
