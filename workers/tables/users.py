"""The shared files about users: what the database has answered, nonces in use, small lists.

All three outlive the server, so that it can start while the database is away.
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
MORE_LISTS: Final = "dialplan.page"  # those of later versions
DOMAINS: Final = 0
ADDRESSES: Final = 1
LIST_COUNT: Final = 2
DIALPLAN: Final = 2
MORE_COUNT: Final = 1

File = TypeVar("File", AnswerTable, NonceTable, RowPage)


@dataclass(frozen=True, slots=True)
class AccessTables:
    """What the workers share of the database's tables about users, domains and addresses."""

    answers: AnswerTable
    lists: RowPage
    more_lists: RowPage
    nonces: NonceTable | None  # None: nobody is asked who they are

    def list_in(self, number: int) -> tuple[RowPage, int]:
        """Where a list is: its page, and its number there."""
        if number < LIST_COUNT:
            return self.lists, number
        return self.more_lists, number - LIST_COUNT


def answers_of(settings: AuthSettings, tables: AccessTables) -> AnswerCache:
    """What is kept of the database's answers, for as long as is configured."""
    return AnswerCache(
        tables.answers,
        ttl=settings.cache_ttl,
        negative_ttl=settings.negative_ttl,
        stale_seconds=settings.stale_seconds,
    )


def open_answers(opening: Opening) -> AnswerTable | None:
    """What the database has said of users; None where no database is used, as below."""
    if not opening.config.uses_storage:
        return None
    capacity = opening.config.auth.cache
    attach = partial(AnswerTable.attach, boot_id=opening.boot_id)
    create = partial(new_table, opening, AnswerTable, capacity)
    return _open(opening, ANSWERS, attach, create, lambda table: table.capacity == capacity)


def open_lists(name: str, count: int, opening: Opening) -> RowPage | None:
    """Small tables of the database, read whole."""
    room = opening.config.storage.list_bytes

    def create(path: str) -> RowPage:
        return RowPage.create(path, count, room)

    if not opening.config.uses_storage:
        return None
    return _open(opening, name, RowPage.attach, create, lambda page: page.room >= room)


def open_nonces(opening: Opening) -> NonceTable | None:
    """The nonces that have been used; None where nobody is asked who they are."""
    auth = opening.config.auth

    def create(path: str) -> NonceTable:
        now_ms = time.time_ns() // 1_000_000
        return NonceTable.create(path, auth.nonces, auth.nonce_lifetime * 1_000, now_ms)

    if not (opening.config.uses_storage and auth.enabled):
        return None
    return _open(opening, NONCES, NonceTable.attach, create, lambda table: _fits(table, auth))


def _fits(nonces: NonceTable, auth: AuthSettings) -> bool:
    """Whether a file of nonces is as large as configured, and forgets as soon."""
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
    """An old file where it can be trusted and fits, else a new one: all in it can be had again."""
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
