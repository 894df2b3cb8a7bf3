cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.arena cimport Arena, hash64
from proxy.shm.changes cimport ChangeLogRingBuffer
from proxy.shm.slabs cimport SlabAllocator

cdef unsigned long long _MASK32
cdef uint32_t _SLOT_LIVE, _MAX_CHAIN_LENGTH
cdef size_t _SLOT_GENERATION_OFFSET, _SLOT_NEXT_LINK_OFFSET, _SLOT_STATE_OFFSET
cdef size_t _SLOT_CHECKSUM_OFFSET
cdef size_t _SLOT_HASH_OFFSET, _PAYLOAD_LENGTH_OFFSET, _SLOT_STATISTICS_VALUE_OFFSET
cdef size_t _KEY_LENGTH_OFFSET, _SLOT_HEADER_BYTES, _STRIPE_CHANGE_COUNT_OFFSET
cdef size_t _STRIPE_RECORD_COUNT_OFFSET, _STRIPE_GAUGE_SUM_OFFSET, _CORRUPT_CHAIN_SENTINEL
cdef size_t _CACHE_LINE_BYTES
cdef size_t _RECORD_COUNT_OFFSET, _REPAIR_COUNT_OFFSET


cdef class HashChains:
    cdef readonly Arena arena
    cdef readonly SlabAllocator slabs
    cdef readonly size_t lock_stripes_offset, buckets_offset
    cdef readonly uint32_t lock_stripe_mask, bucket_mask, capacity
    cdef readonly uint64_t hash_seed
    cdef readonly ChangeLogRingBuffer change_ring
    cdef readonly uint32_t table_id_in_change_ring
    cdef readonly uint64_t ring_position_of_last_write
    cdef size_t _offset_of_link_to_found_slot
    cdef uint32_t _chain_steps_walked

    cpdef uint32_t hash_key(self, bytes key)
    cpdef size_t stripe_lock_offset(self, uint32_t hash32)
    cpdef size_t bucket_head_offset(self, uint32_t hash32)
    cpdef uint32_t next_used_bucket(self, uint32_t start, uint32_t end) except? 0
    cpdef int lock_stripe(self, uint32_t stripe) except -1
    cpdef int recover_abandoned_stripe_lock(self, uint32_t stripe) except -1
    @cython.locals(offset="size_t", link_offset="size_t", steps="uint32_t", key_length="size_t")
    cdef size_t _find_slot(self, bytes key, uint32_t hash32) except? 2
    @cython.locals(offset="size_t")
    cdef size_t _find_slot_locked(self, bytes key, uint32_t hash32) except? 2
    @cython.locals(link_offset="size_t", linked_slot="size_t", _step="uint32_t")
    cdef size_t find_link_to_slot(self, size_t offset, uint32_t hash32) except? 1
    @cython.locals(epoch_at="size_t")
    cdef int advance_epoch(self, uint32_t hash32) except -1
    @cython.locals(cas_token="uint64_t")
    cdef uint64_t _cas_token_of_record(self, size_t offset) except? 0
    cpdef bytes read_slot_key(self, size_t offset)
    cpdef uint32_t compute_record_checksum(self, size_t offset, size_t length) except? 0
    @cython.locals(key_length="size_t", length="size_t", size="size_t")
    cpdef bint is_valid_record(self, size_t offset, uint32_t bucket) except -1
    @cython.locals(bucket="uint32_t", offset="size_t", records="uint32_t", gauge_sum="uint64_t",
                   stripe_offset="size_t")
    cpdef int remove_corrupt_records_in_stripe(self, uint32_t stripe) except -1
    @cython.locals(link_offset="size_t", offset="size_t", steps="uint32_t", dropped="int",
                   next_link="uint32_t")
    cpdef int repair_chain(self, uint32_t bucket) except -1
    cpdef int recount_records(self) except -1
    @cython.locals(stripe="Py_ssize_t", total="uint64_t")
    cdef uint64_t _sum_stripe_record_counts(self) except? 1
