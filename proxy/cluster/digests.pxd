cimport cython

from proxy.versions.record_codec cimport RecordCodec
from proxy.cluster.content_hashes cimport RecordContentHashTable
from proxy.shm.hash_functions cimport fnv1a, mix64
from proxy.shm.packed cimport get_u64, put_u64

cdef unsigned int _BUCKET_INDEX_MASK
cdef int _UPDATE_RESULT_CHANGED, _UPDATE_RESULT_DELTA_SUFFICES
cdef unsigned long long _U64_MASK

cpdef unsigned long long hash_bytes(bytes data, unsigned long long seed) except? 0
cpdef unsigned long long compute_entry_checksum(
    unsigned long long entry_id_hash, unsigned long long version, unsigned long long origin_node
) noexcept
cpdef int digest_bucket_index(unsigned int table, bytes key) except -1
cpdef unsigned long long _record_checksum(
    unsigned long long key_hash, unsigned long long live_data_hash,
    unsigned long long tombstone_hash
) noexcept


@cython.final
cdef class AntiEntropyDigests:
    cdef bytearray _bucket_checksums
    cdef readonly unsigned long long root_digest
    cdef RecordContentHashTable _live_record_fingerprints
    cdef dict _tombstone_fingerprints

    cpdef int update_record_hashes(
        self, unsigned int table, bytes key, unsigned long long live_data_hash,
        unsigned long long tombstone_hash,
        unsigned long long static_fields_hash=*
    ) except -1
    cpdef int prefetch_record_hash_into_cpu_cache(self, unsigned long long key_hash) except -1
    @cython.locals(record=tuple, table="unsigned int", key=bytes)
    cpdef int prefetch_record_hashes(self, list records) except -1
    @cython.locals(
        old_live="unsigned long long", live_table=RecordContentHashTable,
        old_tombstones="unsigned long long", change="unsigned long long", offset=Py_ssize_t,
        p="unsigned char *", change_kind=int,
    )
    cpdef int update_record_hashes_by_key_hash(
        self, unsigned long long key_hash, unsigned long long live_data_hash,
        unsigned long long tombstone_hash, unsigned long long static_fields_hash,
    ) except -1
    @cython.locals(key_hash="unsigned long long")
    cpdef bint is_record_unchanged(self, unsigned int table, bytes key,
        unsigned long long live_data_hash,
                     unsigned long long tombstone_hash) except -1
    @cython.locals(record=tuple, table=int, key=bytes, body=bytes, codec=RecordCodec)
    cpdef update_checksums_of_records(self, dict codecs, list records)
    @cython.locals(p="const unsigned char *", q="const unsigned char *", differences=bytearray,
                   out="unsigned char *", bucket=Py_ssize_t)
    cpdef bytes differing_buckets(self, bytes peer_checksums)
    cpdef clear(self)
