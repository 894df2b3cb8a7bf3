"""Fast path for writing registration refreshes, which update four columns of one row.

Nearly all registrar writes are such refreshes. A digest of the record's other fields shows that the
row already has them. The UPDATE applies only if the row still has the version written last, so it
never overwrites another writer's row.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import cython

from proxy.registrar.layout import (
    AT_CSEQ,
    AT_EXPIRES,
    AT_MODIFIED,
    AT_ORIGIN,
    AT_VERSION,
    HEAD,
)
from proxy.registrar.record import binding_count
from proxy.registrar.row_differences import KnownRows
from proxy.registrar.rows import OURS, AsTime
from proxy.shm.table import Table

if not cython.compiled:
    from proxy.shm.words import get_u16, get_u32, get_u64, put_u32, put_u64

# Parameters of the UPDATE. "known" and "now" are the old and new versions with their prefix.
REFRESH = ("identity", "known", "expires", "cseq", "modified", "now")
Refresh = tuple[int, str, int, int, str, str]

MARK = OURS
MOST_CSEQ = 0x7FFF_FFFF  # cseq is signed in OpenSIPS' table


class Sorted(NamedTuple):
    """Changed records, split into plain refreshes (with the resulting row state) and others."""

    refreshed: list[Refresh]
    known: dict[bytes, KnownRows]
    others: list[tuple[bytes, bytes | None]]


def rest_of(payload: bytes) -> int:
    """Return a digest of the fields that a refresh leaves unchanged; 0 unless one binding.

    The hash is seeded randomly in each process, so a phone cannot craft a collision.
    """
    if binding_count(payload) != 1:
        return 0
    copy = bytearray(payload)
    p = copy
    put_u64(p, HEAD + AT_VERSION, 0)
    put_u32(p, HEAD + AT_EXPIRES, 0)
    put_u32(p, HEAD + AT_CSEQ, 0)
    put_u32(p, HEAD + AT_MODIFIED, 0)
    return hash(bytes(copy))


def sort_out(
    keys: Iterable[bytes],
    table: Table,
    known: Mapping[bytes, KnownRows],
    node: int,
    as_time: AsTime,
) -> Sorted:
    """Separate the plain refreshes received by this node from all other changed records."""
    refreshed: list[Refresh] = []
    after: dict[bytes, KnownRows] = {}
    others: list[tuple[bytes, bytes | None]] = []
    last_time = -1
    when = ""
    for key in keys:
        payload = table.snapshot(key)[0]
        had = known.get(key)
        if payload is None or had is None:
            others.append((key, payload))
            continue
        rest = had.rest
        if not rest or rest != rest_of(payload):
            others.append((key, payload))
            continue
        rows = had.rows
        version = rows[1]
        p = payload
        new_version = get_u64(p, HEAD + AT_VERSION)
        if new_version == version:
            continue  # already written
        if get_u16(p, HEAD + AT_ORIGIN) != node:
            others.append((key, payload))  # another node may have written it first
            continue
        modified = get_u32(p, HEAD + AT_MODIFIED)
        if modified != last_time:
            last_time = modified
            when = as_time(modified)
        cseq = get_u32(p, HEAD + AT_CSEQ)
        refreshed.append(
            (
                rows[0],
                f"{MARK}{version:016x}",
                get_u32(p, HEAD + AT_EXPIRES),
                cseq if cseq < MOST_CSEQ else MOST_CSEQ,
                when,
                f"{MARK}{new_version:016x}",
            )
        )
        after[key] = KnownRows((rows[0], new_version), rest, had.told)
    return Sorted(refreshed, after, others)
