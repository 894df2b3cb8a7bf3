cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.arena cimport Arena
from proxy.shm.slabs cimport SlabAllocator
from proxy.shm.table cimport SharedHashTable

cdef uint32_t _SLOT_FREE, _SLOT_LIVE
cdef size_t _SLOT_NEXT_LINK_OFFSET, _SLOT_STATE_OFFSET, _SLOT_CHECKSUM_OFFSET, _SLOT_HASH_OFFSET
cdef size_t _PAYLOAD_LENGTH_OFFSET, _KEY_LENGTH_OFFSET, _SLOT_HEADER_BYTES, _PAGE_BYTES, _LOCK_BYTES

@cython.locals(size_class="int", needed_class="int", size="size_t", used="int", index="size_t", offset="size_t",
               length="size_t")
cpdef int survey_page(SlabAllocator slabs, size_t page, dict oversized_slots) except -1
@cython.locals(key_length="size_t")
cdef size_t _record_bytes(SlabAllocator slabs, size_t offset) except 0
@cython.locals(size="size_t", link_offset="size_t", offset="size_t", _step="size_t")
cpdef bint unlist_free_slots(SlabAllocator slabs, int size_class, int free_list, set pages) except -1
@cython.locals(size_class="int", size="size_t", head_at="size_t", index="size_t", offset="size_t")
cpdef int relist_free_slots(SlabAllocator slabs, size_t page) except -1
@cython.locals(size_class="int", size="size_t", index="size_t", offset="size_t")
cpdef bint evacuate_page(SharedHashTable table, size_t page) except -1
@cython.locals(arena=Arena, slabs=SlabAllocator, size="size_t", is_shrinking="bint", hash32="uint32_t",
               link_offset="size_t", length="size_t", new_slot="size_t", content="bytes")
cpdef bint move_record(SharedHashTable table, size_t offset, int size_class) except -1
