"""Compaction of a shared table that is in use, so that what fits a new table also fits an old one.

A page holds slots of one size. When records change their size, the few that stay behind would keep all the pages of
the old size. So the emptiest pages of each size are evacuated, in three steps:

1. Their free slots are taken off the free lists, so that writers leave them alone.
2. Their records move to the other pages, one write at a time.
3. The pages that are empty are released. The free slots of the others return to the lists.

A crash can leave free slots that are on no list. A flag in the header makes the next compaction rebuild the lists.
Only one process may compact a table at a time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import product
from math import ceil
from typing import Final

from proxy.shm import layout
from proxy.shm.pages import evacuate_page, move_record, relist_free_slots, survey_page, unlist_free_slots
from proxy.shm.slabs import SlabAllocator
from proxy.shm.table import SharedHashTable

_FREE_LISTS: Final = range(layout.FREE_LISTS_PER_SIZE_CLASS)
# Each batch walks the free lists of its size twice, and holds a list's lock while it zeroes that list's pages.
_MIN_PAGES_PER_BATCH: Final = 32
_MAX_BATCHES: Final = 64
_PAGES_SURVEYED_PER_PAUSE: Final = 32
_PAGES_EVACUATED_PER_PAUSE: Final = 8  # on a busy machine, each pause lasts milliseconds
_RECORDS_MOVED_PER_PAUSE: Final = 128


def compact_table(table: SharedHashTable, pause: Callable[[], object]) -> bool:
    """Release the pages that a table can do without. Return True if another pass may release more.

    `pause` is called between chunks of work, while no lock is held. May raise LockTimeout.
    """
    slabs = table.slabs
    if was_compaction_interrupted(table):
        _rebuild_free_lists(slabs)
    used_slots: defaultdict[int, dict[int, int]] = defaultdict(dict)  # by size class and page
    oversized_slots: dict[tuple[int, int], list[int]] = {}
    for page in range(slabs.page_count):
        if (size_class := slabs.page_size_class(page)) >= 0:
            used_slots[size_class][page] = survey_page(slabs, page, oversized_slots)
            if (page + 1) % _PAGES_SURVEYED_PER_PAUSE == 0:
                pause()
    has_shrunk = _shrink_slots(table, oversized_slots, used_slots, pause)
    assigned_pages = slabs.count_assigned_pages()
    for size_class, used_by_page in used_slots.items():
        pages = _select_surplus_pages(size_class, used_by_page)
        batch_size = max(_MIN_PAGES_PER_BATCH, len(pages) // _MAX_BATCHES)
        for start in range(0, len(pages), batch_size):
            _release_pages(table, size_class, pages[start : start + batch_size], pause)
    slabs.reset_page_hint()
    # A full table has no page for smaller slots until this pass has released one.
    return has_shrunk or (bool(oversized_slots) and slabs.count_assigned_pages() < assigned_pages)


def was_compaction_interrupted(table: SharedHashTable) -> bool:
    """Return True if a crash or a lock timeout may have left free slots off their lists."""
    return table.arena.u32(layout.IS_COMPACTING_OFFSET) != 0


def _shrink_slots(
    table: SharedHashTable,
    oversized_slots: dict[tuple[int, int], list[int]],
    used_slots: defaultdict[int, dict[int, int]],
    pause: Callable[[], object],
) -> bool:
    """Move records that took larger slots in a full table to slots of their own size; True if any has moved."""
    has_moved = False
    # The largest saving comes first, because a full table has only one page to start with.
    for (size_class, needed_class), offsets in sorted(
        oversized_slots.items(), key=lambda item: item[0][1] - item[0][0]
    ):
        # The move may take the last page, so it must be sure to free one.
        if len(offsets) * layout.SLOT_SIZES[size_class] < 2 * layout.PAGE_BYTES:
            continue
        for count, offset in enumerate(offsets, 1):
            if not move_record(table, offset, needed_class):
                break
            has_moved = True
            used_slots[size_class][(offset - table.slabs.pages_offset) // layout.PAGE_BYTES] -= 1
            if count % _RECORDS_MOVED_PER_PAUSE == 0:
                pause()
    return has_moved


def _select_surplus_pages(size_class: int, used_by_page: dict[int, int]) -> list[int]:
    """Return the emptiest pages of a size class, as far as their records fit into its other pages."""
    slots_per_page = layout.PAGE_BYTES // layout.SLOT_SIZES[size_class]
    records = sum(used_by_page.values())
    reserved = min(len(_FREE_LISTS), records, slots_per_page)  # the last slot of each list
    pages_needed = ceil((records + reserved) / slots_per_page)
    return sorted(used_by_page, key=used_by_page.__getitem__, reverse=True)[pages_needed:][::-1]


def _release_pages(table: SharedHashTable, size_class: int, pages: list[int], pause: Callable[[], object]) -> None:
    slabs = table.slabs
    pages_by_list: defaultdict[int, set[int]] = defaultdict(set)
    for page in pages:
        pages_by_list[slabs.page_free_list(page)].add(page)
    table.arena.put_u32(layout.IS_COMPACTING_OFFSET, 1)
    for free_list, own_pages in pages_by_list.items():
        with _locked_free_list(slabs, size_class, free_list):
            unlist_free_slots(slabs, size_class, free_list, own_pages)
    for index, page in enumerate(pages):
        if not evacuate_page(table, page):
            break
        if index % _PAGES_EVACUATED_PER_PAUSE == 0:
            pause()
    for free_list, own_pages in pages_by_list.items():
        with _locked_free_list(slabs, size_class, free_list):
            # again, because writers have freed slots meanwhile
            is_list_intact = unlist_free_slots(slabs, size_class, free_list, own_pages)
            for page in own_pages:
                if not slabs.release_page_if_empty(page):
                    relist_free_slots(slabs, page)
            if not is_list_intact:
                slabs.rebuild_free_list(size_class, free_list)
    table.arena.put_u32(layout.IS_COMPACTING_OFFSET, 0)


def _rebuild_free_lists(slabs: SlabAllocator) -> None:
    for size_class, free_list in product(range(len(layout.SLOT_SIZES)), _FREE_LISTS):
        with _locked_free_list(slabs, size_class, free_list):
            slabs.rebuild_free_list(size_class, free_list)
    slabs.arena.put_u32(layout.IS_COMPACTING_OFFSET, 0)


@contextmanager
def _locked_free_list(slabs: SlabAllocator, size_class: int, free_list: int) -> Iterator[None]:
    slabs.acquire_free_list_lock(size_class, free_list)
    try:
        yield
    finally:
        slabs.arena.unlock(slabs.free_list_lock_offset(size_class, free_list))
