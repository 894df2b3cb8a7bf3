"""Since when a table has missed nothing: what began later and is not in it has ended."""

from __future__ import annotations

from typing import Final

from proxy.shm import layout
from proxy.shm.table import Table

_SINCE: Final = layout.OWN_WORDS + 40  # the next whole second, which earlier versions go by
_FAREWELL: Final = layout.OWN_WORDS + 48
_LEFT_AT: Final = layout.OWN_WORDS + 56
_SINCE_MS: Final = layout.OWN_WORDS + 80


def whole_since(table: Table) -> int:
    """Since when, in wall ms, records have left a table only by a commit; 0: nobody knows."""
    second, exact = table.arena.u64(_SINCE), table.arena.u64(_SINCE_MS)
    since: int = exact if exact // 1_000 + 1 == second else second * 1_000
    return since


def vouch(table: Table, now: float) -> None:
    """Begin to vouch for a table, or go on."""
    if whole_since(table) == 0:
        exact = int(now * 1_000)
        table.arena.put_u64(_SINCE_MS, exact)
        table.arena.put_u64(_SINCE, exact // 1_000 + 1)
    table.touch(0)  # earlier versions delete rows that are older than this and not in the table


def resume(table: Table, now: float) -> None:
    """The same before anybody uses a table: a power cut or damage may have cost records."""
    if not _survived(table):
        table.arena.put_u64(_SINCE, 0)
    vouch(table, now)


def hand_on(table: Table, larger: Table) -> None:
    """All records are in another table now, which takes this one's place."""
    leave(larger, *farewell_of(table))
    for word in (_SINCE, _SINCE_MS) if _survived(table) else ():
        larger.arena.put_u64(word, table.arena.u64(word))


def leave(table: Table, farewell: int, now: int) -> None:
    """The server stops, and a database that bears this farewell has all that is in the table."""
    table.arena.put_u64(_LEFT_AT, now)
    table.arena.put_u64(_FAREWELL, farewell)


def farewell_of(table: Table) -> tuple[int, int]:
    """The last farewell, and when that was; 0 when the table has been in use since, or was lost."""
    if not _survived(table):
        return 0, 0
    return table.arena.u64(_FAREWELL), table.arena.u64(_LEFT_AT)


def _survived(table: Table) -> bool:
    loaded = table.loaded
    return loaded is None or ((loaded.was_clean or loaded.same_boot) and not loaded.dropped)
