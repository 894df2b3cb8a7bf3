cimport cython

from proxy.cluster.backlog cimport append_backlog_entry
from proxy.cluster.digests cimport AntiEntropyDigests, hash_bytes
from proxy.versions.record_codec cimport RecordCodec
from proxy.cluster.frames cimport append_frame_record
from proxy.shm.packed cimport put_u32, put_u64
from proxy.sip.bytes_builder cimport BytesBuilder

cdef Py_ssize_t _BATCH_RECORD_COUNT_OFFSET, _MAX_BATCH_RECORDS, _MAX_BATCH_BYTES
cdef int _UPDATE_RESULT_DELTA_SUFFICES
cdef bytes _EMPTY_BATCH_HEADER


@cython.final
cdef class ChangeEncoder:
    cdef readonly dict batches
    cdef readonly long long change_count, backlog_position_of_first_change
    cdef readonly AntiEntropyDigests anti_entropy_digests
    cdef dict codecs
    cdef set unreplicated_table_ids
    cdef BytesBuilder _keys_for_replication_backlog, _batch_buffer
    cdef long long _backlog_position_of_open_batch
    cdef unsigned int _batch_record_count, _delta_record_count, _current_table_id
    cdef RecordCodec _current_table_codec
    cdef bytes _current_record_key
    cdef unsigned long long _current_key_hash

    cpdef begin_change_batch(self, long long backlog_position)
    cpdef int set_next_record_to_encode(self, unsigned int table_id, bytes key) except -1
    @cython.locals(codec=RecordCodec, static_fields_hash="unsigned long long", change_kind=int)
    cpdef int add_record_if_changed(self, bytes record_data) except -1
    cdef int _append_change(self, bytes body) except -1
    cpdef bytes finish_collecting_changes(self)
    cdef int _open_batch(self) except -1
    @cython.locals(end_position="long long", p="unsigned char *", body=bytes)
    cdef int _close_batch(self) except -1
