cimport cython
from libc.stdint cimport uint16_t, uint32_t, uint64_t

from proxy.shm.arena cimport Arena

cdef unsigned long long _MASK32
cdef uint32_t _SLOT_NEXT_LINK_OFFSET, _SLOT_STATE_OFFSET, _SLOT_HASH_OFFSET, _SLOT_GENERATION_OFFSET
cdef uint32_t _SLOT_STATE_FREE, _SLOT_STATE_CLAIMED
cdef int _FREE_LISTS_PER_CLASS, _SIZE_CLASS_COUNT, _LOCK_RESULT_ACQUIRED, _LOCK_RESULT_OWNER_DIED
cdef int _LOCK_RESULT_BUSY
cdef int _MAX_FREE_LIST_LOCK_ATTEMPTS, _ALLOC_WAIT_FOR_LOCK, _ALLOC_MAY_ADD_PAGE
cdef int _ALLOC_MAY_TAKE_LAST_SLOT, _ALLOC_MAY_TAKE_LAST_PAGE
cdef size_t _PAGE_BYTES, _CACHE_LINE_BYTES, _LOCK_BYTES, _MAX_SLOT_SIZE_IN_32_BYTE_UNITS
cdef size_t _FREE_LIST_LOCKED_SENTINEL, _REJECTED_WRITES_OFFSET


@cython.locals(checksum="uint32_t")
cdef uint32_t _encode_page_table_entry(uint32_t size_class, uint32_t free_list)


@cython.final
cdef class SlabAllocator:
    cdef readonly Arena arena
    cdef readonly size_t free_lists_offset, page_table_offset, pages_offset, page_count
    cdef readonly size_t free_page_hint_offset, recovered_lock_count_offset
    cdef readonly size_t initial_slot_generation_offset
    cdef readonly bytes size_class_by_slot_size
    cdef public int preferred_free_list

    @cython.locals(size="size_t")
    cpdef size_t slot_bytes_for_size_class(self, int size_class)

    @cython.locals(entry="uint32_t", size_class="int", free_list="int")
    cpdef int page_size_class(self, size_t page) except -2
    @cython.locals(page="size_t", size="size_t", offset="size_t", size_class="int")
    cpdef size_t slot_size_at_offset(self, size_t position) except? 0
    @cython.locals(offset="size_t")
    cpdef size_t read_slot_pointer(self, size_t pointer_offset) except? 1
    @cython.locals(size_units="size_t", size_class="int", alloc_flags="int", offset="size_t")
    cpdef size_t allocate_slot(self, size_t size, uint32_t hash32,
        size_t replaced_slot_size) except 0
    @cython.locals(
        home_list="int", index="int", is_busy="bint", add_page_flag="int", offset="size_t"
    )
    cdef size_t _allocate_from_class(self, int size_class, uint32_t hash32,
        int alloc_flags) except? 0
    @cython.locals(lock_at="size_t", lock_result="int", offset="size_t")
    cdef size_t _allocate_from_list(
        self, int size_class, int free_list, uint32_t hash32, int alloc_flags
    ) except? 1
    @cython.locals(head_at="size_t", offset="size_t")
    cdef size_t _pop_free_slot(self, int size_class, int free_list, uint32_t hash32,
        int alloc_flags) except? 1
    @cython.locals(
        page="size_t", size="size_t", slots="size_t", first_slot="size_t", index="size_t",
        offset="size_t", head_at="size_t", next_link="uint32_t", generation="uint32_t", spare_page="size_t",
    )
    cdef bint _add_page_to_free_list(self, int size_class, int free_list, int alloc_flags) except -1
    cdef size_t _next_unassigned_page(self, size_t page) except? 0
    @cython.locals(page="size_t")
    cpdef int reset_page_hint(self) except -1
    cpdef int page_free_list(self, size_t page) except -1
    @cython.locals(count="Py_ssize_t", page="size_t")
    cpdef Py_ssize_t count_assigned_pages(self) except -1
    @cython.locals(free_list="int", offset="size_t")
    cpdef size_t allocate_for_move(self, int size_class, uint32_t hash32, bint may_add_page) except? 1
    @cython.locals(size="size_t", first_slot="size_t", offset="size_t", generation="uint32_t",
                   slot_generation="uint32_t")
    cpdef bint release_page_if_empty(self, size_t page) except -1
    @cython.locals(page="size_t", lock_at="size_t", entry="uint32_t", size_class="int",
                   free_list="int", lock_result="int", attempts="int")
    cpdef bint free_slot(self, size_t offset) except -1
    cdef int _recover_free_list(self, int size_class, int free_list) except -1
    @cython.locals(entry="uint32_t", page="size_t", offset="size_t", end="size_t", size="size_t",
                   head="size_t")
    cpdef int rebuild_free_list(self, int size_class, int free_list) except -1
    cpdef size_t free_list_lock_offset(self, int size_class, int free_list)
    cpdef int acquire_free_list_lock(self, int size_class, int free_list) except -1
    @cython.locals(lock_at="size_t", lock_result="int")
    cpdef bint recover_abandoned_free_list(self, int size_class, int free_list) except -1
