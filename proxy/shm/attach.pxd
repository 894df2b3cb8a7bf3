cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.arena cimport Arena
from proxy.shm.slabs cimport SlabAllocator
from proxy.shm.table cimport SharedHashTable

cdef uint32_t _SLOT_STATE_FREE
cdef size_t _SLOT_NEXT_LINK_OFFSET, _SLOT_STATE_OFFSET, _SLOT_HASH_OFFSET, _CACHE_LINE_BYTES
cdef size_t _PAGE_BYTES, _SLOT_ITEM_COUNT_OFFSET
cdef int _SIZE_CLASS_COUNT, _FREE_LISTS_PER_SIZE_CLASS


cdef class FileBackedHashTable(SharedHashTable):
    pass


cpdef int _init_locks(SharedHashTable table) except -1
@cython.locals(page="size_t", offset="size_t")
cdef int _zero_unused_pages(SharedHashTable table) except -1
@cython.locals(page="size_t", offset="size_t", written_at="size_t")
cdef list _list_dirty_unassigned_pages(SharedHashTable table)
@cython.locals(
    bucket="uint32_t", offset="size_t", link_offset="size_t", chain_dropped="int",
    dropped="Py_ssize_t",
)
cdef Py_ssize_t _repair_chains_and_mark_linked_slots(SharedHashTable table, bytearray linked_slots,
    bytearray damaged_buckets) except -1
@cython.locals(page="size_t", offset="size_t", end="size_t", size="size_t", size_class="int",
               bucket="uint32_t", freed="uint64_t", adopted="uint64_t")
cdef tuple _sweep_unlinked_slots(SharedHashTable table, bytearray linked_slots,
    bytearray damaged_buckets)
@cython.locals(offset="size_t", length="size_t")
cdef bint _relink_record(SharedHashTable table, size_t slot_offset, uint32_t bucket) except -1
