"""Keeps each public number with one user, because a carrier's call names no domain. Tenants may share extensions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import Final

from sqlalchemy import Connection

from proxy.features.auth.directory_records import is_public_number
from proxy.features.auth.trunk_values import is_number_block
from proxy.storage import schema
from workers.storage.aliases import UserAddress, address_in_row, read_rows_by_name

TAKEN_NUMBER_REMEDY: Final = "take it away there first, or force it"


def find_taken_number(connection: Connection, addresses: Collection[UserAddress]) -> tuple[UserAddress, str] | None:
    """Return one of these users or aliases whose number another user has in another domain, with the reason.

    Call this after writing them, so that a number that is twice in one batch counts too.
    """
    numbers = [each for each in addresses if is_public_number(each[0]) or is_number_block(each[0])]
    owners: dict[str, dict[str, UserAddress]] = defaultdict(dict)  # by number and domain
    users, aliases = schema.subscriber_table.c.username, schema.dbaliases_table.c.alias_username
    for column, prefix in ((users, ""), (aliases, "alias_")) if numbers else ():
        for rows in read_rows_by_name(connection, column, (name for name, _ in numbers)).values():
            for row in rows:
                name, domain = address_in_row(row, prefix)
                owners[name][domain] = address_in_row(row)
    for name, domain in reversed(numbers):
        if other := next((each for each in owners[name].values() if each != owners[name].get(domain)), None):
            return (name, domain), f"{name} belongs to {'@'.join(other)}"
    return None
