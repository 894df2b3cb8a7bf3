"""Describes a committed change so that a server, or its peer, can tell when its database has it, and apply it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from hashlib import blake2b
from operator import attrgetter
from typing import Any, Final, NamedTuple

import orjson
from pydantic import BaseModel
from sqlalchemy import Connection

from proxy.storage import schema
from workers.provisioning.edits import MAX_EDITS_LOGGED_WITH_VALUES, Edit
from workers.provisioning.resources import API_RESOURCES_BY_NAME
from workers.provisioning.store import ChangedRecords
from workers.provisioning.tenant_store import TenantStore
from workers.provisioning.user_stores import AliasStore
from workers.settings.sections import Config
from workers.storage.aliases import column_text, find_rows, has_table
from workers.storage.directory_rows import settings_text
from workers.storage.gateway_accounts import PUBLIC_ACCOUNT_FIELDS, read_accounts
from workers.storage.query_handlers import read_user_flags
from workers.storage.rate_decks import list_revisions
from workers.storage.trunk_rows import read_trunk_lists

RECORDS_PER_MESSAGE: Final = 1_000  # a message must fit into a line of the control socket
_RECORDS_PER_PORTION: Final = 50  # a portion must fit into a message between nodes
_CREDENTIAL_COLUMNS: Final = ("password", "ha1", "ha1_sha256")

_Address = tuple[str, str]
# Returns the JSON-RPC response, or None if the server is not running.
CommandSender = Callable[[Config, str, dict[str, Any]], dict[str, Any] | None]


class Checksums(NamedTuple):
    """Checksums of changed records, which are the same in each database that has the change."""

    checksum: str = ""  # without users' profiles and gateways' accounts, so that a peer of release 1.4 can compare it
    profile_checksum: str = ""


class CommittedChange(BaseModel):
    """`ChangedRecords` as JSON. Unknown fields are ignored, so later versions can add some."""

    changed: list[_Address] = []
    removed: list[_Address] = []
    released: list[_Address] = []
    revoked: list[_Address] = []
    to_hang_up: list[_Address] = []
    tenants: list[str] = []
    edits: list[Edit] = []  # this and the next: only for the node that audits them
    erased: list[_Address] = []
    table: str = ""
    record_ids: list[str] = []  # in that table
    has_all_ids: bool = False
    checksum: str = ""  # this and the next: of the records in the database that was written
    profile_checksum: str = ""
    is_bulk: bool = False  # a part of a large import, which the peers find by themselves

    @classmethod
    def from_changes(cls, changes: ChangedRecords) -> CommittedChange:
        """Return all changes in one object. Many edits lose their values, which would flood the log."""
        has_values = len(changes.edits) <= MAX_EDITS_LOGGED_WITH_VALUES
        return cls.model_construct(
            changed=sorted(changes.changed_users_and_aliases),
            removed=sorted(changes.removed_users),
            released=sorted(changes.released_addresses),
            revoked=sorted(changes.revoked_addresses),
            to_hang_up=sorted(changes.addresses_to_hang_up),
            tenants=sorted(changes.tenants),
            edits=sorted(
                changes.edits if has_values else map(Edit.without_values, changes.edits), key=attrgetter("id")
            ),
            erased=sorted(changes.erased_users),
            table=changes.table,
            record_ids=sorted(changes.record_ids) if changes.table else [],
            has_all_ids=changes.has_all_ids,
        )

    def to_changes(self) -> ChangedRecords:
        """Return the changes in the form in which a server applies them."""
        addresses = map(set, (self.changed, self.removed, self.released, self.revoked, self.to_hang_up))
        changed, removed, released, revoked, to_hang_up = addresses
        others = self.table, set(self.record_ids), set(self.tenants), set(self.edits), set(self.erased)
        return ChangedRecords(changed, removed, released, revoked, to_hang_up, *others, self.has_all_ids)

    def split(self, size: int = _RECORDS_PER_PORTION) -> Iterator[CommittedChange]:
        """Yield portions with at most `size` items per list. Those that release addresses or end calls come last."""
        first = "changed", "removed", "tenants", "record_ids", "edits"
        second = "released", "revoked"
        is_small = all(len(getattr(self, name)) <= size for name in first)
        for names in (*([first + second] if is_small else [first, second]), ("to_hang_up", "erased")):
            lists = {name: getattr(self, name) for name in names}
            for start in range(0, max(map(len, lists.values())), size):
                fields = {name: items[start : start + size] for name, items in lists.items()}
                table = self.table if fields.get("record_ids") else ""
                has_all_ids = self.has_all_ids and len(self.record_ids) <= size
                yield CommittedChange.model_construct(None, **fields, table=table, has_all_ids=has_all_ids)

    def split_import(self, is_clustered: bool) -> Iterator[CommittedChange]:
        """Yield the portions in which this node applies all of an import, and then a sample that the peers confirm.

        Rows are replicated in no particular order, so a sample shows whether a large import has arrived.
        """
        edited = {edit.id for edit in self.edits}
        change = self.model_copy(update={"changed": [each for each in self.changed if "@".join(each) in edited]})
        for portion in change.split(RECORDS_PER_MESSAGE):
            yield portion.model_copy(update={"is_bulk": True})
        if is_clustered and self.edits:
            lists = {name: value[:_RECORDS_PER_PORTION] for name, value in change if isinstance(value, list)}
            yield change.model_copy(update=lists | {"edits": []})

    def compute_checksums(self, connection: Connection, config: Config) -> Checksums:
        """Return the checksums of the changed records in a database."""
        records: list[object] = []
        profiles = []
        has_aliases = bool(self.changed or self.removed) and has_table(connection, schema.dbaliases_table)
        addresses = (*self.changed, *self.removed)
        users = find_rows(connection, schema.subscriber_table, addresses)
        aliases = AliasStore(connection, config, ChangedRecords()).get_many(addresses) if has_aliases else {}
        for name, domain in addresses:
            if (row := users.get((name, domain))) is not None:
                records += [name, read_user_flags(row), *(str(row.get(each) or "") for each in _CREDENTIAL_COLUMNS)]
                if settings := settings_text(row.get("settings")):  # else the checksum is that of older versions
                    records.append(settings)
                if any((lists := read_trunk_lists(row)).values()):
                    records.append(lists)
                profiles += [column_text(row.get(each)) for each in ("display_name", "public_number")]
            if has_aliases:
                records.append(aliases.get((name, domain)))
        records += map(TenantStore(connection, config, ChangedRecords()).get, self.tenants)
        if self.table == schema.rate_decks_table.name:
            records += (revision and revision.id for revision in map(list_revisions(connection).get, self.record_ids))
        for resource in API_RESOURCES_BY_NAME.values():
            if resource.store_class.table_name == self.table:
                found = map(resource.store_class(connection, config, ChangedRecords()).get, self.record_ids)
                records += (each and {x: each[x] for x in each if x not in PUBLIC_ACCOUNT_FIELDS} for each in found)
        if self.table == schema.dr_gateways_table.name:
            accounts = read_accounts(connection)
            profiles += [repr(accounts.get(name)) for name in self.record_ids]
        return Checksums(*(blake2b(orjson.dumps(each), digest_size=16).hexdigest() for each in (records, profiles)))

    def has_checksums(self, found: Checksums) -> bool:
        """Return True if a database with these checksums has the change."""
        return found.checksum == self.checksum and self.profile_checksum in ("", found.profile_checksum)
