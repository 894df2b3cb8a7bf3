"""Find a table's next expiry time, so that a process can sleep instead of polling."""

from __future__ import annotations

import cython

from proxy.shm import layout
from proxy.shm.table import SharedHashTable

if not cython.compiled:
    from proxy.shm.little_endian import get_u32

NO_EXPIRY = 0xFFFF_FFFF_FFFF_FFFF
_NO_EXPIRY = NO_EXPIRY
_MAX_CHAIN_LENGTH = layout.MAX_CHAIN_LENGTH
_SLOT_NEXT_LINK_OFFSET = layout.SLOT_NEXT_LINK_OFFSET
_SLOT_EXPIRY_OFFSET = layout.SLOT_EXPIRY_OFFSET
_EXPIRY_BYTES = 8


def scan_for_earliest_record_expiry(table: SharedHashTable, cursor: int, max_buckets: int) -> tuple[int, int]:
    """Return the earliest record expiry time in part of a table, and the cursor to continue at.

    `max_buckets` buckets are examined from `cursor` on, as in `SharedHashTable.scan`. The time is
    `NO_EXPIRY` if they are empty. No lock is taken. The caller learns of records that are written
    meanwhile from the change ring, the shared log of table changes.
    """
    bucket = cursor
    end = min(bucket + max_buckets, table.bucket_mask + 1)
    earliest = _NO_EXPIRY
    while bucket < end:
        heads = table.prefetch_buckets(bucket, end, _EXPIRY_BYTES)
        for offset in range(0, len(heads), 4):
            if get_u32(heads, offset):
                earliest = min(earliest, _earliest_in_bucket(table, bucket))
            bucket += 1
    return earliest, 0 if bucket > table.bucket_mask else bucket


def _earliest_in_bucket(table: SharedHashTable, bucket: int) -> int:
    """Return the earliest expiry time of the records in a hash bucket.

    Return 0 if the bucket is corrupt, so that the expiry scan runs at once and repairs it.
    """
    earliest = _NO_EXPIRY
    offset = table.slabs.read_slot_pointer(table.bucket_head_offset(bucket))
    steps = 0
    while offset != 0 and steps < _MAX_CHAIN_LENGTH:
        if table.slabs.slot_size_at_offset(offset) == 0:
            return 0
        earliest = min(earliest, table.arena.u64(offset + _SLOT_EXPIRY_OFFSET))
        steps += 1
        offset = table.slabs.read_slot_pointer(offset + _SLOT_NEXT_LINK_OFFSET)
    return earliest
