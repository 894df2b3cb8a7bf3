"""Recovery of slots leaked by crashed writers, and consistency checks of shared tables."""

from __future__ import annotations

from proxy.errors import LockTimeout, ShmError
from proxy.shm import attach, layout
from proxy.shm.arena import BUSY, OWNER_DIED, Arena
from proxy.shm.layout import TableCheckReport
from proxy.shm.table import SharedHashTable

_FREE = layout.FREE
_LIVE = layout.LIVE
_MAX_CHAIN = layout.MAX_CHAIN
_NEXT = layout.NEXT
_STATE = layout.STATE
_HASH = layout.HASH
_UNITS = layout.UNITS
_LINE = layout.CACHE_LINE_BYTES
_AFTER_LOCK = layout.AFTER_LOCK
_COUNT = layout.AFTER_LOCK + 4
_UNITS_SUM = layout.AFTER_LOCK + 8
_PAGE = layout.PAGE_BYTES
_CLASSES = len(layout.SLOT_SIZES)
_LISTS = layout.FREE_LISTS_PER_CLASS
_BUSY = BUSY
_OWNER_DIED = OWNER_DIED
_RECOVERED_AT = layout.KIND_WORDS_AT + 24

TABLE_KINDS = (b"location", b"dialog", b"script", b"answers", b"destinations", b"table")
_KIND = 16  # offset of the kind in the file header
_CHECK_LOCK_WAIT_NS = 2_000_000_000  # a check can afford to wait for locks


def reclaim_leaked_slots(table: SharedHashTable, budget: int = 1000) -> int:
    """Free the table slots that crashed writers have leaked, and return their number.

    One call scans about `budget` slots and also recovers abandoned locks. If the table has no free
    page left, pages that have become empty are released too.
    """
    recover_abandoned_locks(table)
    table.slabs.release_empty_pages()
    slabs = table.slabs
    arena = table.arena
    page = table.scavenge_cursor
    found = 0
    seen = 0
    visited = 0
    while seen < budget and visited < slabs.page_count:
        visited += 1
        size_class = slabs.page_size_class(page)
        if size_class >= 0:
            size = slabs.class_slot_size(size_class)
            at = slabs.pages_at + page * _PAGE
            end = at + _PAGE
            while at + size <= end:
                if arena.u32(at + _STATE) != _FREE and _free_if_leaked(table, at):
                    found += 1
                seen += 1
                at += size
        page += 1
        if page == slabs.page_count:
            page = 0
            table.recount_records()
    table.scavenge_cursor = page
    if found:
        arena.add_u64(_RECOVERED_AT, found)
    return found


def recover_abandoned_locks(table: SharedHashTable) -> int:
    """Recover every lock whose holder died, without blocking; return how many there were."""
    mended = 0
    for size_class in range(_CLASSES):
        for free_list in range(_LISTS):
            if table.slabs.recover_abandoned_free_list(size_class, free_list):
                mended += 1
    for stripe in range(table.stripe_mask + 1):
        at = table.stripes_at + stripe * _LINE
        got = table.arena.try_lock(at)
        if got == _BUSY:
            continue
        try:
            if got == _OWNER_DIED:
                table.recover_stripe(stripe)
                mended += 1
        finally:
            table.arena.unlock(at)
    return mended


def _free_if_leaked(table: SharedHashTable, at: int) -> bool:
    """Free a table slot if a crashed writer has leaked it, and return True if it was freed.

    A slot is leaked if it is neither free nor in a hash chain. This is verified while holding the
    lock of the slot's bucket.
    """
    hash32 = table.arena.u32(at + _HASH)
    if _is_linked(table, at, hash32):
        return False
    stripe = hash32 & table.stripe_mask
    try:
        table.lock_stripe(stripe)
    except LockTimeout:
        return False
    try:
        if (
            table.arena.u32(at + _STATE) == _FREE
            or table.arena.u32(at + _HASH) != hash32
            or _is_linked(table, at, hash32)
        ):
            return False
        return table.free_unlinked_slot(at, hash32)
    finally:
        table.arena.unlock(table.stripe_lock_offset(hash32))


def _is_linked(table: SharedHashTable, at: int, hash32: int) -> bool:
    here = table.slabs.follow_link(table.bucket_head_offset(hash32))
    steps = 0
    while here != 0 and here != at and steps < _MAX_CHAIN and table.slabs.slot_size(here):
        here = table.slabs.follow_link(here + _NEXT)
        steps += 1
    return here == at


def _has_moved(table: SharedHashTable, at: int) -> bool:
    hash32 = table.arena.u32(at + _HASH)
    table.lock_stripe(hash32 & table.stripe_mask)
    try:
        return (
            table.arena.u32(at + _STATE) == _FREE
            or table.arena.u32(at + _HASH) != hash32
            or _is_linked(table, at, hash32)
        )
    finally:
        table.arena.unlock(table.stripe_lock_offset(hash32))


