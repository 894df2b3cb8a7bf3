"""The shared files for authentication: the query cache, used nonces and small database tables.

All of them survive a restart, so the server can start while the database is unreachable.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from proxy.features.auth.result_cache import AnswerCache
from proxy.shm.answer_table import AnswerTable
from proxy.shm.nonce_table import NonceTable
from proxy.shm.row_page import RowPage
from workers.settings.phones import AuthSettings
from workers.tables.opening import Opening, SharedFile, by
from workers.tables.persistent import as_left, new_table

ANSWERS: Final = "answers.table"
NONCES: Final = "nonces.table"
LISTS: Final = "lists.page"
MORE_LISTS: Final = "dialplan.page"  # lists added in later versions
DOMAINS: Final = 0
ADDRESSES: Final = 1
LIST_COUNT: Final = 2
DIALPLAN: Final = 2
MORE_COUNT: Final = 1

File = TypeVar("File", AnswerTable, NonceTable, RowPage)


@dataclass(frozen=True, slots=True)
class AccessTables:
    """The workers' shared copies of database data on users, domains and addresses."""

    answers: AnswerTable
    lists: RowPage
    more_lists: RowPage
    nonces: NonceTable | None  # None: authentication is disabled

    def list_in(self, number: int) -> tuple[RowPage, int]:
        """Return the shared file that holds list `number`, and the list's index in that file."""
        if number < LIST_COUNT:
            return self.lists, number
        return self.more_lists, number - LIST_COUNT


def answers_of(settings: AuthSettings, tables: AccessTables) -> AnswerCache:
    """Build the database query cache with the configured TTLs."""
    return AnswerCache(
        tables.answers,
        ttl=settings.cache_ttl,
        negative_ttl=settings.negative_ttl,
        stale_seconds=settings.stale_seconds,
    )


def open_answers(opening: Opening) -> AnswerTable | None:
    """Open the shared cache of user query results; return None if no database is used."""
    if not opening.config.uses_storage:
        return None
    capacity = opening.config.auth.cache
    attach = partial(AnswerTable.attach, boot_id=opening.boot_id)
    create = partial(new_table, opening, AnswerTable, capacity)
    return _open(opening, ANSWERS, attach, create, lambda table: table.capacity == capacity)


def open_lists(name: str, count: int, opening: Opening) -> RowPage | None:
    """Open a file of complete small database tables; return None if no database is used."""
    room = opening.config.storage.list_bytes

    def create(path: str) -> RowPage:
        return RowPage.create(path, count, room)

    if not opening.config.uses_storage:
        return None
    return _open(opening, name, RowPage.attach, create, lambda page: page.room >= room)


def open_nonces(opening: Opening) -> NonceTable | None:
    """Open the nonce table; return None unless authentication and a database are in use."""
    auth = opening.config.auth

    def create(path: str) -> NonceTable:
        now_ms = time.time_ns() // 1_000_000
        return NonceTable.create(path, auth.nonces, auth.nonce_lifetime * 1_000, now_ms)

    if not (opening.config.uses_storage and auth.enabled):
        return None
    return _open(opening, NONCES, NonceTable.attach, create, lambda table: _fits(table, auth))


def _fits(nonces: NonceTable, auth: AuthSettings) -> bool:
    """Return True if a nonce table has the configured capacity and nonce lifetime."""
    half_too_large = nonces.capacity >= 2 * max(auth.nonces, 10)
    same = nonces.lifetime_ms == auth.nonce_lifetime * 1_000
    return same and nonces.capacity >= auth.nonces and not half_too_large


def _open(
    opening: Opening,
    name: str,
    attach: Callable[[str], File],
    create: Callable[[str], File],
    fits: Callable[[File], bool],
) -> File:
    """Reuse an existing file if it is valid and fits; otherwise create an empty one.

    Its contents can always be fetched again.
    """
    file = as_left(opening.folder / name, attach, opening.log.error)
    if file is not None:
        if fits(file):
            return file
        file.close()
    return create(opening.anew(name))


FILES: Final = (
    SharedFile("answers", ANSWERS, open_answers, by(AnswerTable), lasts=True),
    SharedFile("lists", LISTS, partial(open_lists, LISTS, LIST_COUNT), by(RowPage), lasts=True),
    SharedFile(
        *("more_lists", MORE_LISTS, partial(open_lists, MORE_LISTS, MORE_COUNT), by(RowPage)),
        lasts=True,
    ),
    SharedFile("nonces", NONCES, open_nonces, by(NonceTable), lasts=True),
)
