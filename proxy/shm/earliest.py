"""Find a table's next expiry time, so that a process can sleep instead of polling."""

from __future__ import annotations

from proxy.shm import layout
from proxy.shm.table import SharedHashTable

NEVER = 0xFFFF_FFFF_FFFF_FFFF
_NEVER = NEVER
_MAX_CHAIN_LENGTH = layout.MAX_CHAIN_LENGTH
_SLOT_NEXT_OFFSET = layout.SLOT_NEXT_OFFSET
_SLOT_EXPIRY_OFFSET = layout.SLOT_EXPIRY_OFFSET


def earliest_expiry(table: SharedHashTable, cursor: int, limit: int) -> tuple[int, int]:
    """Return the earliest record expiry time in part of a table, and the cursor to continue at.

    `limit` buckets are examined from `cursor` on, as in `SharedHashTable.scan`. The time is `NEVER`
    if they are empty. No lock is taken; the change ring reports concurrent changes.
    """
    bucket = cursor
    end = min(bucket + limit, table.bucket_mask + 1)
    first = _NEVER
    while bucket < end:
        at = table.slabs.follow_link(table.bucket_head_offset(bucket))
        steps = 0
        while at != 0 and steps < _MAX_CHAIN_LENGTH:
            if table.slabs.slot_size(at) == 0:
                return 0, 0  # corrupt chain: trigger a sweep, which repairs it
            expires_at = table.arena.u64(at + _SLOT_EXPIRY_OFFSET)
            if expires_at < first:
                first = expires_at
            steps += 1
            at = table.slabs.follow_link(at + _SLOT_NEXT_OFFSET)
        bucket += 1
    return first, 0 if bucket > table.bucket_mask else bucket
