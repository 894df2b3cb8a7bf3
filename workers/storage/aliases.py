"""Reads the table `dbaliases`, which shares one name space with the table `subscriber`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from sqlalchemy import Column, ColumnElement, Connection, RowMapping, and_, inspect, select

from proxy.registrar.domains import normalize_domain
from proxy.storage import schema
from proxy.storage.queries import encode_column_value
from workers.storage.query_handlers import domain_sql_condition
from workers.storage.row_writer import split_into_write_chunks

UserAddress = tuple[str, str]  # name and normalized domain

_columns = schema.dbaliases_table.c


def column_text(value: Any) -> str:
    """Return a column value as a string, decoding it as UTF-8 if the column is binary."""
    return value if isinstance(value, str) else (encode_column_value(value) or b"").decode("utf-8", "replace")


def address_in_row(row: RowMapping, prefix: str = "") -> UserAddress:
    """Return the user in a row or, with the column prefix "alias_", the alias."""
    domain = column_text(row[f"{prefix}domain"])
    return column_text(row[f"{prefix}username"]), normalize_domain(domain.encode()).decode()


def read_rows_by_name(
    connection: Connection, name_column: Column[Any], names: Iterable[str]
) -> dict[str, list[RowMapping]]:
    """Return the ids and addresses of the users or aliases with these names, in any domain, by case-folded name."""
    table, rows = name_column.table, defaultdict(list)
    query = select(*(column for column in table.c if column.name.endswith(("id", "username", "domain"))))
    if inspect(connection).has_table(table.name):
        for chunk in split_into_write_chunks(sorted(set(names))):
            for row in connection.execute(query.where(name_column.in_(chunk))).mappings():
                rows[column_text(row[name_column.name]).casefold()].append(row)
    return rows


def is_same_address(first: UserAddress, second: UserAddress, use_domain: bool) -> bool:
    """Return True if authentication treats two addresses as one."""
    return first == second if use_domain else first[0] == second[0]


def owned_by(user: UserAddress) -> ColumnElement[bool]:
    """Return the SQL condition for the aliases of a user."""
    return and_(_columns.username == user[0], domain_sql_condition(_columns.domain, user[1]))


def aliases_of(connection: Connection, user: UserAddress) -> list[UserAddress]:
    """Return the aliases of a user."""
    if not inspect(connection).has_table(schema.dbaliases_table.name):
        return []
    rows = connection.execute(select(schema.dbaliases_table).where(owned_by(user))).mappings()
    return [address_in_row(row, "alias_") for row in rows]
