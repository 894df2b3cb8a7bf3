"""Making a table's file, and coming back to one: whatever state it is in, its sound records stay.

Chains are the truth about which records exist. What is in no chain was not yet committed or already
replaced, unless its bucket is damaged: then every sound record of that bucket counts.

`attach` always does everything, after a clean end too: header, fresh locks, page table, every
record by checksum through its chain, stray slots freed, lists and counts rebuilt; 100 000 records
take about a tenth of a second. Chains say what exists. A record in no chain was uncommitted or
replaced and is freed, unless its bucket was damaged: then every sound record of that bucket is
linked again, because losing the link must not lose the phone. Damage costs the damaged records
and no others.
"""

from __future__ import annotations

from typing import Self, TypeVar

from proxy.shm import layout
from proxy.shm.arena import Arena
from proxy.shm.table import Table

TableType = TypeVar("TableType", bound=Table)

_FREE = layout.FREE
_NEXT = layout.NEXT
_STATE = layout.STATE
_HASH = layout.HASH
_LINE = layout.LINE
_PAGE = layout.PAGE_BYTES
_CLASSES = len(layout.SLOT_SIZES)
_LISTS = layout.LISTS
_SMALLEST = 8 << 20


class FileTable(Table):
    """A table with its file: KIND is what it holds, BYTES what a record takes, all included."""

    BYTES = 400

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
        """A new, empty file with room for `capacity` records, all of it allocated.

        The smallest has pages for every size of record: with fewer, a table that is nearly empty
        would have no room for the first large one.
        """
        least = _SMALLEST // max(capacity, 1)
        geometry, size = layout.plan_table(capacity, max(bytes_per_record or cls.BYTES, least))
        arena = Arena.create(path, size)
        table = cls(arena, geometry, seed)
        make_locks(table)
        layout.write(
            *(arena, cls.KIND, layout.TABLE_LAYOUT, geometry),
            seed=seed,
            boot_id=boot_id,
            created_at=created_at,
        )
        layout.set_clean(arena, False)
        return table

    @classmethod
    def attach(cls, path: str, *, boot_id: bytes = b"") -> Self:
        """Come back to a file after a stop or a crash, and put it in order; its owner's alone.

        ShmError when it cannot be trusted.
        """
        arena = Arena.own(path)
        header = layout.read(arena, cls.KIND, layout.TABLE_LAYOUT)
        table = open_table(cls, arena, header)
        layout.set_clean(arena, False)
        layout.set_boot_id(arena, boot_id)
        found = load(table)
        table.loaded = found._replace(was_clean=header.clean, same_boot=header.boot_id == boot_id)
        return table

    @classmethod
    def over(cls, arena: Arena) -> Self:
        """The table in a mapping that others use; nothing in it changes."""
        return open_table(cls, arena, layout.read(arena, cls.KIND, layout.TABLE_LAYOUT))


def open_table(kind: type[TableType], arena: Arena, header: layout.Header) -> TableType:
    """A table object over a mapping whose header has been read; changes nothing."""
    planned, size = layout.plan_table(header.geometry[0], header.geometry[9])
    layout.refuse_if(arena, planned != header.geometry or size != arena.size)
    return kind(arena, header.geometry, header.seed)


def make_locks(table: Table) -> int:
    """Initialise every lock; nobody else may have the file open."""
    for stripe in range(table.stripe_mask + 1):
        table.arena.make_lock(table.stripes_at + stripe * _LINE)
    for size_class in range(_CLASSES):
        for free_list in range(_LISTS):
            table.arena.make_lock(table.slabs.lock_of(size_class, free_list))
    return 0


