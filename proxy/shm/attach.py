"""Creation of table files, and their recovery after a stop or crash.

`FileBackedHashTable.open_and_recover` always runs the full recovery, even after a clean shutdown.
It checks the header, reinitialises the locks and the page table, verifies the checksum of every
record, frees orphaned slots, and rebuilds the free lists and counts. It visits each record's data only once.

The hash chains define which records exist. A record in no chain was uncommitted or replaced, and is
freed. If its bucket is damaged, every valid record of that bucket is relinked instead, so that a
lost link does not lose a registration. Only corrupt records are lost.
"""

from __future__ import annotations

from typing import Self, TypeVar

from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.table import SharedHashTable

HashTableT = TypeVar("HashTableT", bound=SharedHashTable)

_SLOT_STATE_FREE = layout.SLOT_STATE_FREE
_SLOT_NEXT_LINK_OFFSET = layout.SLOT_NEXT_LINK_OFFSET
_SLOT_STATE_OFFSET = layout.SLOT_STATE_OFFSET
_SLOT_HASH_OFFSET = layout.SLOT_HASH_OFFSET
_CACHE_LINE_BYTES = layout.CACHE_LINE_BYTES
_PAGE_BYTES = layout.PAGE_BYTES
_SIZE_CLASS_COUNT = len(layout.SLOT_SIZES)
_FREE_LISTS_PER_SIZE_CLASS = layout.FREE_LISTS_PER_SIZE_CLASS
_MIN_TABLE_BYTES = 8 << 20
_STRIPE_COUNTS_OFFSET, _STRIPE_COUNTS_BYTES = layout.LOCK_BYTES + 4, 12  # of records and of their items
_SLOT_ITEM_COUNT_OFFSET = layout.SLOT_STATISTICS_VALUE_OFFSET


class FileBackedHashTable(SharedHashTable):
    """A shared hash table backed by a file.

    `FILE_TYPE_TAG` identifies the contents, and `EXPECTED_BYTES_PER_RECORD` is the space per
    record, including overhead.
    """

    EXPECTED_BYTES_PER_RECORD = 400

    @classmethod
    def create(
        cls,
        path: str,
        capacity: int,
        *,
        bytes_per_record: int = 0,
        seed: int = 0,
        boot_id: bytes = b"",
        created_at: int = 0,
    ) -> Self:
        """Create an empty, fully allocated table file for `capacity` records.

        Even the smallest file has pages for every size class. Otherwise a nearly empty table could
        have no space for its first large record.
        """
        min_record_bytes = _MIN_TABLE_BYTES // max(capacity, 1)
        geometry, size = layout.compute_table_layout(
            capacity, max(bytes_per_record or cls.EXPECTED_BYTES_PER_RECORD, min_record_bytes)
        )
        arena = Arena.create(path, size)
        table = cls(arena, geometry, seed)
        _init_locks(table)
        layout.write_file_header(
            *(arena, cls.FILE_TYPE_TAG, layout.TABLE_LAYOUT_DESCRIPTION, geometry),
            seed=seed,
            boot_id=boot_id,
            created_at=created_at,
        )
        layout.set_clean_shutdown_flag(arena, False)
        return table

    @classmethod
    def open_and_recover(cls, path: str, *, boot_id: bytes = b"") -> Self:
        """Open an existing table file exclusively and recover it after a stop or crash.

        Raise ShmError if the file cannot be trusted.
        """
        arena = Arena.open_exclusive(path)
        header = layout.read_shared_file_header(arena, cls.FILE_TYPE_TAG, layout.TABLE_LAYOUT_DESCRIPTION)
        table = open_table(cls, arena, header)
        layout.set_clean_shutdown_flag(arena, False)
        layout.set_boot_id(arena, boot_id)
        report = _recover_table(table)
        table.crash_recovery_result = report._replace(
            was_clean=header.was_closed_cleanly, same_boot=header.boot_id == boot_id
        )
        return table

    @classmethod
    def from_shared_memory(cls, arena: Arena) -> Self:
        """Return a table object for a shared memory mapping that other processes already use.

        No recovery is run, and the memory is not modified.
        """
        return open_table(
            cls, arena, layout.read_shared_file_header(arena, cls.FILE_TYPE_TAG, layout.TABLE_LAYOUT_DESCRIPTION)
        )


