"""The SQL queries that find users by parts of their names and numbers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import ColumnElement, Connection, RowMapping, and_, false, func, or_, select

from proxy.storage import schema
from workers.storage.aliases import UserAddress, address_in_row, column_text, has_table
from workers.storage.directory_rows import read_domain
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, build_substring_condition, in_tenant

_users: Final = schema.subscriber_table.c
_aliases: Final = schema.dbaliases_table.c
_tenants: Final = schema.tenants_table.c

Condition = ColumnElement[bool]


def read_users(connection: Connection, tenant: str, conditions: Sequence[Condition], limit: int) -> list[RowMapping]:
    """Return any `limit` rows that meet all conditions, sorted by name. An empty tenant stands for all.

    With ORDER BY, the database would read the whole table in the order of its index, which takes five times as long.
    """
    query = ALL_SUBSCRIBERS_QUERY.where(*in_tenant(_users.domain, tenant or None), *conditions)
    return sorted(connection.execute(query.limit(limit)).mappings(), key=address_in_row)


def read_next_users(
    connection: Connection, tenant: str, condition: Condition, after: str, limit: int
) -> Sequence[RowMapping]:
    """Return the first of a tenant's rows that meet a condition and follow the id `after`, by name."""
    query = ALL_SUBSCRIBERS_QUERY.where(*in_tenant(_users.domain, tenant), condition)
    if after:
        name, _, domain = after.rpartition("@")
        query = query.where(_users.username >= name, or_(_users.username > name, _users.domain > domain))
    return connection.execute(query.order_by(_users.username, _users.domain).limit(limit)).mappings().all()


def match_name(connection: Connection, word: str, domains: Sequence[str] = ()) -> Condition:
    """Return the condition that a word is in a user's name or display name, or that the user is in one of `domains`."""
    columns = [_users.username, *_keep_existing(connection, _users.display_name)]
    return or_(*(_contains(column, word) for column in columns), _users.domain.in_(domains) if domains else false())


def match_exact_names(names: Sequence[str]) -> Condition:
    """Return the condition that a user has one of these names."""
    return _users.username.in_(names)


def match_trunk_address(connection: Connection, host: str) -> Condition:
    """Return the condition that a user's source addresses or fixed contacts have this text."""
    columns = _keep_existing(connection, _users.addresses, _users.contacts)
    return or_(false(), *(_contains(column, host) for column in columns))


def match_own_setting(connection: Connection, names: Sequence[str]) -> Condition:
    """Return a condition that every user with an own value of one of these settings meets, and few others."""
    columns = _keep_existing(connection, _users.settings)
    return or_(false(), *(_contains(column, f'"{name}"') for column in columns for name in names))


def find_alias_owners(
    connection: Connection, tenant: str, names: Sequence[str], part: str, limit: int
) -> dict[UserAddress, str]:
    """Return the users with an alias that is one of `names` or contains `part`, each with that alias."""
    if not has_table(connection, schema.dbaliases_table):
        return {}
    condition = _contains(_aliases.alias_username, part) if part else _aliases.alias_username.in_(names)
    query = select(schema.dbaliases_table).where(condition, *in_tenant(_aliases.domain, tenant or None)).limit(limit)
    return {address_in_row(row): column_text(row["alias_username"]) for row in connection.execute(query).mappings()}


def find_tenants(connection: Connection, words: Sequence[str], numbers: Sequence[str], limit: int) -> dict[str, str]:
    """Return the names of the tenants, by domain, that have all words or one of the main numbers."""
    if not has_table(connection, schema.tenants_table):
        return {}
    has_words = and_(*(or_(_contains(_tenants.domain, word), _contains(_tenants.name, word)) for word in words))
    query = select(_tenants.domain, _tenants.name).where(or_(has_words, _tenants.number.in_(numbers)))
    rows = connection.execute(query.order_by(_tenants.domain).limit(limit))
    return {read_domain(domain): column_text(name) for domain, name in rows}


def count_users(connection: Connection, tenant: str) -> int:
    """Return the number of a tenant's users."""
    query = select(func.count()).select_from(schema.subscriber_table).where(*in_tenant(_users.domain, tenant or None))
    return int(connection.scalar(query) or 0)


def _contains(column: ColumnElement[Any], word: str) -> Condition:
    """Return a condition that ignores case. SQLite does so only for ASCII, so other words get their usual spellings."""
    spellings = {word} if word.isascii() else {word, word.lower(), word.title(), word.upper()}
    return or_(*(build_substring_condition(column, each) for each in sorted(spellings)))


def _keep_existing(connection: Connection, *columns: ColumnElement[Any]) -> list[ColumnElement[Any]]:
    """Return those optional columns that the table has. One that OpenSIPS has created lacks them."""
    with connection.execute(ALL_SUBSCRIBERS_QUERY.limit(0)) as result:
        existing = result.keys()
    return [column for column in columns if column.key in existing]
