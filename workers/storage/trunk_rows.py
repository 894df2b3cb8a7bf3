"""Reads the users' source addresses and fixed contacts, the number blocks, and the suspended tenants."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from sqlalchemy import ColumnElement, Connection, Executable, Table, func, or_, select

from proxy.errors import SipherdError
from proxy.features.auth.directory_records import ALIAS_RECORD, TENANT_NAME, TENANT_RECORD, USER_RECORD, decode_tenant
from proxy.features.auth.trunk_values import SourceAddress, is_number_block, parse_source_address, split_list
from proxy.storage import schema
from workers.storage.aliases import UserAddress, address_in_row, column_text
from workers.storage.database import SqlSchemaMismatch
from workers.storage.database_set import DatabaseSet
from workers.storage.directory_rows import read_named_rows
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, read_user_flags

TRUNK_COLUMNS: Final = ("addresses", "contacts")
ROWS_PER_RANGE: Final = 5_000  # no index finds the few rows that matter, so each statement scans only this many

_users, _aliases = schema.subscriber_table.c, schema.dbaliases_table.c


class TrunkRow(NamedTuple):
    """The trunk columns of a `subscriber` row. Any tool may have written them, so the items may be invalid."""

    user: UserAddress
    addresses: list[str]
    contacts: list[str]
    is_suspended: bool


class BlockRow(NamedTuple):
    """An alias that is a number block, and its owner's AoR."""

    block: UserAddress
    owner: str


class TrunkConflict(SipherdError):
    """Raised when a user has a source address of another one."""

    def __init__(self, user: UserAddress, reason: str) -> None:
        super().__init__(reason)
        self.user = user


def read_trunk_lists(row: Mapping[Any, Any]) -> dict[str, list[str]]:
    """Return the source addresses and the fixed contacts in a `subscriber` row, by column."""
    return {column: split_list(column_text(row.get(column))) for column in TRUNK_COLUMNS}


def iter_all_trunks(databases: DatabaseSet) -> Iterator[list[TrunkRow]]:
    """Yield the users who have a source address or a fixed contact, after each range of rows."""
    sample = _fetch(databases, ALL_SUBSCRIBERS_QUERY.limit(1))
    conditions = [_users[column] != "" for column in TRUNK_COLUMNS if sample and column in sample[0]._fields]
    for id_range in _iter_id_ranges(databases, schema.subscriber_table) if conditions else ():
        rows = _fetch(databases, ALL_SUBSCRIBERS_QUERY.where(id_range, or_(*conditions)))
        yield [_parse_trunk(row._mapping) for row in rows]


def iter_all_blocks(databases: DatabaseSet) -> Iterator[list[BlockRow]]:
    """Yield the number blocks, after each range of rows."""
    query = select(schema.dbaliases_table).where(_aliases.alias_username.like("%*"))
    for id_range in _iter_id_ranges(databases, schema.dbaliases_table):
        rows = [row._mapping for row in _fetch(databases, query.where(id_range))]
        blocks = [BlockRow(address_in_row(row, "alias_"), "@".join(address_in_row(row))) for row in rows]
        yield [row for row in blocks if is_number_block(row.block[0])]


def read_named_trunks(databases: DatabaseSet, names: Sequence[str]) -> list[TrunkRow]:
    """Return the users with these names, in any domain."""
    try:
        return [_parse_trunk(row.columns) for row in read_named_rows(databases, USER_RECORD, names)]
    except SqlSchemaMismatch:  # the policy may have the passwords
        return []


def read_named_blocks(databases: DatabaseSet, names: Sequence[str]) -> list[BlockRow]:
    """Return the blocks with these names, in any domain."""
    rows = read_named_rows(databases, ALIAS_RECORD, names) if names else []
    return [BlockRow((row.name, row.domain), row.value) for row in rows]


def read_suspended_domains(databases: DatabaseSet) -> set[str]:
    """Return the domains of the suspended tenants."""
    tenants = read_named_rows(databases, TENANT_RECORD, [TENANT_NAME])
    return {row.domain for row in tenants if decode_tenant(row.value).is_suspended}


def _iter_id_ranges(databases: DatabaseSet, table: Table) -> Iterator[ColumnElement[bool]]:
    row_id, first = table.c.id, -1
    while True:
        ids = select(row_id).where(row_id > first).order_by(row_id).limit(ROWS_PER_RANGE).subquery()
        rows = _fetch(databases, select(func.max(ids.c.id), func.count()))
        last, count = rows[0] if rows else (0, 0)
        if count:
            yield row_id.between(first + 1, last)
        if count < ROWS_PER_RANGE:
            return
        first = last


def _fetch(databases: DatabaseSet, query: Executable) -> Sequence[Any]:
    try:
        return databases.fetch_rows(query)
    except SqlSchemaMismatch:  # `dbaliases` is optional, and so is `subscriber` if the policy has the passwords
        return []


def _parse_trunk(columns: Any) -> TrunkRow:
    lists = read_trunk_lists(columns)
    return TrunkRow(
        address_in_row(columns), lists["addresses"], lists["contacts"], read_user_flags(columns)["suspended"]
    )


def require_unique_addresses(connection: Connection, users: Collection[UserAddress]) -> None:
    """Raise TrunkConflict if an address of one of these users overlaps another user's."""
    query = select(_users.username, _users.domain, _users.addresses).where(_users.addresses != "")
    entries: list[tuple[SourceAddress, UserAddress]] = []
    for row in connection.execute(query).mappings():
        entries += [(address, address_in_row(row)) for address in parse_stored_addresses(row)]
    # Two networks are nested or apart, so in this order each one follows those that contain it.
    entries.sort(key=lambda entry: (entry[0].prefix, entry[0].network.version, entry[0].network))
    enclosing: list[tuple[SourceAddress, UserAddress]] = []
    for entry in entries:
        enclosing = [outer for outer in enclosing if outer[0].overlaps(entry[0])]
        for outer in enclosing:
            (address, user), (other_address, other_user) = (entry, outer) if entry[1] in users else (outer, entry)
            if user != other_user and user in users:
                owner = "@".join(other_user)
                taken = "belongs to" if address == other_address else f"overlaps {other_address} of"
                raise TrunkConflict(user, f"{address} {taken} {owner}")
        enclosing.append(entry)


def parse_stored_addresses(row: Mapping[Any, Any]) -> Iterator[SourceAddress]:
    """Yield the valid source addresses in a `subscriber` row."""
    for text in read_trunk_lists(row)["addresses"]:
        try:
            yield parse_source_address(text)
        except ValueError:
            continue
