"""A crash-safe slab allocator: about thirty slot sizes, 64 KiB pages, O(1) free lists.

A slot's state word is authoritative: the slot belongs on its page's free list if and only if it is
FREE. If a process dies holding a list's lock, the list is rebuilt from the states, so no slot is
leaked or allocated twice. A claimed slot carries its record's hash, which identifies its stripe.

The last free slot of a list is reserved for a record that replaces one of the same size, so
existing records can be updated in a full table. When no free page is left, empty pages are released
for use by other sizes.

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
and the u64 sum of the records' units at 56. A free list has a mutex and, at 48, a reference to its
first free slot.

Slot sizes range from 128 bytes to 64 KiB, four per doubling (128, 160, 192, 224, 256, 320 …), with
four free lists each. A page belongs to one size and one list. Its page table word consists of
`0x5A`, a check byte, the list and the size class + 1, or is 0 if the page is unassigned. A page is
assigned by one compare-and-swap of that word. Unassigned pages are zeroed, and a zeroed slot is
free.

Slot layout, by byte offset:

- 0: u32 generation, the slot's use count; with the reference it forms the record's *stamp*
- 4: u32 next slot in the bucket's chain or the free list
- 8: u32 state: 0 (free), `CLAI` (claimed) or `LIVE`
- 12: u32 checksum of everything that follows
- 16: u32 key hash, set when the slot is claimed
- 20: u32 payload length
- 24: u32 units; in the location table, the live bindings, or 2^24 for tombstones only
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
_NEXT = layout.NEXT
_STATE = layout.STATE
_HASH = layout.HASH
_GENERATION = layout.GENERATION
_FREE = layout.FREE
_CLAIMED = layout.CLAIMED
_LISTS = layout.FREE_LISTS_PER_CLASS
_PAGE = layout.PAGE_BYTES
_LINE = layout.CACHE_LINE_BYTES
_AFTER_LOCK = layout.AFTER_LOCK
_CLASSES = len(layout.SLOT_SIZES)
_MAX_UNITS = _PAGE >> 5
_FREE_LOCK_ATTEMPTS = 200
_IS_BUSY = 2  # sentinel: never a valid slot offset
_WAIT = 1
_GROW = 2
_ALLOW_LAST = 4  # flag: may take the last slot of a list
_LOCKED = LOCKED
_OWNER_DIED = OWNER_DIED
_BUSY = BUSY
# The smallest size class that fits each number of 32-byte units.
_CLASS_BY_UNITS = bytes(
    bisect_left(layout.SLOT_SIZES, units << 5) for units in range(_MAX_UNITS + 1)
)


def _page_entry(size_class: int, free_list: int) -> int:
    """Return the page table word that assigns a page to a size class and a free list."""
    check = (0xA5 ^ (size_class + 1) ^ free_list) & 0xFF
    return 0x5A000000 | check << 16 | free_list << 8 | (size_class + 1)


class SlabAllocator:
    """The slab allocator of one shared table: its pages, page table and free lists."""

    def __init__(
        self, arena: Arena, lists_at: int, table_at: int, pages_at: int, page_count: int
    ) -> None:
        self.arena = arena
        self.lists_at = lists_at
        self.table_at = table_at
        self.pages_at = pages_at
        self.page_count = page_count
        self.hint_at = layout.KIND_WORDS_AT
        self.first_generation_at = layout.KIND_WORDS_AT + 4
        self.repairs_at = layout.KIND_WORDS_AT + 16
        self.class_by_units = _CLASS_BY_UNITS

    def page_size_class(self, page: int) -> int:
        """Return the size class of a page, or -1 if the page is unassigned."""
        entry = self.arena.u32(self.table_at + 4 * page)
        size_class = (entry & 0xFF) - 1
        free_list = entry >> 8 & 0xFF
        if size_class >= _CLASSES or free_list >= _LISTS:
            return -1
        return size_class if entry == _page_entry(size_class, free_list) else -1

    def class_slot_size(self, size_class: int) -> int:
        """Return the slot size of a size class, computed rather than read from SLOT_SIZES."""
        size = 5 + ((size_class - 1) & 3)
        return size << (5 + ((size_class - 1) >> 2))

    def slot_size(self, at: int) -> int:
        """Return the size of the slot at offset `at`, or 0 if no slot starts there."""
        if at < self.pages_at:
            return 0
        page = (at - self.pages_at) // _PAGE
        if page >= self.page_count:
            return 0
        size_class = self.page_size_class(page)
        if size_class < 0:
            return 0
        size = self.class_slot_size(size_class)
        offset = (at - self.pages_at) % _PAGE
        if offset % size != 0 or offset + size > _PAGE:
            return 0
        return size

    def follow_link(self, link_at: int) -> int:
        """Return the file offset that the reference at `link_at` points to; 0 for none."""
        at = self.arena.u32(link_at)
        return at << 5

    def allocate_slot(self, size: int, hash32: int, replaces: int) -> int:
        """Allocate a slot of at least `size` bytes and return its offset, or raise TableFull.

        `hash32` is the record's key hash. `replaces` is the size of the slot that will be freed in
        exchange, or 0.
        """
        units = (size + 31) >> 5
        if units > _MAX_UNITS:
            raise ShmError(f"{self.arena.path}: a record of {size} bytes exceeds {_PAGE}")
        size_class = self.class_by_units[units]
        while size_class < _CLASSES:  # fall back to larger slots
            how = _ALLOW_LAST if replaces == self.class_slot_size(size_class) else 0
            at = self._allocate_from_class(size_class, hash32, how)
            if at != 0:
                return at
            size_class += 1
        raise TableFull(f"{self.arena.path} has no room for a record of {size} bytes")

    def _allocate_from_class(self, size_class: int, hash32: int, how: int) -> int:
        own = hash32 & (_LISTS - 1)
        busy = False
        # While pages are plentiful, grow each list separately, so that a stalled process blocks
        # only one.
        grow = _GROW if 2 * self.arena.u32(self.hint_at) < self.page_count else 0
        for index in range(_LISTS):
            at = self._allocate_from_list(
                size_class, (own + index) & (_LISTS - 1), hash32, how | grow
            )
            if at == _IS_BUSY:
                busy = True
            elif at != 0:
                return at
            grow = 0
        at = self._allocate_from_list(size_class, own, hash32, how | _WAIT | _GROW)
        if at == 0 and busy:
            for index in range(_LISTS):
                at = self._allocate_from_list(size_class, index, hash32, how | _WAIT)
                if at != 0:
                    break
        return at

    def _allocate_from_list(self, size_class: int, free_list: int, hash32: int, how: int) -> int:
        """Take a slot from one free list and return its offset.

        Return 0 if the list is empty, or `_IS_BUSY` if another process holds its lock.
        """
        lock_at = self.free_list_lock_offset(size_class, free_list)
        if how & _WAIT == 0:
            got = self.arena.try_lock(lock_at)
            if got == _BUSY:
                return _IS_BUSY
        else:
            got = _OWNER_DIED if self.arena.lock(lock_at) else _LOCKED
        try:
            if got == _OWNER_DIED:
                self._recover_free_list(size_class, free_list)
            at = self._pop(size_class, free_list, hash32, how)
            while at == 0 and how & _GROW and self._grow(size_class, free_list):
                at = self._pop(size_class, free_list, hash32, how)
        finally:
            self.arena.unlock(lock_at)
        return at

    def _pop(self, size_class: int, free_list: int, hash32: int, how: int) -> int:
        head_at = self.free_list_lock_offset(size_class, free_list) + _AFTER_LOCK
        at = self.follow_link(head_at)
        if at == 0:
            return 0
        if (
            self.slot_size(at) != self.class_slot_size(size_class)
            or self.arena.u32(at + _STATE) != _FREE
        ):
            self.rebuild_free_list(size_class, free_list)
            at = self.follow_link(head_at)
            if at == 0:
                return 0
        if self.arena.u32(at + _NEXT) == 0 and how & _ALLOW_LAST == 0:
            return 0
        self.arena.put_u32(at + _HASH, hash32)
        self.arena.put_u32(at + _GENERATION, (self.arena.u32(at + _GENERATION) + 1) & _MASK32)
        self.arena.put_u32(at + _STATE, _CLAIMED)
        self.arena.put_u32(head_at, self.arena.u32(at + _NEXT))
        return at

    def _grow(self, size_class: int, free_list: int) -> bool:
        """Assign an unused memory page to a free list, whose lock must be held.

        Return False if no unused page is left.
        """
        page = self.arena.u32(self.hint_at)
        while page < self.page_count and not self.arena.compare_swap_u32(
            self.table_at + 4 * page, 0, _page_entry(size_class, free_list)
        ):
            page += 1
        if page >= self.page_count:
            self.arena.put_u32(self.hint_at, page)
            return False
        self.arena.put_u32(self.hint_at, page + 1)
        size = self.class_slot_size(size_class)
        slots = _PAGE // size
        first = self.pages_at + page * _PAGE
        head_at = self.free_list_lock_offset(size_class, free_list) + _AFTER_LOCK
        generation = self.arena.u32(self.first_generation_at)
        for index in range(slots):
            at = first + index * size
            follows = (at + size) >> 5 if index < slots - 1 else self.arena.u32(head_at)
            self.arena.put_u32(at + _NEXT, follows)
            if generation != 0:
                self.arena.put_u32(at + _GENERATION, generation)
        self.arena.put_u32(head_at, first >> 5)
        return True

    def release_empty_pages(self) -> int:
        """Make completely empty pages available for any slot size, and return their number.

        Nothing is done while the table still has unused pages. Only one process may call this at a
        time. A free list whose lock is busy is skipped.
        """
        if self.arena.u32(self.hint_at) < self.page_count:
            return 0
        released = 0
        for size_class in range(_CLASSES):
            for free_list in range(_LISTS):
                released += self._release_list(size_class, free_list)
        # A concurrent allocation may have moved the hint past unassigned pages.
        for page in range(self.page_count):
            if self.arena.u32(self.table_at + 4 * page) == 0:
                self.arena.put_u32(self.hint_at, page)
                break
        return released

    def _release_list(self, size_class: int, free_list: int) -> int:
        entry = _page_entry(size_class, free_list)
        lock_at = self.free_list_lock_offset(size_class, free_list)
        released = 0
        got = self.arena.try_lock(lock_at)
        if got == _BUSY:
            return 0
        try:
            if got == _OWNER_DIED:
                self._recover_free_list(size_class, free_list)
            for page in range(self.page_count):
                if self.arena.u32(self.table_at + 4 * page) == entry and self.release_page_if_empty(
                    page
                ):
                    released += 1
            if released:
                self.rebuild_free_list(size_class, free_list)
        finally:
            self.arena.unlock(lock_at)
        return released

    def release_page_if_empty(self, page: int) -> bool:
        """Release a memory page for reuse by any slot size if all its slots are free.

        Return True if it was released. The calling code must hold the lock of the page's free list
        and rebuild that list afterwards. After a crash in between, the list is rebuilt from the
        slot states and the page is intact.
        """
        size = self.class_slot_size(self.page_size_class(page))
        first = self.pages_at + page * _PAGE
        generation = self.arena.u32(self.first_generation_at)
        at = first
        while at + size <= first + _PAGE:
            if self.arena.u32(at + _STATE) != _FREE:
                return False
            used = self.arena.u32(at + _GENERATION)
            if used > generation:  # stamps must not repeat after the page is reused
                generation = used
            at += size
        self.arena.put_u32(self.first_generation_at, generation)
        self.arena.zero(first, _PAGE)
        self.arena.put_u32(self.table_at + 4 * page, 0)
        if page < self.arena.u32(self.hint_at):
            self.arena.put_u32(self.hint_at, page)
        return True

    def free_slot(self, at: int) -> bool:
        """Return the slot at offset `at` to its free list.

        Return False if the list's lock could not be taken. The periodic scan for leaked slots then
        frees it later.
        """
        page = (at - self.pages_at) // _PAGE
        entry = self.arena.u32(self.table_at + 4 * page)
        size_class = (entry & 0xFF) - 1
        free_list = entry >> 8 & 0xFF
        lock_at = self.free_list_lock_offset(size_class, free_list)
        got = self.arena.try_lock(lock_at)
        tries = 0
        while got == _BUSY:
            if tries == _FREE_LOCK_ATTEMPTS:
                return False
            tries += 1
            got = self.arena.try_lock(lock_at)
        try:
            if got == _OWNER_DIED:
                self._recover_free_list(size_class, free_list)
            if self.arena.u32(at + _STATE) != _FREE:
                self.arena.put_u32(at + _NEXT, self.arena.u32(lock_at + _AFTER_LOCK))
                self.arena.put_u32(at + _STATE, _FREE)
                self.arena.put_u32(lock_at + _AFTER_LOCK, at >> 5)
        finally:
            self.arena.unlock(lock_at)
        return True

    def rebuild_free_list(self, size_class: int, free_list: int) -> int:
        """Rebuild a list of free slots from each slot's state, for example after a crash.

        The list's lock must be held, unless no other process uses the table.
        """
        entry = _page_entry(size_class, free_list)
        size = self.class_slot_size(size_class)
        head = 0
        for page in range(self.page_count):
            if self.arena.u32(self.table_at + 4 * page) != entry:
                continue
            at = self.pages_at + page * _PAGE
            end = at + _PAGE
            while at + size <= end:
                if self.arena.u32(at + _STATE) == _FREE:
                    self.arena.put_u32(at + _NEXT, head >> 5)
                    head = at
                at += size
        self.arena.put_u32(
            self.free_list_lock_offset(size_class, free_list) + _AFTER_LOCK, head >> 5
        )
        return 0

    def _recover_free_list(self, size_class: int, free_list: int) -> int:
        self.rebuild_free_list(size_class, free_list)
        self.arena.mark_consistent(self.free_list_lock_offset(size_class, free_list))
        self.arena.add_u64(self.repairs_at, 1)
        return 0

    def free_list_lock_offset(self, size_class: int, free_list: int) -> int:
        """Return the offset of a free list's lock. The list head follows the lock."""
        return self.lists_at + (size_class * _LISTS + free_list) * _LINE

    def lock_free_list(self, size_class: int, free_list: int) -> int:
        """Lock a free list, rebuilding it if the previous holder died. May raise LockTimeout."""
        if self.arena.lock(self.free_list_lock_offset(size_class, free_list)):
            self._recover_free_list(size_class, free_list)
        return 0

    def recover_abandoned_free_list(self, size_class: int, free_list: int) -> bool:
        """Rebuild a free list if its lock holder died, without blocking; True if rebuilt."""
        lock_at = self.free_list_lock_offset(size_class, free_list)
        got = self.arena.try_lock(lock_at)
        if got == _BUSY:
            return False
        try:
            if got == _OWNER_DIED:
                self._recover_free_list(size_class, free_list)
        finally:
            self.arena.unlock(lock_at)
        return got == _OWNER_DIED
