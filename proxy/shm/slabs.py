"""A crash-safe slab allocator for the records of a shared hash table. Memory is divided into 64 KiB
pages, and each page into slots of one of about thirty sizes. Free slots are kept in lists, so
allocation is O(1). A stripe, below, is a group of hash buckets that share one lock.

A slot's state word is authoritative: the slot belongs on its page's free list if and only if it is
FREE. If a process dies holding a list's lock, the list is rebuilt from the states, so no slot is
leaked or allocated twice. A claimed slot carries its record's hash, which identifies its stripe.

The last free slot of a list is reserved for a record that replaces one of the same size, so
existing records can be updated in a full table. The last unassigned page is reserved for compaction
(`compaction.py`), which makes the free slots of one size available to the others.

File layout: header (4096 bytes), stripes (64 bytes each), free lists (64 bytes each), buckets (4
bytes each), page table (4 bytes per page), pages (64 KiB each).

Geometry words: capacity, buckets, stripes, pages, stripes_at, lists_at, page_table_at, buckets_at,
pages_at, bytes_per_record.

Header words: at 576, u32 first page to try; at 580, u32 initial generation of a new page's slots;
at 584, approximate record count; at 592, repairs; at 600, recovered slots.

The number of buckets is a power of two, at least the capacity and at least 64. Each holds a
reference to its first record, or 0. A reference is a file offset divided by 32; pointers are never
stored. There are at most 1024 stripes, and bucket b belongs to stripe b mod stripes.

A stripe has a robust process-shared mutex (40-48 bytes), u32 epoch at 48, u32 record count at 52,
and the u64 sum of the gauge values at 56. A free list has a mutex and, at 48, a reference to its
first free slot.

Slot sizes range from 128 bytes to 64 KiB, four per doubling (128, 160, 192, 224, 256, 320 …), with
four free lists each. A page belongs to one size and one list. Its page table word consists of
`0x5A`, a check byte, the list and the size class + 1, or is 0 if the page is unassigned. A page is
assigned by one compare-and-swap of that word. Unassigned pages are zeroed, and a zeroed slot is
free.

Slot layout, by byte offset:

- 0: u32 generation, the slot's use count; with the reference it forms the record's *CAS token*
- 4: u32 next slot in the bucket's chain or the free list
- 8: u32 state: 0 (free), `CLAI` (claimed) or `LIVE`
- 12: u32 checksum of everything that follows
- 16: u32 key hash, set when the slot is claimed
- 20: u32 payload length
- 24: u32 gauge value; in the location table, the live bindings, or 2^24 for tombstones only
- 28: u32 key length
- 32: u64 expiry time
- 40: key, then payload
"""

from __future__ import annotations

from bisect import bisect_left

from proxy.errors import ShmError, TableFull
from proxy.shm import layout
from proxy.shm.arena import BUSY, LOCKED, OWNER_DIED, Arena

_MASK32 = 0xFFFFFFFF  # Cython would compile a literal this large to a Python int
_SLOT_NEXT_LINK_OFFSET = layout.SLOT_NEXT_LINK_OFFSET
_SLOT_STATE_OFFSET = layout.SLOT_STATE_OFFSET
_SLOT_HASH_OFFSET = layout.SLOT_HASH_OFFSET
_SLOT_GENERATION_OFFSET = layout.SLOT_GENERATION_OFFSET
_SLOT_STATE_FREE = layout.SLOT_STATE_FREE
_SLOT_STATE_CLAIMED = layout.SLOT_STATE_CLAIMED
_FREE_LISTS_PER_CLASS = layout.FREE_LISTS_PER_SIZE_CLASS
_PAGE_BYTES = layout.PAGE_BYTES
_CACHE_LINE_BYTES = layout.CACHE_LINE_BYTES
_LOCK_BYTES = layout.LOCK_BYTES
_SIZE_CLASS_COUNT = len(layout.SLOT_SIZES)
_MAX_SLOT_SIZE_IN_32_BYTE_UNITS = _PAGE_BYTES >> 5
_MAX_FREE_LIST_LOCK_ATTEMPTS = 200
_FREE_LIST_LOCKED_SENTINEL = 2  # sentinel: never a valid slot offset
_ALLOC_WAIT_FOR_LOCK = 1
_ALLOC_MAY_ADD_PAGE = 2
_ALLOC_MAY_TAKE_LAST_SLOT = 4  # flag: may take the last slot of a list
_ALLOC_MAY_TAKE_LAST_PAGE = 8
_REJECTED_WRITES_OFFSET = layout.REJECTED_WRITES_OFFSET
_LOCK_RESULT_ACQUIRED = LOCKED
_LOCK_RESULT_OWNER_DIED = OWNER_DIED
_LOCK_RESULT_BUSY = BUSY
# The smallest size class that fits each number of 32-byte units.
_SIZE_CLASS_BY_SLOT_SIZE = bytes(
    bisect_left(layout.SLOT_SIZES, units << 5) for units in range(_MAX_SLOT_SIZE_IN_32_BYTE_UNITS + 1)
)


