cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.arena cimport Arena

cdef int _VERDICT_SOURCE_ALLOWED, _VERDICT_SOURCE_OVER_LIMIT, _VERDICT_SOURCE_BANNED
cdef int _VERDICT_FLAG_TABLE_ENTRY_EVICTED
cdef int _SLOTS_PER_BUCKET, _MAX_CAS_ATTEMPTS
cdef size_t _SLOT_BYTES, _BUCKET_BYTES, _BUCKETS_OFFSET, _DATAGRAM_COUNT_OFFSET, _BAN_EXPIRY_OFFSET
cdef uint64_t _MASK32, _SOURCE_HASH_MASK, _HASH_MULTIPLIER, _MASK64, _BANNED_SOURCE_EVICTION_COST


@cython.final
cdef class FloodSourceTable:
    cdef readonly Arena arena
    cdef readonly size_t bucket_count
    cdef readonly uint64_t seed
    cdef readonly uint64_t sampling_interval_ms
    cdef readonly uint64_t max_datagrams_per_interval

    @cython.locals(bucket_offset="size_t", offset="size_t", _=int)
    cpdef int count_datagram(self, uint64_t source, uint64_t now_ms) except -1
    @cython.locals(
        interval_number="uint64_t", lowest_cost="uint64_t", offset="size_t", victim_offset="size_t",
        cost="uint64_t", ban="uint64_t", evicted="uint64_t", _=int,
    )
    cdef int _insert_source(self, size_t bucket_offset, uint64_t source, uint64_t now_ms) except -1
    @cython.locals(source="uint64_t", counter="uint64_t")
    cdef uint64_t _eviction_cost(self, size_t offset, uint64_t interval_number,
        uint64_t now_ms) except? 0
    @cython.locals(counter="uint64_t", new_counter="uint64_t", _=int)
    cdef uint64_t _increment_datagram_count(self, size_t offset, uint64_t interval_number) except? 0
    @cython.locals(ban="uint64_t")
    cdef bint _is_banned(self, size_t offset, uint64_t source, uint64_t now_ms) except *
    @cython.locals(mixed="uint64_t")
    cdef size_t _bucket_offset_for_source(self, uint64_t source) noexcept
    cdef uint64_t _source_hash16(self, uint64_t source) noexcept
    @cython.locals(offset="size_t", _=int)
    cdef size_t _find_slot(self, uint64_t source) except? 0
    @cython.locals(offset="size_t")
    cpdef bint ban(self, uint64_t source, uint64_t until_ms) except *
    cpdef bint insert_and_ban(self, uint64_t source, uint64_t until_ms, uint64_t now_ms) except *
    @cython.locals(offset="size_t")
    cpdef bint lift_ban(self, uint64_t source, uint64_t now_ms) except *
    @cython.locals(offset="size_t", source="uint64_t")
    cpdef list list_bans(self, uint64_t now_ms)
