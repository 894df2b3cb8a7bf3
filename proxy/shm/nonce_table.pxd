cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.arena cimport Arena

cdef size_t _BUCKETS_OFFSET, _BUCKET_BYTES, _NEWEST_EVICTED_ISSUE_TIME_OFFSET
cdef size_t _EVICTION_COUNT_OFFSET, _BUCKET_SLOTS_OFFSET, _SLOT_BYTES, _ISSUE_TIME_OFFSET
cdef size_t _HIGHEST_NC_OFFSET, _LAST_USE_TIME_OFFSET
cdef size_t _USED_NC_BITMAP_OFFSET, _REQUEST_HASH_OFFSET
cdef int _SLOTS_PER_BUCKET, _NONCE_ACCEPTED, _NONCE_REPLAYED, _NONCE_TOO_OLD
cdef int _NONCE_ACCEPTED_WITH_EVICTION
cdef unsigned long long _MASK64, _MASK32, _U64_ONE
cdef uint64_t _RETRANSMISSION_WINDOW_S


@cython.final
cdef class NonceTable:
    cdef readonly Arena arena
    cdef readonly uint64_t bucket_index_mask
    cdef readonly uint64_t lifetime_ms
    cdef readonly uint64_t table_created_at_ms

    @cython.locals(bucket_offset="size_t")
    cpdef int check_and_record_nonce_count(
        self, uint64_t nonce_serial, uint64_t issued_at_ms, uint32_t nonce_count,
        uint64_t request_hash, uint64_t now_s
    ) except -1
    cdef size_t _bucket_offset_for_serial(self, uint64_t serial) except 0
    cdef int _lock_bucket(self, size_t bucket_offset) except -1
    @cython.locals(offset="size_t", _="int")
    cdef size_t _find_nonce_slot(self, size_t bucket_offset, uint64_t serial) except? 0
    @cython.locals(offset="size_t", highest_nc="uint32_t", window_bit="uint32_t", window="uint64_t",
                   is_same_request="bint", is_recent="bint")
    cdef int _record_use_locked(self, size_t bucket_offset, uint64_t serial, uint64_t issued_ms,
        uint32_t nc,
                  uint64_t request_hash, uint64_t now_s) except -1
    @cython.locals(nc_step="uint32_t", window="uint64_t", new_window="uint64_t")
    cdef int _advance_nc(self, size_t offset, uint32_t previous_nc, uint32_t nc) except -1
    @cython.locals(offset="size_t", is_eviction="bint", old_issued_ms="uint64_t")
    cdef int _record_first_use(self, size_t bucket_offset, uint64_t serial, uint64_t issued_ms,
        uint32_t nc,
                        uint64_t request_hash, uint64_t now_s) except -1
    @cython.locals(oldest="size_t", offset="size_t", _="int")
    cdef size_t _free_or_oldest_slot(self, size_t bucket_offset) except 0