def _encode_page_table_entry(size_class: int, free_list: int) -> int:
    """Encode the page table entry that assigns a memory page to a slot size and a free list."""
    checksum = (0xA5 ^ (size_class + 1) ^ free_list) & 0xFF
    return 0x5A000000 | checksum << 16 | free_list << 8 | (size_class + 1)


class SlabAllocator:
    """Allocates the memory for the records of one shared table. Each memory page is divided into
    slots of one size, and free slots are kept in lists by size.
    """

    def __init__(self, arena: Arena, lists_at: int, table_at: int, pages_at: int, page_count: int) -> None:
        self.arena = arena
        self.free_lists_offset = lists_at
        self.page_table_offset = table_at
        self.pages_offset = pages_at
        self.page_count = page_count
        self.free_page_hint_offset = layout.FILE_SPECIFIC_HEADER_OFFSET
        self.initial_slot_generation_offset = layout.FILE_SPECIFIC_HEADER_OFFSET + 4
        self.recovered_lock_count_offset = layout.FILE_SPECIFIC_HEADER_OFFSET + 16
        self.size_class_by_slot_size = _SIZE_CLASS_BY_SLOT_SIZE
        # Selects the free list that this process tries first; -1 leaves that to the key's hash. A
        # process with lists of its own reuses slots and locks that are still in its CPU's cache.
        self.preferred_free_list = -1

    def page_size_class(self, page: int) -> int:
        """Return the size class (the index of the slot size) that a memory page is assigned to; -1
        if the page is unassigned.
        """
        entry = self.arena.u32(self.page_table_offset + 4 * page)
        size_class = (entry & 0xFF) - 1
        free_list = entry >> 8 & 0xFF
        if size_class >= _SIZE_CLASS_COUNT or free_list >= _FREE_LISTS_PER_CLASS:
            return -1
        return size_class if entry == _encode_page_table_entry(size_class, free_list) else -1

    def page_free_list(self, page: int) -> int:
        """Return which of its size class's free lists an assigned page belongs to."""
        return self.arena.u32(self.page_table_offset + 4 * page) >> 8 & 0xFF

    def count_assigned_pages(self) -> int:
        """Return the number of pages that belong to a size class."""
        count = 0
        for page in range(self.page_count):
            if self.arena.u32(self.page_table_offset + 4 * page) != 0:
                count += 1
        return count

    def slot_bytes_for_size_class(self, size_class: int) -> int:
        """Return the size in bytes of the slots of a size class. The result equals `SLOT_SIZES[size_class]`."""
        size = 5 + ((size_class - 1) & 3)
        return size << (5 + ((size_class - 1) >> 2))

    def slot_size_at_offset(self, position: int) -> int:
        """Return the size of the slot at offset `position`, or 0 if no slot starts there."""
        if position < self.pages_offset:
            return 0
        page = (position - self.pages_offset) // _PAGE_BYTES
        if page >= self.page_count:
            return 0
        size_class = self.page_size_class(page)
        if size_class < 0:
            return 0
        size = self.slot_bytes_for_size_class(size_class)
        offset = (position - self.pages_offset) % _PAGE_BYTES
        if offset % size != 0 or offset + size > _PAGE_BYTES:
            return 0
        return size

    def read_slot_pointer(self, pointer_offset: int) -> int:
        """Read the link to a slot that is stored at `pointer_offset`; return the slot's offset, or 0 if none."""
        offset = self.arena.u32(pointer_offset)
        return offset << 5

    def allocate_slot(self, size: int, hash32: int, replaced_slot_size: int) -> int:
        """Allocate a slot of at least `size` bytes and return its offset, or raise TableFull.

        `hash32` is the record's key hash. If the new record replaces an old one,
        `replaced_slot_size` is the size of the old record's slot; otherwise it is 0. The last free
        slot of a free list is reserved for replacing a slot of the same size.
        """
        size_units = (size + 31) >> 5
        if size_units > _MAX_SLOT_SIZE_IN_32_BYTE_UNITS:
            raise ShmError(f"{self.arena.path}: a record of {size} bytes exceeds {_PAGE_BYTES}")
        size_class = self.size_class_by_slot_size[size_units]
        while size_class < _SIZE_CLASS_COUNT:  # fall back to larger slots
            alloc_flags = (
                _ALLOC_MAY_TAKE_LAST_SLOT if replaced_slot_size == self.slot_bytes_for_size_class(size_class) else 0
            )
            offset = self._allocate_from_class(size_class, hash32, alloc_flags)
            if offset != 0:
                return offset
            size_class += 1
        self.arena.add_u64(_REJECTED_WRITES_OFFSET, 1)
        raise TableFull(f"{self.arena.path} has no room for a record of {size} bytes")

    def allocate_for_move(self, size_class: int, hash32: int, may_add_page: bool) -> int:
        """Allocate a slot of exactly this class for compaction; return its offset, or 0 if there is none."""
        for free_list in range(_FREE_LISTS_PER_CLASS):
            offset = self._allocate_from_list(size_class, free_list, hash32, _ALLOC_WAIT_FOR_LOCK)
            if offset != 0:
                return offset
        if not may_add_page:
            return 0
        self.arena.put_u32(self.free_page_hint_offset, 0)
        return self._allocate_from_list(
            size_class, 0, hash32, _ALLOC_WAIT_FOR_LOCK | _ALLOC_MAY_ADD_PAGE | _ALLOC_MAY_TAKE_LAST_PAGE
        )

    def _allocate_from_class(self, size_class: int, hash32: int, alloc_flags: int) -> int:
        home_list = hash32 & (_FREE_LISTS_PER_CLASS - 1)
        if self.preferred_free_list >= 0:
            home_list = self.preferred_free_list & (_FREE_LISTS_PER_CLASS - 1)
        is_busy = False
        # While pages are plentiful, grow each list separately, so that a stalled process blocks
        # only one.
        add_page_flag = _ALLOC_MAY_ADD_PAGE if 2 * self.arena.u32(self.free_page_hint_offset) < self.page_count else 0
        for index in range(_FREE_LISTS_PER_CLASS):
            offset = self._allocate_from_list(
                size_class, (home_list + index) & (_FREE_LISTS_PER_CLASS - 1), hash32, alloc_flags | add_page_flag
            )
            if offset == _FREE_LIST_LOCKED_SENTINEL:
                is_busy = True
            elif offset != 0:
                return offset
            add_page_flag = 0
        offset = self._allocate_from_list(
            size_class, home_list, hash32, alloc_flags | _ALLOC_WAIT_FOR_LOCK | _ALLOC_MAY_ADD_PAGE
        )
        if offset == 0 and is_busy:
            for index in range(_FREE_LISTS_PER_CLASS):
                offset = self._allocate_from_list(size_class, index, hash32, alloc_flags | _ALLOC_WAIT_FOR_LOCK)
                if offset != 0:
                    break
        return offset

    def _allocate_from_list(self, size_class: int, free_list: int, hash32: int, alloc_flags: int) -> int:
        """Take a slot from one list of free slots and return its offset; 0 if none is available.

        `hash32` is the key hash of the record that will be stored in the slot. `alloc_flags` is a
        combination of the `_ALLOC_*` flags. Without `_ALLOC_WAIT_FOR_LOCK`, return
        `_FREE_LIST_LOCKED_SENTINEL` if another process holds the list's lock.
        """
        lock_at = self.free_list_lock_offset(size_class, free_list)
        if alloc_flags & _ALLOC_WAIT_FOR_LOCK == 0:
            lock_result = self.arena.try_lock(lock_at)
            if lock_result == _LOCK_RESULT_BUSY:
                return _FREE_LIST_LOCKED_SENTINEL
        else:
            lock_result = _LOCK_RESULT_OWNER_DIED if self.arena.lock(lock_at) else _LOCK_RESULT_ACQUIRED
        try:
            if lock_result == _LOCK_RESULT_OWNER_DIED:
                self._recover_free_list(size_class, free_list)
            offset = self._pop_free_slot(size_class, free_list, hash32, alloc_flags)
            while (
                offset == 0
                and alloc_flags & _ALLOC_MAY_ADD_PAGE
                and self._add_page_to_free_list(size_class, free_list, alloc_flags)
            ):
                offset = self._pop_free_slot(size_class, free_list, hash32, alloc_flags)
        finally:
            self.arena.unlock(lock_at)
        return offset

    def _pop_free_slot(self, size_class: int, free_list: int, hash32: int, alloc_flags: int) -> int:
        head_at = self.free_list_lock_offset(size_class, free_list) + _LOCK_BYTES
        offset = self.read_slot_pointer(head_at)
        if offset == 0:
            return 0
        if (
            self.slot_size_at_offset(offset) != self.slot_bytes_for_size_class(size_class)
            or self.arena.u32(offset + _SLOT_STATE_OFFSET) != _SLOT_STATE_FREE
        ):
            self.rebuild_free_list(size_class, free_list)
            offset = self.read_slot_pointer(head_at)
            if offset == 0:
                return 0
        if self.arena.u32(offset + _SLOT_NEXT_LINK_OFFSET) == 0 and alloc_flags & _ALLOC_MAY_TAKE_LAST_SLOT == 0:
            return 0
        self.arena.put_u32(offset + _SLOT_HASH_OFFSET, hash32)
        self.arena.put_u32(
            offset + _SLOT_GENERATION_OFFSET, (self.arena.u32(offset + _SLOT_GENERATION_OFFSET) + 1) & _MASK32
        )
        self.arena.put_u32(offset + _SLOT_STATE_OFFSET, _SLOT_STATE_CLAIMED)
        self.arena.put_u32(head_at, self.arena.u32(offset + _SLOT_NEXT_LINK_OFFSET))
        return offset

    def _next_unassigned_page(self, page: int) -> int:
        """Return the first unassigned page from `page` on, or `page_count` if there is none."""
        while page < self.page_count and self.arena.u32(self.page_table_offset + 4 * page) != 0:
            page += 1
        return min(page, self.page_count)

    def reset_page_hint(self) -> int:
        """Let writers find all unassigned pages. A writer that raced with a release may have skipped some."""
        page = self._next_unassigned_page(0)
        if page < self.arena.u32(self.free_page_hint_offset):
            self.arena.put_u32(self.free_page_hint_offset, page)
        return 0

    def _add_page_to_free_list(self, size_class: int, free_list: int, alloc_flags: int) -> bool:
        """Assign an unused memory page to a free list, whose lock must be held.

        Return False if no unused page is left.
        """
        page = self.arena.u32(self.free_page_hint_offset)
        while True:
            page = self._next_unassigned_page(page)
            spare_page = page if alloc_flags & _ALLOC_MAY_TAKE_LAST_PAGE else self._next_unassigned_page(page + 1)
            if spare_page == self.page_count:
                self.arena.put_u32(self.free_page_hint_offset, spare_page)
                return False
            if self.arena.compare_swap_u32(
                self.page_table_offset + 4 * page, 0, _encode_page_table_entry(size_class, free_list)
            ):
                break
        self.arena.put_u32(self.free_page_hint_offset, page + 1)
        size = self.slot_bytes_for_size_class(size_class)
        slots = _PAGE_BYTES // size
        first_slot = self.pages_offset + page * _PAGE_BYTES
        head_at = self.free_list_lock_offset(size_class, free_list) + _LOCK_BYTES
        generation = self.arena.u32(self.initial_slot_generation_offset)
        for index in range(slots):
            offset = first_slot + index * size
            next_link = (offset + size) >> 5 if index < slots - 1 else self.arena.u32(head_at)
            self.arena.put_u32(offset + _SLOT_NEXT_LINK_OFFSET, next_link)
            if generation != 0:
                self.arena.put_u32(offset + _SLOT_GENERATION_OFFSET, generation)
        self.arena.put_u32(head_at, first_slot >> 5)
        return True

    def release_page_if_empty(self, page: int) -> bool:
        """Release a memory page for reuse by any slot size if all its slots are free.

        Return True if it was released. The calling code must hold the lock of the page's free list
        and leave none of the page's slots on that list. After a crash in between, the list is rebuilt
        from the slot states and the page is intact.
        """
        size = self.slot_bytes_for_size_class(self.page_size_class(page))
        first_slot = self.pages_offset + page * _PAGE_BYTES
        generation = self.arena.u32(self.initial_slot_generation_offset)
        offset = first_slot
        while offset + size <= first_slot + _PAGE_BYTES:
            if self.arena.u32(offset + _SLOT_STATE_OFFSET) != _SLOT_STATE_FREE:
                return False
            slot_generation = self.arena.u32(offset + _SLOT_GENERATION_OFFSET)
            # CAS tokens must not repeat after the page is reused
            if slot_generation > generation:
                generation = slot_generation
            offset += size
        self.arena.put_u32(self.initial_slot_generation_offset, generation)
        self.arena.zero(first_slot, _PAGE_BYTES)
        self.arena.put_u32(self.page_table_offset + 4 * page, 0)
        if page < self.arena.u32(self.free_page_hint_offset):
            self.arena.put_u32(self.free_page_hint_offset, page)
        return True

    def free_slot(self, offset: int) -> bool:
        """Return the slot at `offset` to its free list.

        Return False if the list's lock could not be taken. The periodic scan for leaked slots then
        frees it later.
        """
        page = (offset - self.pages_offset) // _PAGE_BYTES
        entry = self.arena.u32(self.page_table_offset + 4 * page)
        size_class = (entry & 0xFF) - 1
        free_list = entry >> 8 & 0xFF
        lock_at = self.free_list_lock_offset(size_class, free_list)
        lock_result = self.arena.try_lock(lock_at)
        attempts = 0
        while lock_result == _LOCK_RESULT_BUSY:
            if attempts == _MAX_FREE_LIST_LOCK_ATTEMPTS:
                return False
            attempts += 1
            lock_result = self.arena.try_lock(lock_at)
        try:
            if lock_result == _LOCK_RESULT_OWNER_DIED:
                self._recover_free_list(size_class, free_list)
            if self.arena.u32(offset + _SLOT_STATE_OFFSET) != _SLOT_STATE_FREE:
                self.arena.put_u32(offset + _SLOT_NEXT_LINK_OFFSET, self.arena.u32(lock_at + _LOCK_BYTES))
                self.arena.put_u32(offset + _SLOT_STATE_OFFSET, _SLOT_STATE_FREE)
                self.arena.put_u32(lock_at + _LOCK_BYTES, offset >> 5)
        finally:
            self.arena.unlock(lock_at)
        return True

    def rebuild_free_list(self, size_class: int, free_list: int) -> int:
        """Rebuild a list of free slots from each slot's state, for example after a crash.

        The list's lock must be held, unless no other process uses the table.
        """
        entry = _encode_page_table_entry(size_class, free_list)
        size = self.slot_bytes_for_size_class(size_class)
        head = 0
        for page in range(self.page_count):
            if self.arena.u32(self.page_table_offset + 4 * page) != entry:
                continue
            offset = self.pages_offset + page * _PAGE_BYTES
            end = offset + _PAGE_BYTES
            while offset + size <= end:
                if self.arena.u32(offset + _SLOT_STATE_OFFSET) == _SLOT_STATE_FREE:
                    self.arena.put_u32(offset + _SLOT_NEXT_LINK_OFFSET, head >> 5)
                    head = offset
                offset += size
        self.arena.put_u32(self.free_list_lock_offset(size_class, free_list) + _LOCK_BYTES, head >> 5)
        return 0

    def _recover_free_list(self, size_class: int, free_list: int) -> int:
        self.rebuild_free_list(size_class, free_list)
        self.arena.mark_consistent(self.free_list_lock_offset(size_class, free_list))
        self.arena.add_u64(self.recovered_lock_count_offset, 1)
        return 0

    def free_list_lock_offset(self, size_class: int, free_list: int) -> int:
        """Return the offset of a free list's lock. The list head follows the lock."""
        return self.free_lists_offset + (size_class * _FREE_LISTS_PER_CLASS + free_list) * _CACHE_LINE_BYTES

    def acquire_free_list_lock(self, size_class: int, free_list: int) -> int:
        """Lock a free list, rebuilding it if the previous holder died. May raise LockTimeout."""
        if self.arena.lock(self.free_list_lock_offset(size_class, free_list)):
            self._recover_free_list(size_class, free_list)
        return 0

    def recover_abandoned_free_list(self, size_class: int, free_list: int) -> bool:
        """Rebuild a list of free slots if the process that held its lock has crashed, and return
        True if it was rebuilt. This never waits for the lock.
        """
        lock_at = self.free_list_lock_offset(size_class, free_list)
        lock_result = self.arena.try_lock(lock_at)
        if lock_result == _LOCK_RESULT_BUSY:
            return False
        try:
            if lock_result == _LOCK_RESULT_OWNER_DIED:
                self._recover_free_list(size_class, free_list)
        finally:
            self.arena.unlock(lock_at)
        return lock_result == _LOCK_RESULT_OWNER_DIED
