"""Recovery of slots leaked by crashed writers, and consistency checks of shared tables."""

from __future__ import annotations

from proxy.errors import LockTimeout, ShmError
from proxy.shm import attach, layout
from proxy.shm.arena import BUSY, OWNER_DIED, Arena
from proxy.shm.layout import TableCheckReport
from proxy.shm.table import SharedHashTable

_SLOT_FREE = layout.SLOT_STATE_FREE
_SLOT_LIVE = layout.SLOT_STATE_LIVE
_MAX_CHAIN_LENGTH = layout.MAX_CHAIN_LENGTH
_SLOT_NEXT_LINK_OFFSET = layout.SLOT_NEXT_LINK_OFFSET
_SLOT_STATE_OFFSET = layout.SLOT_STATE_OFFSET
_SLOT_HASH_OFFSET = layout.SLOT_HASH_OFFSET
_SLOT_STATISTICS_VALUE_OFFSET = layout.SLOT_STATISTICS_VALUE_OFFSET
_CACHE_LINE_BYTES = layout.CACHE_LINE_BYTES
_LOCK_BYTES = layout.LOCK_BYTES
_STRIPE_RECORD_COUNT_OFFSET = layout.LOCK_BYTES + 4
_STRIPE_GAUGE_SUM_OFFSET = layout.LOCK_BYTES + 8
_PAGE_BYTES = layout.PAGE_BYTES
_SIZE_CLASS_COUNT = len(layout.SLOT_SIZES)
_FREE_LISTS_PER_SIZE_CLASS = layout.FREE_LISTS_PER_SIZE_CLASS
_LOCK_RESULT_BUSY = BUSY
_LOCK_RESULT_OWNER_DIED = OWNER_DIED
_RECOVERED_SLOT_COUNT_OFFSET = layout.FILE_SPECIFIC_HEADER_OFFSET + 24

_HASH_TABLE_FILE_KINDS = (b"location", b"dialog", b"script", b"answers", b"destinations", b"table")
_FILE_KIND_OFFSET = 16  # offset of the kind in the file header
_LOCK_WAIT_DURING_CHECK_NS = 2_000_000_000  # a check can afford to wait for locks


def reclaim_leaked_slots(table: SharedHashTable, max_scanned_slots: int = 1000) -> int:
    """Free the table slots that crashed writers have leaked, and return their number.

    One call scans about `max_scanned_slots` slots and also recovers abandoned locks.
    """
    recover_abandoned_locks(table)
    slabs = table.slabs
    arena = table.arena
    page = table.leaked_slot_scan_cursor
    reclaimed = 0
    slots_checked = 0
    pages_checked = 0
    while slots_checked < max_scanned_slots and pages_checked < slabs.page_count:
        pages_checked += 1
        size_class = slabs.page_size_class(page)
        if size_class >= 0:
            size = slabs.slot_bytes_for_size_class(size_class)
            offset = slabs.pages_offset + page * _PAGE_BYTES
            end = offset + _PAGE_BYTES
            while offset + size <= end:
                if arena.u32(offset + _SLOT_STATE_OFFSET) != _SLOT_FREE and _free_if_leaked(table, offset):
                    reclaimed += 1
                slots_checked += 1
                offset += size
        page += 1
        if page == slabs.page_count:
            page = 0
            table.recount_records()
    table.leaked_slot_scan_cursor = page
    if reclaimed:
        arena.add_u64(_RECOVERED_SLOT_COUNT_OFFSET, reclaimed)
    return reclaimed


def recover_abandoned_locks(table: SharedHashTable) -> int:
    """Recover every lock whose holder died, without blocking; return how many there were."""
    recovered = 0
    for size_class in range(_SIZE_CLASS_COUNT):
        for free_list in range(_FREE_LISTS_PER_SIZE_CLASS):
            if table.slabs.recover_abandoned_free_list(size_class, free_list):
                recovered += 1
    for stripe in range(table.lock_stripe_mask + 1):
        offset = table.lock_stripes_offset + stripe * _CACHE_LINE_BYTES
        lock_result = table.arena.try_lock(offset)
        if lock_result == _LOCK_RESULT_BUSY:
            continue
        try:
            if lock_result == _LOCK_RESULT_OWNER_DIED:
                table.recover_abandoned_stripe_lock(stripe)
                recovered += 1
        finally:
            table.arena.unlock(offset)
    return recovered