def open_table(table_class: type[HashTableT], arena: Arena, header: layout.FileHeader) -> HashTableT:
    """Return a table object of the class `table_class` for an existing shared memory mapping.

    The sizes in the file header are validated first. The memory is not modified.
    """
    geometry, size = layout.compute_table_layout(header.sizes_and_offsets[0], header.sizes_and_offsets[9])
    layout.raise_if_file_header_invalid(arena, geometry != header.sizes_and_offsets or size != arena.size)
    return table_class(arena, header.sizes_and_offsets, header.hash_seed)


def _init_locks(table: SharedHashTable) -> int:
    """Initialise all locks of a table. No other process may have the file open."""
    for stripe in range(table.lock_stripe_mask + 1):
        table.arena.init_lock(table.lock_stripes_offset + stripe * _CACHE_LINE_BYTES)
    for size_class in range(_SIZE_CLASS_COUNT):
        for free_list in range(_FREE_LISTS_PER_SIZE_CLASS):
            table.arena.init_lock(table.slabs.free_list_lock_offset(size_class, free_list))
    return 0


def _recover_table(table: SharedHashTable) -> layout.TableRecoveryResult:
    """Verify every record, repair the chains, and rebuild the free lists and counts."""
    linked_slots = bytearray((table.arena.size >> 5) + 1)
    damaged = bytearray(table.bucket_mask + 1)
    _init_locks(table)
    for stripe in range(table.lock_stripe_mask + 1):
        table.arena.zero(table.stripe_lock_offset(stripe) + _STRIPE_COUNTS_OFFSET, _STRIPE_COUNTS_BYTES)
    _zero_unused_pages(table)
    dropped = _repair_chains_and_mark_linked_slots(table, linked_slots, damaged)
    freed, adopted = _sweep_unlinked_slots(table, linked_slots, damaged)
    for page in range(table.slabs.page_count):
        if table.slabs.page_size_class(page) >= 0:
            table.slabs.release_page_if_empty(page)  # the free lists are rebuilt below
    for size_class in range(_SIZE_CLASS_COUNT):
        for free_list in range(_FREE_LISTS_PER_SIZE_CLASS):
            table.slabs.rebuild_free_list(size_class, free_list)
    table.recount_records()
    records = table.count
    return layout.TableRecoveryResult(records, dropped - adopted, freed, was_clean=False, same_boot=False)


def _zero_unused_pages(table: SharedHashTable) -> int:
    """Fill a table's unused memory pages with zeros, so that all their slots count as free."""
    slabs = table.slabs
    for page in _list_dirty_unassigned_pages(table):
        offset = slabs.pages_offset + page * _PAGE_BYTES
        if not table.arena.is_zero(offset, _PAGE_BYTES):
            table.arena.zero(offset, _PAGE_BYTES)
    for page in range(slabs.page_count):
        if slabs.page_size_class(page) < 0:
            table.arena.put_u32(slabs.page_table_offset + 4 * page, 0)
    table.arena.put_u32(slabs.free_page_hint_offset, 0)
    return 0


def _list_dirty_unassigned_pages(table: SharedHashTable) -> list[int]:
    """Return the pages that belong to no slot size but may still contain old data.

    The pages are not read; the file system is asked which parts of the file contain data. Reading a
    file hole would make the kernel allocate memory for it and for the pages around it.
    """
    slabs = table.slabs
    pages = []
    written_at = 0
    for page in range(slabs.page_count):
        offset = slabs.pages_offset + page * _PAGE_BYTES
        if written_at < offset:
            written_at = table.arena.next_data_offset(offset)
        if written_at < offset + _PAGE_BYTES and slabs.page_size_class(page) < 0:
            pages.append(page)
    return pages


