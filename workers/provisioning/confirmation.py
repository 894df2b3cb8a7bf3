"""Describes a committed change so that a server, or its peer, can tell when its database has it, and apply it."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

import orjson
from pydantic import BaseModel
from sqlalchemy import Connection, inspect

from workers.provisioning.resources import API_RESOURCES_BY_NAME
from workers.provisioning.store import ChangedRecords
from workers.provisioning.user_stores import AliasStore
from workers.settings.sections import Config
from workers.storage import subscribers
from workers.storage.directory_rows import settings_text
from workers.storage.query_handlers import read_user_flags
from workers.storage.trunk_rows import read_trunk_lists

_RECORDS_PER_PORTION: Final = 50  # a portion must fit into a message between nodes
_CREDENTIAL_COLUMNS: Final = ("password", "ha1", "ha1_sha256")

_Address = tuple[str, str]


class CommittedChange(BaseModel):
    """`ChangedRecords` as JSON. Unknown fields are ignored, so later versions can add some."""

    changed: list[_Address] = []
    removed: list[_Address] = []
    released: list[_Address] = []
    revoked: list[_Address] = []
    to_hang_up: list[_Address] = []
    table: str = ""
    record_ids: list[str] = []  # in that table
    checksum: str = ""  # of the records in the database that was written

    @classmethod
    def from_changes(cls, changes: ChangedRecords) -> CommittedChange:
        """Return all changes in one object."""
        return cls(
            changed=sorted(changes.changed_users_and_aliases),
            removed=sorted(changes.removed_users),
            released=sorted(changes.released_addresses),
            revoked=sorted(changes.revoked_addresses),
            to_hang_up=sorted(changes.addresses_to_hang_up),
            table=changes.table,
            record_ids=sorted(changes.record_ids) if changes.table else [],
        )

    def to_changes(self) -> ChangedRecords:
        """Return the changes in the form in which a server applies them."""
        addresses = map(set, (self.changed, self.removed, self.released, self.revoked, self.to_hang_up))
        changed, removed, released, revoked, to_hang_up = addresses
        return ChangedRecords(changed, removed, released, revoked, to_hang_up, self.table, set(self.record_ids))

    def split(self) -> Iterator[CommittedChange]:
        """Yield portions that are small enough for a peer. Those that release addresses or end calls come last."""
        for names in (("changed", "removed", "record_ids"), ("released", "revoked"), ("to_hang_up",)):
            lists = {name: getattr(self, name) for name in names}
            for start in range(0, max(map(len, lists.values())), _RECORDS_PER_PORTION):
                fields = {name: items[start : start + _RECORDS_PER_PORTION] for name, items in lists.items()}
                yield CommittedChange(**fields, table=self.table if fields.get("record_ids") else "")

    def compute_checksum(self, connection: Connection, config: Config) -> str:
        """Return a checksum of the changed records that is the same in each database that has the change."""
        records: list[object] = []
        has_aliases = bool(self.changed or self.removed) and inspect(connection).has_table(AliasStore.table_name)
        for name, domain in (*self.changed, *self.removed):
            if (row := subscribers.find_user(connection, name, domain)) is not None:
                records += [name, read_user_flags(row), *(str(row.get(each) or "") for each in _CREDENTIAL_COLUMNS)]
                if settings := settings_text(row.get("settings")):  # else the checksum is that of older versions
                    records.append(settings)
                if any((lists := read_trunk_lists(row)).values()):
                    records.append(lists)
            if has_aliases:
                records.append(AliasStore(connection, config, ChangedRecords()).get(f"{name}@{domain}"))
        for resource in API_RESOURCES_BY_NAME.values():
            if resource.store_class.table_name == self.table:
                records += map(resource.store_class(connection, config, ChangedRecords()).get, self.record_ids)
        return blake2b(orjson.dumps(records), digest_size=16).hexdigest()
