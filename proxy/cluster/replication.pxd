cimport cython

from proxy.cluster.digests cimport AntiEntropyDigests
from proxy.versions.record_codec cimport RecordCodec
from proxy.cluster.frames cimport encode_records
from proxy.versions.hlc cimport HybridClock
from proxy.cluster.change_encoder cimport ChangeEncoder

cdef Py_ssize_t _MAX_CHANGES_PER_READ, _RECORDS_PER_CHECKSUM_SCAN_STEP
cdef Py_ssize_t MAX_REPLICATION_BATCH_RECORDS
cdef Py_ssize_t _MAX_BATCH_BYTES
cdef Py_ssize_t _FULL_RECORD_NEEDED


@cython.final
cdef class Replication:
    cdef readonly object settings, replicated_tables, frame_and_log_outbox, membership
    cdef readonly object backlog_of_local_changes
    cdef readonly HybridClock version_clock
    cdef readonly dict link_by_peer
    cdef readonly AntiEntropyDigests checksums_of_records
    cdef readonly ChangeEncoder change_encoder
    cdef readonly set disabled_tables, tables_unsupported_by_peers
    cdef readonly long long checksum_scan_cursor, fully_replicated_until_ms
    cdef readonly bint are_checksums_current
    cdef public bint is_low_on_table_space, this_node_supports_gateway_quotas
    cdef object _backlog_positions_with_wall_ms
    cdef dict _encoded_batch_cache
    cdef long long _last_hello_id

    @cython.locals(has_more=bint)
    cpdef bint process_local_changes(self, long long now, long long wall_ms) except *
    @cython.locals(encoder=ChangeEncoder, change_count=Py_ssize_t)
    cdef bint _read_local_changes_into_backlog(self, long long now) except *
    cdef tuple _get_change_batch(self, long long start_position, bint allow_deltas)
    @cython.locals(limit="long long", records=dict, full_records=list, entry=tuple, size=Py_ssize_t,
                   end_position="long long", key=bytes, body=bytes, data=bytes, table=int)
    cdef tuple _build_full_record_batch(
        self, long long start_position, bint stop_at_encoded_batches
    )
    @cython.locals(codecs=dict, key=bytes, body=bytes, table=int, codec=RecordCodec)
    cpdef validate_records(self, list records)
    @cython.locals(
        codecs=dict, codec=RecordCodec, version="unsigned long long", table=int, key=bytes,
        body=bytes, stored=bytes, outcome=Py_ssize_t, applied_count=Py_ssize_t,
    )
    cpdef Py_ssize_t apply_records(self, object link, list records, long long wall_ms) except -2
    cdef object _update_checksums_after_merge(
        self, RecordCodec codec, int table, bytes key, bytes old, bytes new
    )