def _repair_chains_and_mark_linked_slots(
    table: SharedHashTable, linked_slots: bytearray, damaged_buckets: bytearray
) -> int:
    """Repair all hash chains of a table, count their records, and return the number of corrupt records dropped.

    Two arrays are filled for the next recovery step. `linked_slots` marks the slots that are still
    in a chain. `damaged_buckets` has one byte per bucket: 1 plus the number of records dropped from
    it (at most 255), or 0 if none was dropped.
    """
    dropped = 0
    for bucket in range(table.bucket_mask + 1):
        if bucket % 64 == 0:
            table.prefetch_buckets(bucket, min(bucket + 64, table.bucket_mask + 1), 4 * _CACHE_LINE_BYTES)
        link_offset = table.bucket_head_offset(bucket)
        if table.arena.u32(link_offset) == 0:
            continue
        chain_dropped = table.repair_chain(bucket)
        offset = table.slabs.read_slot_pointer(link_offset)
        while offset != 0:
            linked_slots[offset >> 5] = 1
            table._update_counts(bucket, 1, table.arena.u32(offset + _SLOT_ITEM_COUNT_OFFSET))
            offset = table.slabs.read_slot_pointer(offset + _SLOT_NEXT_LINK_OFFSET)
        if chain_dropped:
            dropped += chain_dropped
            damaged_buckets[bucket] = 1 + min(chain_dropped, 254)
    return dropped


def _sweep_unlinked_slots(
    table: SharedHashTable, linked_slots: bytearray, damaged_buckets: bytearray
) -> tuple[int, int]:
    """Recover or free the slots of a shared table that a crash has left outside all hash chains.

    A valid record whose bucket was damaged is put back into its chain, and every other such slot is
    freed. Return the number of freed slots and the number of recovered records.
    """
    slabs = table.slabs
    freed = 0
    adopted = 0
    for page in range(slabs.page_count):
        size_class = slabs.page_size_class(page)
        if size_class < 0:
            continue
        size = slabs.slot_bytes_for_size_class(size_class)
        offset = slabs.pages_offset + page * _PAGE_BYTES
        end = offset + _PAGE_BYTES
        while offset + size <= end:
            if table.arena.u32(offset + _SLOT_STATE_OFFSET) != _SLOT_STATE_FREE and not linked_slots[offset >> 5]:
                bucket = table.arena.u32(offset + _SLOT_HASH_OFFSET) & table.bucket_mask
                if damaged_buckets[bucket] and _relink_record(table, offset, bucket):
                    # count it only against a record lost from the same bucket
                    if damaged_buckets[bucket] > 1:
                        damaged_buckets[bucket] -= 1
                        adopted += 1
                else:
                    table.arena.put_u32(offset + _SLOT_STATE_OFFSET, _SLOT_STATE_FREE)
                    freed += 1
            offset += size
    return freed, adopted


def _relink_record(table: SharedHashTable, slot_offset: int, bucket: int) -> bool:
    """Put a record that a crash left outside its hash chain back into the chain.

    Return False and do nothing if the record is corrupt or the chain already has a record with the
    same key.
    """
    if not table.is_valid_record(slot_offset, bucket):
        return False
    key = table.read_slot_key(slot_offset)
    offset = table.slabs.read_slot_pointer(table.bucket_head_offset(bucket))
    while offset != 0:
        if table.read_slot_key(offset) == key:
            return False
        offset = table.slabs.read_slot_pointer(offset + _SLOT_NEXT_LINK_OFFSET)
    table.arena.put_u32(slot_offset + _SLOT_NEXT_LINK_OFFSET, table.arena.u32(table.bucket_head_offset(bucket)))
    table.arena.put_u32(table.bucket_head_offset(bucket), slot_offset >> 5)
    table._update_counts(bucket, 1, table.arena.u32(slot_offset + _SLOT_ITEM_COUNT_OFFSET))
    return True
