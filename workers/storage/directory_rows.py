"""Reads the rows that the user directory copies."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import BigInteger, Select, String, bindparam, func, or_, select

from proxy.features.auth.directory_records import (
    ALIAS_RECORD,
    PROFILE_RECORD,
    TENANT_NAME,
    TENANT_RECORD,
    USER_RECORD,
    Profile,
    TenantRecord,
    decode_profile,
    is_public_number,
)
from proxy.limits.bounds import MAX_USER_SETTINGS_BYTES
from proxy.registrar.domains import normalize_domain
from proxy.storage import schema
from workers.storage.aliases import UserAddress, address_in_row, column_text
from workers.storage.database import SqlSchemaMismatch, UnsupportedCharacters
from workers.storage.database_set import DatabaseSet
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, build_domain_condition, domain_patterns

ROWS_PER_PAGE: Final = 1_000
MAX_DISPLAY_NAME_CHARS: Final = 64
_MAX_STORED_CHARS: Final = 4 * MAX_USER_SETTINGS_BYTES  # another tool may have indented the JSON
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f]")

_users, _aliases, _tenants = schema.subscriber_table.c, schema.dbaliases_table.c, schema.tenants_table.c
_OLDEST_NUMBERS: Final = b"oldest numbers"  # a query that has no kind of record
_FIRST_CHARACTER: Final = func.substr(_aliases.alias_username, 1, 1)
# true for every alias for which `is_public_number` is, and for few others
_MAY_BE_PUBLIC_NUMBER: Final = or_(
    _FIRST_CHARACTER == "+", _FIRST_CHARACTER.between("0", "9") & (func.char_length(_aliases.alias_username) > 6)
)
_ALL_ROWS: Final[dict[bytes, Select[Any]]] = {
    _OLDEST_NUMBERS: select(func.min(_aliases.id))
    .where(_MAY_BE_PUBLIC_NUMBER)
    .group_by(_aliases.username, _aliases.domain),
    USER_RECORD: ALL_SUBSCRIBERS_QUERY,
    ALIAS_RECORD: select(schema.dbaliases_table),
    PROFILE_RECORD: select(schema.dbaliases_table).order_by(_aliases.id),
    TENANT_RECORD: select(schema.tenants_table),
}
_NAME_AND_DOMAIN_COLUMNS: Final = {
    USER_RECORD: (_users.username, _users.domain),
    ALIAS_RECORD: (_aliases.alias_username, _aliases.alias_domain),
    PROFILE_RECORD: (_aliases.username, _aliases.domain),
    _OLDEST_NUMBERS: (_aliases.username, _aliases.domain),
    TENANT_RECORD: (None, _tenants.domain),
}
_PAGES: Final = {
    kind: _ALL_ROWS[kind].where(column > bindparam("after", type_=BigInteger())).order_by(column).limit(ROWS_PER_PAGE)
    for kind, column in ((USER_RECORD, _users.id), (ALIAS_RECORD, _aliases.id), (TENANT_RECORD, _tenants.id))
}

Row = Mapping[Any, Any]


class DirectoryRow(NamedTuple):
    """One domain's value in a record of the directory."""

    id: int
    name: str
    domain: str
    value: str
    profile_of: UserAddress | None = None  # the user whose profile depends on this row
    columns: Row = MappingProxyType({})  # those of a user


def read_page(databases: DatabaseSet, kind: bytes, after_id: int) -> list[DirectoryRow]:
    """Return the tenants, users or aliases that follow an ID. Only the last page is shorter than `ROWS_PER_PAGE`."""
    return [_parse_row(kind, row) for row in _fetch(databases, kind, _PAGES[kind], after=after_id)]


def read_named_rows(
    databases: DatabaseSet, kind: bytes, names: Sequence[str], domain: str | None = None
) -> list[DirectoryRow]:
    """Return the rows of a kind with these names, by default in any domain. Case matters, whatever the database."""
    try:
        if kind == PROFILE_RECORD:
            users = _fetch_named(databases, USER_RECORD, names, domain)
            found = [*_build_profiles(users, _fetch_presentable_aliases(databases, users, names, domain))]
        else:
            found = [_parse_row(kind, row) for row in _fetch_named(databases, kind, names, domain)]
    except UnsupportedCharacters:  # no row can have such a name
        return [row for name in names if len(names) > 1 for row in read_named_rows(databases, kind, [name], domain)]
    wanted = set(names)
    return [row for row in found if row.name in wanted]


def _fetch_presentable_aliases(
    databases: DatabaseSet, users: Iterable[Row], names: Sequence[str], domain: str | None
) -> list[Row]:
    """Return the aliases that decide the users' public numbers: the oldest number of each, and then the chosen one.

    A PBX may have thousands, and its profile is read again for each portion of a change to them.
    """
    oldest, wanted = _fetch_named(databases, _OLDEST_NUMBERS, names, domain), set(names)
    owners = {address_in_row(row) for row in oldest}
    is_exact = all(is_public_number(column_text(row["alias_username"])) for row in oldest)
    if not is_exact or not all(name in wanted for name, _ in owners):  # SQL has selected a word, or ignored case
        return _fetch_named(databases, PROFILE_RECORD, names, domain)
    chosen = sorted({column_text(row.get("public_number")) for row in users} - {""})
    rows = _fetch_named(databases, ALIAS_RECORD, chosen, None) if chosen else []
    return oldest + [row for row in rows if address_in_row(row) in owners]


