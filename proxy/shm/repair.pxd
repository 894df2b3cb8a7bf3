cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.arena cimport Arena
from proxy.shm.slabs cimport SlabAllocator
from proxy.shm.table cimport SharedHashTable

cdef uint32_t _SLOT_FREE, _SLOT_LIVE, _MAX_CHAIN_LENGTH
cdef size_t _SLOT_NEXT_LINK_OFFSET, _SLOT_STATE_OFFSET, _SLOT_HASH_OFFSET
cdef size_t _SLOT_STATISTICS_VALUE_OFFSET
cdef size_t _CACHE_LINE_BYTES, _LOCK_BYTES, _STRIPE_RECORD_COUNT_OFFSET, _STRIPE_GAUGE_SUM_OFFSET
cdef size_t _PAGE_BYTES, _FILE_KIND_OFFSET
cdef int _SIZE_CLASS_COUNT, _FREE_LISTS_PER_SIZE_CLASS, _LOCK_RESULT_BUSY, _LOCK_RESULT_OWNER_DIED


@cython.locals(slabs=SlabAllocator, arena=Arena, page="size_t", offset="size_t", end="size_t",
               size="size_t",
               size_class="int", reclaimed="Py_ssize_t", slots_checked="Py_ssize_t",
               pages_checked="size_t")
cpdef Py_ssize_t reclaim_leaked_slots(
    SharedHashTable table, Py_ssize_t max_scanned_slots=*
) except -1
@cython.locals(
    stripe="uint32_t", offset="size_t", lock_result="int", size_class="int", free_list="int"
)
cpdef int recover_abandoned_locks(SharedHashTable table) except -1
@cython.locals(hash32="uint32_t", stripe="uint32_t", stripe_at="size_t")
cdef bint _free_if_leaked(SharedHashTable table, size_t offset) except -1
@cython.locals(
    arena=Arena, stripe="uint32_t", stripe_offset="size_t", bucket="uint32_t", records="uint64_t",
    gauge_sum="uint64_t", all_records="uint64_t", gauge_total="uint64_t",
)
cdef tuple _check_lock_stripes(
    SharedHashTable table, bytearray slot_marks, list errors, bint take_locks, bint verify_counts
)
@cython.locals(hash32="uint32_t")
cdef bint _is_slot_free_or_in_use(SharedHashTable table, size_t offset) except -1
@cython.locals(
    arena=Arena, offset="size_t", records="uint64_t", gauge_sum="uint64_t", steps="uint32_t"
)
cdef tuple _check_hash_chain(SharedHashTable table, uint32_t bucket, bytearray slot_marks,
    list errors)
@cython.locals(arena=Arena, slabs=SlabAllocator, size_class="int", free_list="int", offset="size_t",
               lock_at="size_t", free="uint64_t", size="size_t")
cdef uint64_t _check_free_lists(
    SharedHashTable table, bytearray slot_marks, list errors, bint take_locks
) except? 1
@cython.locals(arena=Arena, slabs=SlabAllocator, page="size_t", offset="size_t", end="size_t",
               size="size_t", size_class="int", slots="uint64_t", leaked="uint64_t")
cdef tuple _count_leaked_slots(SharedHashTable table, bytearray slot_marks, bint take_locks)