def _free_if_leaked(table: SharedHashTable, offset: int) -> bool:
    """Free a table slot if a crashed writer has leaked it, and return True if it was freed.

    A slot is leaked if it is neither free nor in a hash chain. This is verified while holding the
    lock of the slot's bucket.
    """
    hash32 = table.arena.u32(offset + _SLOT_HASH_OFFSET)
    if table.find_link_to_slot(offset, hash32) != 0:
        return False
    stripe = hash32 & table.lock_stripe_mask
    try:
        table.lock_stripe(stripe)
    except LockTimeout:
        return False
    try:
        if (
            table.arena.u32(offset + _SLOT_STATE_OFFSET) == _SLOT_FREE
            or table.arena.u32(offset + _SLOT_HASH_OFFSET) != hash32
            or table.find_link_to_slot(offset, hash32) != 0
        ):
            return False
        return table.free_unlinked_slot(offset, hash32)
    finally:
        table.arena.unlock(table.stripe_lock_offset(hash32))


def _is_slot_free_or_in_use(table: SharedHashTable, offset: int) -> bool:
    hash32 = table.arena.u32(offset + _SLOT_HASH_OFFSET)
    table.lock_stripe(hash32 & table.lock_stripe_mask)
    try:
        return (
            table.arena.u32(offset + _SLOT_STATE_OFFSET) == _SLOT_FREE
            or table.arena.u32(offset + _SLOT_HASH_OFFSET) != hash32
            or table.find_link_to_slot(offset, hash32) != 0
        )
    finally:
        table.arena.unlock(table.stripe_lock_offset(hash32))


def check_table_file(path: str) -> TableCheckReport:
    """Check the consistency of the shared hash table in the file `path`, and return a report. A
    running server may be using the file. If none is, the file is not modified.
    """
    try:
        arena = Arena.open_private(path)
        in_use = False
    except ShmError:  # in use by a server; any other error is raised again below
        arena = Arena.open_shared(path)
        arena.lock_wait_ns = _LOCK_WAIT_DURING_CHECK_NS
        in_use = True
    kind = arena.copy(_FILE_KIND_OFFSET, 16).rstrip(b"\0")
    header = layout.read_shared_file_header(
        arena, kind if kind in _HASH_TABLE_FILE_KINDS else _HASH_TABLE_FILE_KINDS[0], layout.TABLE_LAYOUT_DESCRIPTION
    )
    table = attach.open_table(SharedHashTable, arena, header)
    return _build_report(table, in_use, in_use or header.was_closed_cleanly)


def check_hash_table_consistency(table: SharedHashTable) -> TableCheckReport:
    """Check the consistency of a shared hash table that is open, and return a report. The table may
    be in use, because only one group of buckets (a stripe) is locked at a time.
    """
    return _build_report(table, True, True)


def _build_report(table: SharedHashTable, take_locks: bool, verify_counts: bool) -> TableCheckReport:
    slot_marks = bytearray((table.arena.size >> 5) + 1)
    errors: list[str] = []
    records, gauge_sum = _check_lock_stripes(table, slot_marks, errors, take_locks, verify_counts)
    # After a crash of all processes, lists and counts may be one step behind until the next attach.
    free = _check_free_lists(table, slot_marks, errors if verify_counts else [], take_locks)
    slots, leaked = _count_leaked_slots(table, slot_marks, take_locks)
    return TableCheckReport(
        kind=table.arena.copy(_FILE_KIND_OFFSET, 16).rstrip(b"\0").decode(),
        record_count=records,
        total_item_count=gauge_sum,
        free_slots=free,
        leaked_slots=leaked,
        total_slots=slots,
        used_bytes=table.used_bytes,
        capacity=table.capacity,
        is_file_in_use=take_locks,
        errors=errors,
    )


