"""Reads the table `dbaliases`, which shares one name space with the table `subscriber`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, Final

from sqlalchemy import (
    Column,
    ColumnElement,
    Connection,
    RowMapping,
    Select,
    Table,
    and_,
    bindparam,
    inspect,
    literal_column,
    select,
)

from proxy.registrar.domains import normalize_domain
from proxy.storage import schema
from proxy.storage.queries import encode_column_value
from workers.storage.query_handlers import build_domain_condition, domain_patterns, domain_sql_condition
from workers.storage.row_writer import split_into_write_chunks

UserAddress = tuple[str, str]  # name and normalized domain

_columns = schema.dbaliases_table.c
_ALIASES_OF_USER: Final = (
    select(schema.dbaliases_table)
    .where(_columns.username == bindparam("name"), build_domain_condition(_columns.domain))
    .order_by(_columns.id)
)


def column_text(value: Any) -> str:
    """Return a column value as a string, decoding it as UTF-8 if the column is binary."""
    return value if isinstance(value, str) else (encode_column_value(value) or b"").decode("utf-8", "replace")


def address_in_row(row: Mapping[Any, Any], prefix: str = "") -> UserAddress:
    """Return the user in a row or, with the column prefix "alias_", the alias."""
    domain = column_text(row[f"{prefix}domain"])
    return column_text(row[f"{prefix}username"]), normalize_domain(domain.encode()).decode()


def has_table(connection: Connection, table: Table) -> bool:
    """Return True if a table exists. A connection remembers those that it has found."""
    found: set[str] = connection.info.setdefault("existing_tables", set())
    if table.name not in found and inspect(connection).has_table(table.name):
        found.add(table.name)
    return table.name in found


def read_rows_by_name(
    connection: Connection, name_column: Column[Any], names: Iterable[str], is_locking: bool = False
) -> dict[str, list[RowMapping]]:
    """Return the ids and addresses of the users or aliases with these names, in any domain, by case-folded name.

    With `is_locking`, MySQL also returns what other transactions have written since this one began.
    """
    table, rows = name_column.table, defaultdict(list)
    if (wanted := sorted(set(names))) and has_table(connection, table):
        for chunk in split_into_write_chunks(wanted):
            for row in connection.execute(_select_addresses(name_column, is_locking), {"names": chunk}).mappings():
                rows[column_text(row[name_column.name]).casefold()].append(row)
    return rows


@cache
def _select_addresses(name_column: Column[Any], is_locking: bool) -> Select[Any]:
    columns = (column for column in name_column.table.c if column.name.endswith(("id", "username", "domain")))
    query = select(*columns).where(name_column.in_(bindparam("names", expanding=True)))
    return query.with_for_update(read=True) if is_locking else query


def find_rows(
    connection: Connection, table: Table, addresses: Iterable[UserAddress], prefix: str = ""
) -> dict[UserAddress, RowMapping]:
    """Return the rows of these users or, with the column prefix "alias_", aliases. Names are case-sensitive."""
    names_by_domain = defaultdict(set)
    for name, domain in addresses:
        names_by_domain[domain].add(name)
    rows: dict[UserAddress, RowMapping] = {}
    for domain, names in names_by_domain.items():
        for chunk in split_into_write_chunks(sorted(names)):
            result = connection.execute(_select_in_domain(table, prefix), {"names": chunk, **domain_patterns(domain)})
            for row in result.mappings():
                rows.setdefault((column_text(row[f"{prefix}username"]), domain), row)
    return rows


@cache
def _select_in_domain(table: Table, prefix: str) -> Select[Any]:
    name, domain = table.c[f"{prefix}username"], table.c[f"{prefix}domain"]
    is_wanted = name.in_(bindparam("names", expanding=True)) & build_domain_condition(domain)
    # With *, because other schema versions have other columns. The order is that of `find_user`.
    return select(literal_column("*")).select_from(table).where(is_wanted).order_by(name, domain)


def is_same_address(first: UserAddress, second: UserAddress, use_domain: bool) -> bool:
    """Return True if authentication treats two addresses as one."""
    return first == second if use_domain else first[0] == second[0]


def owned_by(user: UserAddress) -> ColumnElement[bool]:
    """Return the SQL condition for the aliases of a user."""
    return and_(_columns.username == user[0], domain_sql_condition(_columns.domain, user[1]))


def aliases_of(connection: Connection, user: UserAddress) -> list[UserAddress]:
    """Return the aliases of a user, the oldest first."""
    if not has_table(connection, schema.dbaliases_table):
        return []
    rows = connection.execute(_ALIASES_OF_USER, {"name": user[0], **domain_patterns(user[1])}).mappings()
    return [address_in_row(row, "alias_") for row in rows]
