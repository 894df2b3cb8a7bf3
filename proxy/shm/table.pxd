cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from proxy.shm.arena cimport Arena
from proxy.shm.chains cimport HashChains
from proxy.shm.packed cimport get_u32

cdef unsigned long long _MASK32
cdef uint32_t _SLOT_LIVE, _MAX_CHAIN_LENGTH
cdef size_t _SLOT_NEXT_LINK_OFFSET, _SLOT_STATE_OFFSET, _SLOT_CHECKSUM_OFFSET
cdef size_t _PAYLOAD_LENGTH_OFFSET
cdef size_t _SLOT_STATISTICS_VALUE_OFFSET, _KEY_LENGTH_OFFSET, _SLOT_EXPIRY_OFFSET
cdef size_t _SLOT_HEADER_BYTES
cdef size_t _STRIPE_CHANGE_COUNT_OFFSET, _STRIPE_RECORD_COUNT_OFFSET
cdef size_t _STATISTICS_SUM_OFFSET_IN_STRIPE
cdef size_t _CORRUPT_CHAIN, _RECORD_COUNT_OFFSET, _RECOVERED_LOCK_COUNT_OFFSET
cdef size_t _RECOVERED_SLOT_COUNT_OFFSET
cdef size_t _CACHE_LINE_BYTES, _PAGE_BYTES, _PREFETCH_BYTES_PER_RECORD
cdef Py_ssize_t _BUCKETS_PER_PREFETCH
cdef int _MAX_LOCK_FREE_READ_ATTEMPTS


cdef class SharedHashTable(HashChains):
    cdef public object crash_recovery_result
    cdef public size_t leaked_slot_scan_cursor
    cdef readonly uint64_t cas_token_of_last_written_record, cas_token_of_last_read_record

    cpdef tuple read_with_cas_token(self, bytes key)
    @cython.locals(hash32="uint32_t", offset="size_t", epoch_at="size_t", epoch="uint32_t",
                   attempt="int", key_length="size_t", length="size_t", payload="bytes")
    cpdef bytes read(self, bytes key)
    @cython.locals(key="bytes", hash32="uint32_t", head="uint32_t")
    cpdef int prefetch(self, list keys) except -1
    @cython.locals(count="Py_ssize_t", heads="bytes", index="Py_ssize_t")
    cpdef bytes prefetch_buckets(
        self, Py_ssize_t first_bucket, Py_ssize_t end_bucket, size_t bytes_per_record
    )
    @cython.locals(offset="size_t")
    cdef int _prefetch_record(self, size_t reference, size_t record_bytes) except -1
    @cython.locals(hash32="uint32_t", stripe_offset="size_t")
    cpdef bint commit(self, bytes key, uint64_t cas_token, bytes payload, uint64_t expires_at,
                      uint32_t item_count) except -1
    cpdef uint64_t expires_at(self, bytes key) except? 0
    @cython.locals(bucket="Py_ssize_t", end="Py_ssize_t", heads="bytes", offset="Py_ssize_t")
    cpdef tuple scan(self, Py_ssize_t cursor, Py_ssize_t limit)
    cpdef list scan_bucket(self, uint32_t bucket)
    @cython.locals(bucket="uint32_t")
    cpdef list records_in_lock_stripe(self, uint32_t stripe)
    @cython.locals(bucket="Py_ssize_t", end="Py_ssize_t", heads="bytes", offset="Py_ssize_t")
    cpdef tuple scan_expired(self, uint64_t now, Py_ssize_t cursor, Py_ssize_t limit)
    @cython.locals(offset="size_t", stripe_offset="size_t")
    cdef bytes _read_locked(self, bytes key, uint32_t hash32)
    @cython.locals(offset="size_t", new_slot="size_t", link_offset="size_t", next_link="uint32_t",
                   old_gauge_value="int64_t", stripe_at="size_t", old_size="size_t")
    cdef bint _commit_locked(self, bytes key, uint32_t hash32, uint64_t cas_token, bytes payload,
                             uint64_t expires_at, uint32_t gauge_value) except -1
    cdef int _raise_if_full(self) except -1
    @cython.locals(offset="size_t", key_length="size_t", length="size_t")
    cdef size_t _write_slot(self, bytes key, uint32_t hash32, bytes payload, uint64_t expires_at,
                       uint32_t gauge_value, size_t replaced_slot_size) except 0
    @cython.locals(stripe_offset="size_t", count="uint32_t")
    cdef int _update_counts(self, uint32_t hash32, int record_delta, int64_t gauge_delta) except -1
    cpdef bint free_unlinked_slot(self, size_t offset, uint32_t hash32) except -1
    @cython.locals(epoch_at="size_t", epoch="uint32_t", attempt="int", rows="list")
    cdef list _read_bucket(self, uint32_t bucket, bint only_expired, uint64_t now)
    @cython.locals(offset="size_t", steps="uint32_t")
    cdef bint _may_hold_expired_record(self, uint32_t bucket, uint64_t now) except -1
    @cython.locals(offset="size_t", steps="uint32_t", key_length="size_t", length="size_t",
                   size="size_t", rows="list", key="bytes", payload="bytes")
    cdef list _walk_chain(self, uint32_t bucket, bint only_expired, uint64_t now)