def _fetch_named(databases: DatabaseSet, kind: bytes, names: Sequence[str], domain: str | None) -> list[Row]:
    values = {f"name{number}": name for number, name in enumerate(names)} | domain_patterns(domain or "")
    return _fetch(databases, kind, _select_by_name(kind, len(names), domain is not None), **values)


@lru_cache(64)
def _select_by_name(kind: bytes, name_count: int, has_domain: bool) -> Select[Any]:
    query, (name_column, domain_column) = _ALL_ROWS[kind], _NAME_AND_DOMAIN_COLUMNS[kind]
    if name_column is not None:
        query = query.where(name_column.in_([bindparam(f"name{x}", type_=String()) for x in range(name_count)]))
    if has_domain:
        query = query.where(build_domain_condition(domain_column))
    return _ALL_ROWS[PROFILE_RECORD].where(_aliases.id.in_(query.correlate(None))) if kind == _OLDEST_NUMBERS else query


def _fetch(databases: DatabaseSet, kind: bytes, query: Select[Any], **values: Any) -> list[Row]:
    try:
        # Unlike `fetch_rows`, this does not wait for SQLite's write lock, which an import may hold for long.
        columns, rows = databases.fetch_driver_rows(query, **values)
    except SqlSchemaMismatch:
        if kind == USER_RECORD:
            raise
        return []  # the other tables are optional
    return [dict(zip(columns, row, strict=True)) for row in rows]


def _parse_row(kind: bytes, row: Row) -> DirectoryRow:
    domain = read_domain(row["domain"])
    if kind == TENANT_RECORD:
        return DirectoryRow(row["id"], TENANT_NAME, domain, parse_tenant(row).encode())
    user = column_text(row["username"]), domain
    if kind == USER_RECORD:
        has_profile = row.get("display_name") or row.get("public_number")
        return DirectoryRow(row["id"], *user, _read_settings(row), user if has_profile else None, row)
    alias = column_text(row["alias_username"])
    is_presented = is_public_number(alias) and not is_public_number(user[0])
    return DirectoryRow(
        row["id"], alias, read_domain(row["alias_domain"]), "@".join(user), user if is_presented else None
    )


def _build_profiles(users: Iterable[Row], aliases: Iterable[Row]) -> Iterator[DirectoryRow]:
    """Yield the profiles that say more than the user's name. A user of a password source has only aliases."""
    rows = {(column_text(row["username"]), read_domain(row["domain"])): row for row in users}
    names: dict[UserAddress, list[str]] = defaultdict(list)
    for row in aliases:
        names[column_text(row["username"]), read_domain(row["domain"])].append(column_text(row["alias_username"]))
    for name, domain in rows.keys() | names.keys():
        row = rows.get((name, domain)) or rows.get((name, ""), {})
        profile = _build_profile(name, choose_public_number(name, row, names.get((name, domain), ())), row)
        if profile.number or profile.display_name:
            yield DirectoryRow(0, name, domain, profile.encode())


def _build_profile(name: str, own_number: str, row: Row) -> Profile:
    return Profile("" if own_number == name else own_number, read_display_name(row.get("display_name")))


def find_presented_number(name: str, own_number: str, tenant: TenantRecord) -> str:
    """Return the number that the workers present for a user with this result of `choose_public_number`, or ""."""
    return decode_profile(_build_profile(name, own_number, {}).encode(), name, tenant).number


def choose_public_number(name: str, row: Row, aliases: Iterable[str]) -> str:
    """Return a user's own public number, or "". The one in the `subscriber` row counts only while it is the user's."""
    numbers = [each for each in (name, *aliases) if is_public_number(each)]
    chosen = column_text(row.get("public_number"))
    return chosen if chosen in numbers else next(iter(numbers), "")


def parse_tenant(row: Row) -> TenantRecord:
    """Return the tenant in a row, which any tool may have written."""
    number = column_text(row["number"]).strip()
    return TenantRecord(
        read_display_name(row["name"]),
        number if is_public_number(number) else "",
        row["suspended"] in (1, "1"),
        _read_settings(row),
    )


def read_display_name(value: Any) -> str:
    """Return a stored name without the characters that would break a header."""
    return _CONTROL_CHARACTER.sub(" ", column_text(value))[:MAX_DISPLAY_NAME_CHARS].strip()


def read_domain(value: Any) -> str:
    """Return a stored domain in lower case and without a trailing dot."""
    return normalize_domain(column_text(value).encode()).decode()


def _read_settings(row: Row) -> str:
    return settings_text(row.get("settings"))[:_MAX_STORED_CHARS]  # a text that is cut short is reported as invalid


def settings_text(value: Any) -> str:
    """Return the column `settings` as text. PostgreSQL's driver parses it if an operator has given it the type JSON."""
    return orjson.dumps(value).decode() if isinstance(value, dict | list) else column_text(value)
