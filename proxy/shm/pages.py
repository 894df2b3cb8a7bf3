"""Operations on the slots of a shared table's pages, from which `compaction.py` is built."""

from __future__ import annotations

from proxy.shm import layout
from proxy.shm.slabs import SlabAllocator
from proxy.shm.table import SharedHashTable

_SLOT_FREE = layout.SLOT_STATE_FREE
_SLOT_LIVE = layout.SLOT_STATE_LIVE
_SLOT_NEXT_LINK_OFFSET = layout.SLOT_NEXT_LINK_OFFSET
_SLOT_STATE_OFFSET = layout.SLOT_STATE_OFFSET
_SLOT_CHECKSUM_OFFSET = layout.SLOT_CHECKSUM_OFFSET
_SLOT_HASH_OFFSET = layout.SLOT_HASH_OFFSET
_PAYLOAD_LENGTH_OFFSET = layout.PAYLOAD_LENGTH_OFFSET
_KEY_LENGTH_OFFSET = layout.KEY_LENGTH_OFFSET
_SLOT_HEADER_BYTES = layout.SLOT_HEADER_BYTES
_PAGE_BYTES = layout.PAGE_BYTES
_LOCK_BYTES = layout.LOCK_BYTES


def survey_page(slabs: SlabAllocator, page: int, oversized_slots: dict[tuple[int, int], list[int]]) -> int:
    """Return the number of used slots in an assigned page. No lock is taken, so the result is an estimate.

    The offsets of slots that are too large for their records are added to `oversized_slots`, under their size class
    and the one that would do.
    """
    size_class = slabs.page_size_class(page)
    size = slabs.slot_bytes_for_size_class(size_class)
    used = 0
    for index in range(_PAGE_BYTES // size):
        offset = slabs.pages_offset + page * _PAGE_BYTES + index * size
        if slabs.arena.u32(offset + _SLOT_STATE_OFFSET) != _SLOT_FREE:
            used += 1
            length = min(_record_bytes(slabs, offset), size)
            needed_class = slabs.size_class_by_slot_size[(length + 31) >> 5]
            if needed_class < size_class:
                oversized_slots.setdefault((size_class, needed_class), []).append(offset)
    return used


def _record_bytes(slabs: SlabAllocator, offset: int) -> int:
    key_length = slabs.arena.u32(offset + _KEY_LENGTH_OFFSET)
    return _SLOT_HEADER_BYTES + key_length + slabs.arena.u32(offset + _PAYLOAD_LENGTH_OFFSET)


def unlist_free_slots(slabs: SlabAllocator, size_class: int, free_list: int, pages: set[int]) -> bool:
    """Take the slots of `pages` off a free list, whose lock must be held. Return False if the list is damaged."""
    size = slabs.slot_bytes_for_size_class(size_class)
    link_offset = slabs.free_list_lock_offset(size_class, free_list) + _LOCK_BYTES
    for _step in range(slabs.page_count * (_PAGE_BYTES // size) + 1):
        offset = slabs.read_slot_pointer(link_offset)
        if offset == 0:
            return True
        if slabs.slot_size_at_offset(offset) != size or slabs.arena.u32(offset + _SLOT_STATE_OFFSET) != _SLOT_FREE:
            break
        if (offset - slabs.pages_offset) // _PAGE_BYTES in pages:
            slabs.arena.put_u32(link_offset, slabs.arena.u32(offset + _SLOT_NEXT_LINK_OFFSET))
        else:
            link_offset = offset + _SLOT_NEXT_LINK_OFFSET
    return False


def relist_free_slots(slabs: SlabAllocator, page: int) -> int:
    """Undo `unlist_free_slots` for one page, without having released the list's lock in between."""
    size_class = slabs.page_size_class(page)
    size = slabs.slot_bytes_for_size_class(size_class)
    head_at = slabs.free_list_lock_offset(size_class, slabs.page_free_list(page)) + _LOCK_BYTES
    for index in range(_PAGE_BYTES // size):
        offset = slabs.pages_offset + page * _PAGE_BYTES + index * size
        if slabs.arena.u32(offset + _SLOT_STATE_OFFSET) == _SLOT_FREE:
            slabs.arena.put_u32(offset + _SLOT_NEXT_LINK_OFFSET, slabs.arena.u32(head_at))
            slabs.arena.put_u32(head_at, offset >> 5)
    return 0


def evacuate_page(table: SharedHashTable, page: int) -> bool:
    """Move a page's records to free slots of the same size. Return False if those ran out."""
    size_class = table.slabs.page_size_class(page)
    size = table.slabs.slot_bytes_for_size_class(size_class)
    for index in range(_PAGE_BYTES // size):
        offset = table.slabs.pages_offset + page * _PAGE_BYTES + index * size
        if table.arena.u32(offset + _SLOT_STATE_OFFSET) != _SLOT_FREE and not move_record(table, offset, size_class):
            return False
    return True


def move_record(table: SharedHashTable, offset: int, size_class: int) -> bool:
    """Move the record at `offset`, if it is still there, to a slot of `size_class`. Return False if none is free.

    The steps are those of a write (see `table.py`), but nothing is logged in the change ring. A move to a smaller
    slot may take a new page. A move within one size serves to empty a page, so the old slot stays off its free list.
    """
    arena, slabs = table.arena, table.slabs
    size = slabs.slot_bytes_for_size_class(size_class)
    is_shrinking = size < slabs.slot_size_at_offset(offset)
    hash32 = arena.u32(offset + _SLOT_HASH_OFFSET)
    table.lock_stripe(hash32 & table.lock_stripe_mask)
    try:
        if arena.u32(offset + _SLOT_STATE_OFFSET) == _SLOT_FREE or arena.u32(offset + _SLOT_HASH_OFFSET) != hash32:
            return True
        link_offset = table.find_link_to_slot(offset, hash32)
        if link_offset != 0:  # otherwise the slot has leaked
            length = _record_bytes(slabs, offset)
            if length > size:
                return True
            new_slot = slabs.allocate_for_move(size_class, hash32, is_shrinking)
            if new_slot == 0:
                return False
            content = arena.copy(offset + _SLOT_CHECKSUM_OFFSET, length - _SLOT_CHECKSUM_OFFSET)
            arena.put(new_slot + _SLOT_CHECKSUM_OFFSET, content)
            arena.put_u32(new_slot + _SLOT_NEXT_LINK_OFFSET, arena.u32(offset + _SLOT_NEXT_LINK_OFFSET))
            arena.put_u32(new_slot + _SLOT_STATE_OFFSET, _SLOT_LIVE)
            arena.put_u32(link_offset, new_slot >> 5)  # commit point
        if is_shrinking:
            table.free_unlinked_slot(offset, hash32)
        else:
            table.advance_epoch(hash32)
            arena.put_u32(offset + _SLOT_STATE_OFFSET, _SLOT_FREE)
        return True
    finally:
        arena.unlock(table.stripe_lock_offset(hash32))
