"""Finds a table's few records of another kind without copying all the rest."""

from __future__ import annotations

import cython

from proxy.shm import layout
from proxy.shm.table import SharedHashTable

if not cython.compiled:
    from proxy.shm.little_endian import get_u32

_MAX_CHAIN_LENGTH = layout.MAX_CHAIN_LENGTH
_SLOT_NEXT_LINK_OFFSET = layout.SLOT_NEXT_LINK_OFFSET
_SLOT_STATISTICS_VALUE_OFFSET = layout.SLOT_STATISTICS_VALUE_OFFSET
_STRIPE_CHANGE_COUNT_OFFSET = layout.LOCK_BYTES
_BUCKETS_PER_RECORD = 16  # examined for each record that the caller asks for


def scan_except(
    table: SharedHashTable, item_count: int, cursor: int, limit: int
) -> tuple[list[tuple[bytes, bytes]], int]:
    """Do as `SharedHashTable.scan` does, but skip most of the records that were committed with this `item_count`."""
    records: list[tuple[bytes, bytes]] = []
    bucket = cursor
    end = min(bucket + _BUCKETS_PER_RECORD * limit, table.bucket_mask + 1)
    while bucket < end and len(records) < limit:
        heads = table.prefetch_buckets(bucket, end, 1)
        for offset in range(0, len(heads), 4):
            if get_u32(heads, offset) and _may_hold_other_record(table, bucket, item_count):
                records += table.scan_bucket(bucket)
            bucket += 1
    return records, 0 if bucket > table.bucket_mask else bucket


def _may_hold_other_record(table: SharedHashTable, bucket: int, item_count: int) -> bool:
    """Return False only if every record in a bucket has this item count, and none has changed meanwhile."""
    epoch_at = table.stripe_lock_offset(bucket) + _STRIPE_CHANGE_COUNT_OFFSET
    epoch = table.arena.u32(epoch_at)
    offset = table.slabs.read_slot_pointer(table.bucket_head_offset(bucket))
    steps = 0
    while offset != 0:
        if steps == _MAX_CHAIN_LENGTH or table.slabs.slot_size_at_offset(offset) == 0:
            return True
        if table.arena.u32(offset + _SLOT_STATISTICS_VALUE_OFFSET) != item_count:
            return True
        steps += 1
        offset = table.slabs.read_slot_pointer(offset + _SLOT_NEXT_LINK_OFFSET)
    return not table.arena.is_unchanged(epoch_at, epoch)
