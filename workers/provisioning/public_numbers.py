"""Keeps each public number with one owner, because a carrier's call names no domain. Tenants may share extensions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from sqlalchemy import Connection, bindparam, func, select

from proxy.features.auth.directory_records import is_public_number
from proxy.features.auth.trunk_values import is_number_block
from proxy.storage import schema
from workers.storage.aliases import UserAddress, address_in_row, column_text, has_table, read_rows_by_name
from workers.storage.directory_rows import read_domain
from workers.storage.row_writer import dialect_family, split_into_write_chunks

TAKEN_NUMBER_REMEDY: Final = "take it away there first, or force it"
_POSTGRESQL_LOCK_ID: Final = int.from_bytes(b"sipherd")

_tenants = schema.tenants_table.c
_MAIN_NUMBERS: Final = (
    select(_tenants.number, _tenants.domain).where(_tenants.number.in_(bindparam("names", expanding=True)))
).with_for_update()


def find_taken_number(connection: Connection, addresses: Collection[UserAddress]) -> tuple[UserAddress, str] | None:
    """Return one of these users or aliases whose number has another owner in another domain, with the reason.

    Call this after writing them, so that a number that is twice in one batch, or in two transactions, counts too.
    """
    numbers = [each for each in addresses if is_public_number(each[0]) or is_number_block(each[0])]
    if not numbers:
        return None
    owners = _read_owners(connection, [name for name, _ in numbers])
    tenants = _read_tenants(connection, [name for name, _ in numbers])
    for name, domain in reversed(numbers):
        holders = owners[name.removeprefix("+")]
        owner = holders.get((name, domain), (name, domain))
        if other := next((each for each in holders.values() if each != owner), None):
            return (name, domain), f"{name} belongs to {'@'.join(other)}"
        if others := tenants[name.removeprefix("+")] - {owner[1]}:
            return (name, domain), f"{name} is the main number of {min(others)}"
        if is_number_block(name) and (reason := _describe_covered_main_number(connection, name, owner[1])):
            return (name, domain), reason
    return None


def _describe_covered_main_number(connection: Connection, block: str, domain: str) -> str:
    """Return which other tenant's main number a block would take, because no closer name has it; or ""."""
    if not has_table(connection, schema.tenants_table):
        return ""
    query = select(_tenants.number, _tenants.domain).where(_tenants.number.startswith(f"+{block.strip('+*')}"))
    for number, tenant in connection.execute(query).all():
        owner = find_number_owner(connection, [column_text(number)], read_domain(tenant))
        if read_domain(tenant) != domain and owner.rpartition("@")[2] == domain:
            return f"{column_text(number)} in {block} is the main number of {read_domain(tenant)}"
    return ""


def find_number_owner(connection: Connection, names: list[str], domain: str) -> str:
    """Return the AoR of the user who has one of these names, or a block with it; or "".

    A public number is found in any domain, and any other name only in `domain`.
    """
    prefixes = (f"{name[:length]}*" for name in names for length in range(len(name), 0, -1))
    candidates = [*names, *filter(is_number_block, prefixes)]
    users, aliases = schema.subscriber_table.c.username, schema.dbaliases_table.c.alias_username
    owners = {
        address_in_row(row, prefix): "@".join(address_in_row(row))
        for column, prefix in ((users, ""), (aliases, "alias_"))
        for rows in read_rows_by_name(connection, column, candidates).values()
        for row in rows
    }
    for name in candidates:
        elsewhere = [owners[each] for each in sorted(owners) if each[0] == name and is_public_number(name.rstrip("*"))]
        if owner := owners.get((name, domain)) or next(iter(elsewhere), ""):
            return owner
    return ""


def describe_taken_main_number(connection: Connection, number: str, domain: str) -> str:
    """Return why a tenant cannot have the main number that was just written for it, or ""."""
    names = [number, *filter(is_number_block, (f"{number[:length]}*" for length in range(len(number), 0, -1)))]
    owners = _read_owners(connection, names)
    holders = next(filter(None, (owners[name.removeprefix("+")] for name in names)), {})  # the closest match counts
    if other := next((each for each in holders.values() if each[1] != domain), None):
        return f"{number} belongs to {'@'.join(other)}"
    others = _read_tenants(connection, [number])[number.removeprefix("+")] - {domain}
    return f"{number} is the main number of {min(others)}" if others else ""


def _read_owners(connection: Connection, numbers: list[str]) -> dict[str, dict[UserAddress, UserAddress]]:
    """Return the owner of each user and alias with one of these numbers, by the number without its +.

    This waits for other transactions that write these numbers: MySQL's locking read does, but not PostgreSQL's.
    """
    if dialect_family(connection.dialect) == "postgresql":
        connection.execute(select(func.pg_advisory_xact_lock(_POSTGRESQL_LOCK_ID)))
    owners: dict[str, dict[UserAddress, UserAddress]] = defaultdict(dict)
    users, aliases = schema.subscriber_table.c.username, schema.dbaliases_table.c.alias_username
    for column, prefix in ((users, ""), (aliases, "alias_")):
        for rows in read_rows_by_name(connection, column, _iter_spellings(numbers), is_locking=True).values():
            for row in rows:
                address = address_in_row(row, prefix)
                owners[address[0].removeprefix("+")][address] = address_in_row(row)
    return owners


def _read_tenants(connection: Connection, numbers: list[str]) -> dict[str, set[str]]:
    """Return the domains that have one of these main numbers, by the number without its +."""
    domains: dict[str, set[str]] = defaultdict(set)
    if has_table(connection, schema.tenants_table):
        for chunk in split_into_write_chunks([*_iter_spellings(numbers)]):
            for number, domain in connection.execute(_MAIN_NUMBERS, {"names": chunk}):
                domains[column_text(number).removeprefix("+")].add(read_domain(domain))
    return domains


def _iter_spellings(numbers: Iterable[str]) -> Iterator[str]:
    """Yield each number with and without +, because carriers send both. Too short a number needs its +."""
    for number in numbers:
        digits = number.removeprefix("+")
        yield f"+{digits}"
        if is_public_number(digits) or is_number_block(digits):
            yield digits
