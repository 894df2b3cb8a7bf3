"""Reads the rows that the user directory copies, and writes the column `subscriber.settings`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import BigInteger, Connection, Select, String, bindparam, select, update

from proxy.errors import SipherdError
from proxy.features.auth.directory_records import ALIAS_RECORD, NUMBER_RECORD, USER_RECORD, is_public_number
from proxy.features.auth.user_settings import merge_settings
from proxy.limits.bounds import MAX_USER_SETTINGS_BYTES
from proxy.registrar.domains import normalize_domain
from proxy.storage import schema
from workers.storage.aliases import UserAddress, address_in_row, column_text
from workers.storage.database import SqlSchemaMismatch, UnsupportedCharacters
from workers.storage.database_set import DatabaseSet
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY
from workers.storage.row_writer import split_into_write_chunks
from workers.storage.subscribers import describe_missing_column

ROWS_PER_PAGE: Final = 1_000
_MAX_STORED_CHARS: Final = 4 * MAX_USER_SETTINGS_BYTES  # another tool may have indented the JSON

_users, _aliases = schema.subscriber_table.c, schema.dbaliases_table.c
_ALL_ROWS: Final[dict[bytes, Select[Any]]] = {
    USER_RECORD: ALL_SUBSCRIBERS_QUERY,
    ALIAS_RECORD: select(
        _aliases.id, _aliases.alias_username, _aliases.alias_domain, _aliases.username, _aliases.domain
    ),
}
_ALL_ROWS[NUMBER_RECORD] = _ALL_ROWS[ALIAS_RECORD].order_by(_aliases.id)
_NAME_COLUMNS: Final = {
    USER_RECORD: _users.username,
    ALIAS_RECORD: _aliases.alias_username,
    NUMBER_RECORD: _aliases.username,
}
_PAGES: Final = {
    kind: _ALL_ROWS[kind].where(column > bindparam("after", type_=BigInteger())).order_by(column).limit(ROWS_PER_PAGE)
    for kind, column in ((USER_RECORD, _users.id), (ALIAS_RECORD, _aliases.id))
}


class MissingSettingsColumn(SipherdError):
    """Raised when settings are written to a database that has not been upgraded."""

    def __init__(self) -> None:
        super().__init__(describe_missing_column("settings", "TEXT"))


class DirectoryRow(NamedTuple):
    """A user with the stored settings or a public number as its `value`, or an alias with its owner's AoR."""

    id: int
    name: str
    domain: str
    value: str


def read_page(databases: DatabaseSet, kind: bytes, after_id: int) -> list[DirectoryRow]:
    """Return the users or aliases that follow an ID. A page is shorter than `ROWS_PER_PAGE` only at the end."""
    return _fetch(databases, kind, _PAGES[kind], after=after_id)


def to_number_row(alias: DirectoryRow) -> DirectoryRow | None:
    """Return the row of an alias's owner, or None unless the alias is a public number and the owner's name is not."""
    name, _, domain = alias.value.rpartition("@")
    is_needed = is_public_number(alias.name) and not is_public_number(name)
    return DirectoryRow(alias.id, name, domain, alias.name) if is_needed else None


def read_named_rows(databases: DatabaseSet, kind: bytes, names: Sequence[str]) -> list[DirectoryRow]:
    """Return the rows of a kind with these names, in any domain. Case matters, even if the database ignores it."""
    try:
        values = {f"name{number}": name for number, name in enumerate(names)}
        rows = _fetch(databases, kind, _select_by_name(kind, len(names)), **values)
    except UnsupportedCharacters:  # no row can have such a name
        return [row for name in names if len(names) > 1 for row in read_named_rows(databases, kind, [name])]
    wanted = set(names)
    return [row for row in rows if row.name in wanted]


@lru_cache(32)
def _select_by_name(kind: bytes, name_count: int) -> Select[Any]:
    names = [bindparam(f"name{number}", type_=String()) for number in range(name_count)]
    return _ALL_ROWS[kind].where(_NAME_COLUMNS[kind].in_(names))


def _fetch(databases: DatabaseSet, kind: bytes, query: Select[Any], **values: Any) -> list[DirectoryRow]:
    try:
        # Unlike `fetch_rows`, this does not wait for SQLite's write lock, which an import may hold for long.
        columns, rows = databases.fetch_driver_rows(query, **values)
    except SqlSchemaMismatch:
        if kind == USER_RECORD:
            raise
        return []  # `dbaliases` is optional
    if kind == USER_RECORD:
        return list(_parse_users(columns, rows))
    aliases = [
        DirectoryRow(row_id, column_text(alias), _domain(host), f"{column_text(name)}@{_domain(domain)}")
        for row_id, alias, host, name, domain in rows
    ]
    if kind == ALIAS_RECORD:
        return aliases
    numbers = filter(None, map(to_number_row, reversed(aliases)))
    return list({(row.name, row.domain): row for row in numbers}.values())  # each user's first one


def _parse_users(columns: Sequence[str], rows: Sequence[Any]) -> Iterator[DirectoryRow]:
    positions = {name: index for index, name in enumerate(columns)}
    for row in rows:
        settings = settings_text(row[positions["settings"]]) if "settings" in positions else ""
        name, domain = column_text(row[positions["username"]]), _domain(row[positions["domain"]])
        # A text that is cut short is invalid, and is reported as such.
        yield DirectoryRow(row[positions["id"]], name, domain, settings[:_MAX_STORED_CHARS])


def _domain(value: Any) -> str:
    return normalize_domain(column_text(value).encode()).decode()


def settings_text(value: Any) -> str:
    """Return the column `settings` as text. PostgreSQL's driver parses it if an operator has given it the type JSON."""
    return orjson.dumps(value).decode() if isinstance(value, dict | list) else column_text(value)


def write_settings(
    connection: Connection,
    changes_by_user: Mapping[UserAddress, Mapping[str, Any]],
    check: Callable[[UserAddress, str], None] = lambda _user, _stored: None,
) -> dict[UserAddress, tuple[str, str]]:
    """Merge changes into the settings of users, and return the old and the new text of each one that exists.

    The rows are locked, so concurrent changes of different settings are both kept. `check` gets each user with the
    stored text, and may raise. Raise MissingSettingsColumn if the table lacks the column.
    """
    texts: dict[UserAddress, tuple[str, str]] = {}
    for names in split_into_write_chunks(sorted({name for name, _ in changes_by_user})):
        query, updates = ALL_SUBSCRIBERS_QUERY.where(_users.username.in_(names)).with_for_update(), []
        for row in connection.execute(query).mappings().all():
            if (user := address_in_row(row)) not in changes_by_user:
                continue
            check(user, stored := settings_text(row.get("settings")))
            merged = merge_settings(stored, changes_by_user[user])
            texts[user] = stored, merged or ""
            if (merged or "") != stored:
                if "settings" not in row:
                    raise MissingSettingsColumn
                updates.append({"row_id": row["id"], "settings": merged})
        if updates:
            connection.execute(update(schema.subscriber_table).where(_users.id == bindparam("row_id")), updates)
    return texts