def load(table: Table) -> layout.Loaded:
    """Verify every record, mend chains, rebuild free lists and counts."""
    kept = bytearray((table.arena.size >> 5) + 1)
    damaged = bytearray(table.bucket_mask + 1)
    make_locks(table)
    _clear_pages(table)
    dropped = _keep_reachable(table, kept, damaged)
    freed, adopted = _settle_slots(table, kept, damaged)
    for page in range(table.slabs.page_count):
        if table.slabs.page_class(page) >= 0:
            table.slabs.release(page)  # the lists are made anew
    for size_class in range(_CLASSES):
        for free_list in range(_LISTS):
            table.slabs.rebuild(size_class, free_list)
    for stripe in range(table.stripe_mask + 1):
        table.repair(stripe)
    table.recount()
    records = table.count
    return layout.Loaded(records, dropped - adopted, freed, was_clean=False, same_boot=False)


def _clear_pages(table: Table) -> int:
    """A page that nobody owns must be zero, because a zero slot is a free one."""
    slabs = table.slabs
    for page in _unowned_written(table):
        at = slabs.pages_at + page * _PAGE
        if not table.arena.is_zero(at, _PAGE):
            table.arena.zero(at, _PAGE)
    for page in range(slabs.page_count):
        if slabs.page_class(page) < 0:
            table.arena.put_u32(slabs.table_at + 4 * page, 0)
    table.arena.put_u32(slabs.hint_at, 0)
    return 0


def _unowned_written(table: Table) -> list[int]:
    """The pages of nobody that are not surely zero, all found before the first is read.

    Whoever reads what was never written has the system find memory for it, and for its neighbours.
    """
    slabs = table.slabs
    found = []
    written_at = 0
    for page in range(slabs.page_count):
        at = slabs.pages_at + page * _PAGE
        if written_at < at:
            written_at = table.arena.next_written(at)
        if written_at < at + _PAGE and slabs.page_class(page) < 0:
            found.append(page)
    return found


def _keep_reachable(table: Table, kept: bytearray, damaged: bytearray) -> int:
    """Mark the slots of all chains, cutting the damage and noting 1 more than was cut."""
    dropped = 0
    for bucket in range(table.bucket_mask + 1):
        link_at = table.bucket_at(bucket)
        if table.arena.u32(link_at) == 0:
            continue
        bad = table.mend_chain(bucket)
        at = table.slabs.follow(link_at)
        while at != 0:
            kept[at >> 5] = 1
            at = table.slabs.follow(at + _NEXT)
        if bad:
            dropped += bad
            damaged[bucket] = 1 + min(bad, 254)
    return dropped


def _settle_slots(table: Table, kept: bytearray, damaged: bytearray) -> tuple[int, int]:
    """Free what is in no chain, after taking back the sound records of damaged buckets."""
    slabs = table.slabs
    freed = 0
    adopted = 0
    for page in range(slabs.page_count):
        size_class = slabs.page_class(page)
        if size_class < 0:
            continue
        size = slabs.size_of(size_class)
        at = slabs.pages_at + page * _PAGE
        end = at + _PAGE
        while at + size <= end:
            if table.arena.u32(at + _STATE) != _FREE and not kept[at >> 5]:
                bucket = table.arena.u32(at + _HASH) & table.bucket_mask
                if damaged[bucket] and _relink(table, at, bucket):
                    if damaged[bucket] > 1:  # it makes up for a loss of its own bucket only
                        damaged[bucket] -= 1
                        adopted += 1
                else:
                    table.arena.put_u32(at + _STATE, _FREE)
                    freed += 1
            at += size
    return freed, adopted


def _relink(table: Table, slot_at: int, bucket: int) -> bool:
    """Put a stray record back into its damaged chain unless its key is there already."""
    if not table.sound(slot_at, bucket):
        return False
    key = table.key_at(slot_at)
    at = table.slabs.follow(table.bucket_at(bucket))
    while at != 0:
        if table.key_at(at) == key:
            return False
        at = table.slabs.follow(at + _NEXT)
    table.arena.put_u32(slot_at + _NEXT, table.arena.u32(table.bucket_at(bucket)))
    table.arena.put_u32(table.bucket_at(bucket), slot_at >> 5)
    return True