def _check_lock_stripes(
    table: SharedHashTable, slot_marks: bytearray, errors: list[str], take_locks: bool, verify_counts: bool
) -> tuple[int, int]:
    all_records = 0
    gauge_total = 0
    for stripe in range(table.lock_stripe_mask + 1):
        stripe_offset = table.lock_stripes_offset + stripe * _CACHE_LINE_BYTES
        if take_locks:
            table.lock_stripe(stripe)
        try:
            records = 0
            gauge_sum = 0
            for bucket in range(stripe, table.bucket_mask + 1, table.lock_stripe_mask + 1):
                in_chain = _check_hash_chain(table, bucket, slot_marks, errors)
                records += in_chain[0]
                gauge_sum += in_chain[1]
            if verify_counts and (
                table.arena.u32(stripe_offset + _STRIPE_RECORD_COUNT_OFFSET) != records
                or table.arena.u64(stripe_offset + _STRIPE_GAUGE_SUM_OFFSET) != gauge_sum
            ):
                errors.append(f"stripe {stripe} has a wrong record count")
        finally:
            if take_locks:
                table.arena.unlock(stripe_offset)
        all_records += records
        gauge_total += gauge_sum
    return all_records, gauge_total


def _check_hash_chain(table: SharedHashTable, bucket: int, slot_marks: bytearray, errors: list[str]) -> tuple[int, int]:
    records = 0
    gauge_sum = 0
    steps = 0
    keys = set()
    offset = table.slabs.read_slot_pointer(table.bucket_head_offset(bucket))
    while offset != 0:
        if not table.is_valid_record(offset, bucket):
            errors.append(f"bucket {bucket}: the record at {offset} is damaged")
            break
        # a valid record is only in its own bucket, so this is a cycle
        if steps > _MAX_CHAIN_LENGTH:
            errors.append(f"bucket {bucket}: its chain has a loop")
            break
        steps += 1
        slot_marks[offset >> 5] = 1
        key = table.read_slot_key(offset)
        if key in keys:
            errors.append(f"bucket {bucket}: two records have the key {key!r}")
        keys.add(key)
        records += 1
        gauge_sum += table.arena.u32(offset + _SLOT_STATISTICS_VALUE_OFFSET)
        offset = table.slabs.read_slot_pointer(offset + _SLOT_NEXT_LINK_OFFSET)
    return records, gauge_sum


def _check_free_lists(table: SharedHashTable, slot_marks: bytearray, errors: list[str], take_locks: bool) -> int:
    slabs = table.slabs
    arena = table.arena
    free = 0
    for size_class in range(_SIZE_CLASS_COUNT):
        size = slabs.slot_bytes_for_size_class(size_class)
        for free_list in range(_FREE_LISTS_PER_SIZE_CLASS):
            lock_at = slabs.free_list_lock_offset(size_class, free_list)
            if take_locks:
                slabs.acquire_free_list_lock(size_class, free_list)
            try:
                offset = slabs.read_slot_pointer(lock_at + _LOCK_BYTES)
                while offset != 0:
                    if (
                        slabs.slot_size_at_offset(offset) != size
                        or arena.u32(offset + _SLOT_STATE_OFFSET) != _SLOT_FREE
                    ):
                        errors.append(f"a free list of {size} leads to {offset}, which is not free")
                        break
                    if slot_marks[offset >> 5] == 2:
                        errors.append(f"the slot at {offset} is free twice")
                        break
                    slot_marks[offset >> 5] = 2
                    free += 1
                    offset = slabs.read_slot_pointer(offset + _SLOT_NEXT_LINK_OFFSET)
            finally:
                if take_locks:
                    arena.unlock(lock_at)
    return free


def _count_leaked_slots(table: SharedHashTable, slot_marks: bytearray, take_locks: bool) -> tuple[int, int]:
    """Return a table's total number of slots and the number of leaked slots.

    A slot is leaked if it is in neither a hash chain nor a free list. `slot_marks` marks the slots
    that were found in a chain or list. A concurrent writer may have moved a slot since then, so
    with `take_locks` each unmarked slot is checked again.
    """
    slabs = table.slabs
    slots = 0
    leaked = 0
    for page in range(slabs.page_count):
        size_class = slabs.page_size_class(page)
        if size_class < 0:
            continue
        size = slabs.slot_bytes_for_size_class(size_class)
        offset = slabs.pages_offset + page * _PAGE_BYTES
        end = offset + _PAGE_BYTES
        while offset + size <= end:
            slots += 1
            if not slot_marks[offset >> 5] and not (take_locks and _is_slot_free_or_in_use(table, offset)):
                leaked += 1
            offset += size
    return slots, leaked
