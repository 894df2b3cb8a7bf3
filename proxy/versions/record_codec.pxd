cimport cython


cdef class RecordCodec:
    cdef public unsigned long long live_data_fingerprint, tombstone_fingerprint
    cdef public bint last_merge_mixed_local_and_peer

    cpdef bint is_valid_key(self, bytes key) except -1
    cpdef bint is_valid_body(self, bytes record_data) except -1
    cpdef unsigned long long highest_replication_version(self, bytes record_data) except? 0
    cpdef int compute_anti_entropy_checksums(self, bytes record_data) except -1
    cpdef tuple data_and_tombstone_checksums(self, bytes record_data)
    cpdef unsigned long long hash_static_fields(self, bytes record_data) except? 0
    cpdef bytes encode_delta(self, bytes record_data, unsigned long long static_fields_hash)
    cpdef bytes rebuild_record_from_delta(self, bytes record_data, bytes local_record)
    cpdef bytes merge(self, bytes local, bytes remote)
    cpdef bytes copy_without_expired_entries(
        self, bytes record_data, unsigned int local_node_id, unsigned long long now_s,
        unsigned long long grace_s, unsigned long long tombstone_cutoff,
    )


@cython.locals(
    expanded=bytes, merged=bytes, local_node_id="unsigned int", now_s="unsigned long long",
    grace_s="unsigned long long", tombstone_cutoff="unsigned long long",
)
cpdef bytes merge_peer_record(RecordCodec codec, bytes local, bytes remote, object expiry_cutoffs)