def check_table_file(path: str) -> TableCheckReport:
    """Check a table file, even while a server uses it. An unused file is not modified."""
    try:
        arena = Arena.open_private(path)
        in_use = False
    except ShmError:  # in use by a server; any other error is raised again below
        arena = Arena.open_shared(path)
        arena.lock_wait_ns = _CHECK_LOCK_WAIT_NS
        in_use = True
    kind = arena.copy(_KIND, 16).rstrip(b"\0")
    header = layout.read_header(
        arena, kind if kind in TABLE_KINDS else TABLE_KINDS[0], layout.TABLE_LAYOUT
    )
    table = attach.open_table(SharedHashTable, arena, header)
    return _build_report(table, in_use, in_use or header.was_closed_cleanly)


def check_table(table: SharedHashTable) -> TableCheckReport:
    """Check the invariants of an attached table, locking one stripe at a time."""
    return _build_report(table, True, True)


def _build_report(table: SharedHashTable, locking: bool, settled: bool) -> TableCheckReport:
    kept = bytearray((table.arena.size >> 5) + 1)
    faults: list[str] = []
    records, units = _examine_stripes(table, kept, faults, locking, settled)
    # After a crash of all processes, lists and counts may be one step behind until the next attach.
    free = _examine_lists(table, kept, faults if settled else [], locking)
    slots, leaked = _examine_pages(table, kept, locking)
    return TableCheckReport(
        kind=table.arena.copy(_KIND, 16).rstrip(b"\0").decode(),
        records=records,
        units=units,
        free_slots=free,
        leaked_slots=leaked,
        total_slots=slots,
        used_bytes=table.used_bytes,
        capacity=table.capacity,
        in_use=locking,
        errors=faults,
    )


def _examine_stripes(
    table: SharedHashTable, kept: bytearray, faults: list[str], locking: bool, counts: bool
) -> tuple[int, int]:
    all_records = 0
    all_units = 0
    for stripe in range(table.stripe_mask + 1):
        stripe_at = table.stripes_at + stripe * _LINE
        if locking:
            table.lock_stripe(stripe)
        try:
            records = 0
            units = 0
            for bucket in range(stripe, table.bucket_mask + 1, table.stripe_mask + 1):
                in_chain = _examine_chain(table, bucket, kept, faults)
                records += in_chain[0]
                units += in_chain[1]
            if counts and (
                table.arena.u32(stripe_at + _COUNT) != records
                or table.arena.u64(stripe_at + _UNITS_SUM) != units
            ):
                faults.append(f"stripe {stripe} has a wrong record count")
        finally:
            if locking:
                table.arena.unlock(stripe_at)
        all_records += records
        all_units += units
    return all_records, all_units


def _examine_chain(
    table: SharedHashTable, bucket: int, kept: bytearray, faults: list[str]
) -> tuple[int, int]:
    records = 0
    units = 0
    steps = 0
    keys = set()
    at = table.slabs.follow_link(table.bucket_head_offset(bucket))
    while at != 0:
        if not table.is_valid_record(at, bucket):
            faults.append(f"bucket {bucket}: the record at {at} is damaged")
            break
        if steps > _MAX_CHAIN:  # a valid record is only in its own bucket, so this is a cycle
            faults.append(f"bucket {bucket}: its chain has a loop")
            break
        steps += 1
        kept[at >> 5] = 1
        key = table.read_slot_key(at)
        if key in keys:
            faults.append(f"bucket {bucket}: two records have the key {key!r}")
        keys.add(key)
        records += 1
        units += table.arena.u32(at + _UNITS)
        at = table.slabs.follow_link(at + _NEXT)
    return records, units


def _examine_lists(
    table: SharedHashTable, kept: bytearray, faults: list[str], locking: bool
) -> int:
    slabs = table.slabs
    arena = table.arena
    free = 0
    for size_class in range(_CLASSES):
        size = slabs.class_slot_size(size_class)
        for free_list in range(_LISTS):
            lock_at = slabs.free_list_lock_offset(size_class, free_list)
            if locking:
                slabs.lock_free_list(size_class, free_list)
            try:
                at = slabs.follow_link(lock_at + _AFTER_LOCK)
                while at != 0:
                    if slabs.slot_size(at) != size or arena.u32(at + _STATE) != _FREE:
                        faults.append(f"a free list of {size} leads to {at}, which is not free")
                        break
                    if kept[at >> 5] == 2:
                        faults.append(f"the slot at {at} is free twice")
                        break
                    kept[at >> 5] = 2
                    free += 1
                    at = slabs.follow_link(at + _NEXT)
            finally:
                if locking:
                    arena.unlock(lock_at)
    return free


def _examine_pages(table: SharedHashTable, kept: bytearray, locking: bool) -> tuple[int, int]:
    """Return a table's total number of slots and the number of leaked slots.

    A slot is leaked if it is in neither a hash chain nor a free list. A concurrent writer may move
    a slot during the check, so each suspect is checked again.
    """
    slabs = table.slabs
    slots = 0
    leaked = 0
    for page in range(slabs.page_count):
        size_class = slabs.page_size_class(page)
        if size_class < 0:
            continue
        size = slabs.class_slot_size(size_class)
        at = slabs.pages_at + page * _PAGE
        end = at + _PAGE
        while at + size <= end:
            slots += 1
            if not kept[at >> 5] and not (locking and _has_moved(table, at)):
                leaked += 1
            at += size
    return slots, leaked
