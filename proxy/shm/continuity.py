"""Tracking of the time since which a table has lost no records.

A record that was created after that time and is missing from the table must have been removed on
purpose.
"""

from __future__ import annotations

from typing import Final

from proxy.shm import layout
from proxy.shm.table import Table

_SINCE: Final = layout.OWN_WORDS + 40  # rounded up to seconds, for older versions
_FAREWELL: Final = layout.OWN_WORDS + 48
_LEFT_AT: Final = layout.OWN_WORDS + 56
_SINCE_MS: Final = layout.OWN_WORDS + 80


def whole_since(table: Table) -> int:
    """Return the wall-clock ms since which a table has lost no records; 0 if unknown."""
    second, exact = table.arena.u64(_SINCE), table.arena.u64(_SINCE_MS)
    since: int = exact if exact // 1_000 + 1 == second else second * 1_000
    return since


def vouch(table: Table, now: float) -> None:
    """Mark a table as complete from `now` on, unless it already has such a start time."""
    if whole_since(table) == 0:
        exact = int(now * 1_000)
        table.arena.put_u64(_SINCE_MS, exact)
        table.arena.put_u64(_SINCE, exact // 1_000 + 1)
    table.touch(0)  # older versions delete database rows that predate this and are not in the table


def resume(table: Table, now: float) -> None:
    """Mark a table as complete at startup, from `now` if a power cut or damage lost records."""
    if not _survived(table):
        table.arena.put_u64(_SINCE, 0)
    vouch(table, now)


def hand_on(table: Table, larger: Table) -> None:
    """Copy the completeness time and shutdown token to the table that replaces this one."""
    leave(larger, *farewell_of(table))
    for word in (_SINCE, _SINCE_MS) if _survived(table) else ():
        larger.arena.put_u64(word, table.arena.u64(word))


def leave(table: Table, farewell: int, now: int) -> None:
    """Record a shutdown: a database that has the same token holds all of the table's records."""
    table.arena.put_u64(_LEFT_AT, now)
    table.arena.put_u64(_FAREWELL, farewell)


def farewell_of(table: Table) -> tuple[int, int]:
    """Return the last shutdown token and its time; zeros if the table was used since or lost."""
    if not _survived(table):
        return 0, 0
    return table.arena.u64(_FAREWELL), table.arena.u64(_LEFT_AT)


def _survived(table: Table) -> bool:
    loaded = table.loaded
    return loaded is None or ((loaded.was_clean or loaded.same_boot) and not loaded.dropped)
