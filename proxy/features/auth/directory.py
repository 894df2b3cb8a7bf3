"""Finds the user who has a name or number, and changes a user's settings.

Lookups read the shared directory. Only until that is filled, or if it has overflowed, do they query the database.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import orjson

from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.errors import RejectedWithoutDatabase
from proxy.features.auth.directory_records import (
    ALIAS_RECORD,
    NO_TENANT,
    PROFILE_RECORD,
    TENANT_NAME,
    TENANT_RECORD,
    USER_RECORD,
    DirectoryRecords,
    Profile,
    TenantRecord,
    ValuesByDomain,
    decode_profile,
    decode_tenant,
    is_public_number,
)
from proxy.features.auth.trunk_accounts import TrunkAccounts
from proxy.features.auth.user_settings import SettingValues
from proxy.limits.bounds import USER_DB_LOOKUP_TIMEOUT_SECONDS, USER_SETTINGS_CHANGE_TIMEOUT_SECONDS
from proxy.limits.counters import DIRECTORY_DATABASE_LOOKUPS
from proxy.storage.queries import FieldValues, QueryKind, QueryStatus

_MAX_NAME_CHARS: Final = 64  # the width of the columns
ANY_DOMAIN: Final = b"1"  # the last field of a query that is not restricted to its domain

StorageQuerySender = Callable[[int, FieldValues, AsyncOperation, float], None]


class DirectoryUnavailable(RejectedWithoutDatabase):
    """Raised when the database is needed and has failed. The request gets 503, so that it is not taken for a 404."""

    def __init__(self) -> None:
        super().__init__("User Database Unavailable", 503, b"Retry-After: 5\r\n")


class DirectoryEntry:
    """A row of the `subscriber` table. Without `[auth] use_domain`, its domain may be empty."""

    def __init__(self, name: str, domain: str, stored_settings: str) -> None:
        self.name = name
        self.domain = domain
        self.stored_settings = stored_settings


class UserDirectory:
    """One worker's access to the directory. Without `records`, as in the test kit, every lookup is a query."""

    def __init__(
        self, worker: WorkerContext, records: DirectoryRecords | None, send_query: StorageQuerySender, use_domain: bool
    ) -> None:
        self.worker = worker
        self.is_read_by_policy = True  # False if only the core uses it, which waits for no query
        self._records = records
        self._send_query = send_query
        self._use_domain = use_domain

    async def find_owner(self, number: str, domain: str) -> DirectoryEntry | None:
        """Return the user who has a name, alias or block in `domain`, or a public number in any local domain.

        A public number in several other domains has no owner. Raise DirectoryUnavailable if a query fails.
        """
        if not number or len(number) > _MAX_NAME_CHARS or not number.isprintable():
            return None
        aliases = await self._read(ALIAS_RECORD, number, domain)
        users = {} if domain in aliases else await self._read(USER_RECORD, number, domain)
        candidates = self._list_visible_domains(number, domain, aliases | users)
        if not candidates:
            trunks = self.worker.features.get(TrunkAccounts)
            return None if trunks is None else await self._select_by_block(number, domain, trunks.list_blocks(number))
        if (found_in := self._select_domain(number, candidates)) is None:
            return None
        if found_in not in aliases:
            return DirectoryEntry(number, found_in, users[found_in])
        name, _, owner_domain = aliases[found_in].rpartition("@")
        return await self.find_user(name, owner_domain)

    async def find_block_owner(self, number: str, domain: str, blocks: list[ValuesByDomain]) -> DirectoryEntry | None:
        """Return the owner of the first of a number's blocks that `domain` can see, unless a user has that number."""
        exact = await self._read(ALIAS_RECORD, number, domain) | await self._read(USER_RECORD, number, domain)
        if self._list_visible_domains(number, domain, exact):
            return None
        return await self._select_by_block(number, domain, blocks)

    async def _select_by_block(self, number: str, domain: str, blocks: list[ValuesByDomain]) -> DirectoryEntry | None:
        for owners in blocks:
            if candidates := self._list_visible_domains(number, domain, owners):
                if (found_in := self._select_domain(number, candidates)) is None:
                    return None
                name, _, owner_domain = owners[found_in].rpartition("@")
                return await self.find_user(name, owner_domain) if name else None
        return None

    async def find_user(self, name: str, domain: str) -> DirectoryEntry | None:
        """Return the user with an AoR, or None. Raise DirectoryUnavailable if a query fails."""
        return self._select_user(name, domain, await self._read(USER_RECORD, name, domain))

    async def find_tenant(self, domain: str) -> TenantRecord:
        """Return a domain's tenant, which is empty without a record. Raise DirectoryUnavailable if a query fails."""
        return decode_tenant((await self._read(TENANT_RECORD, TENANT_NAME, domain)).get(domain))

    async def find_profile(self, name: str, domain: str) -> Profile:
        """Return a user's public number and display name. Raise DirectoryUnavailable if a query fails."""
        profiles = await self._read(PROFILE_RECORD, name, domain)
        return self._select_profile(name, domain, profiles, await self.find_tenant(domain))

    @property
    def has_records(self) -> bool:
        """False if every lookup is a query."""
        return self._records is not None

    def is_complete(self) -> bool:
        """Return True if no lookup needs a query at present."""
        return self._records is not None and self._records.is_complete(self.worker.wall)

    def get_tenant(self, domain: str) -> TenantRecord | None:
        """Return what `find_tenant` would, or None if that needs a query."""
        tenants = self._get(TENANT_RECORD, TENANT_NAME, domain)
        return None if tenants is None else decode_tenant(tenants.get(domain))

    def get_profile(self, name: str, domain: str) -> Profile | None:
        """Return what `find_profile` would, or None if that needs a query."""
        profiles = self._get(PROFILE_RECORD, name, domain)
        is_e164 = len(name) > 0 and name[0] == "+" and is_public_number(name)  # which no main number replaces
        tenant = NO_TENANT if is_e164 else self.get_tenant(domain)
        return None if profiles is None or tenant is None else self._select_profile(name, domain, profiles, tenant)

    def get_user(self, name: str, domain: str) -> DirectoryEntry | None:
        """Return the user with an AoR without waiting; None if the directory lacks that user, or may be outdated."""
        users = self._get(USER_RECORD, name, domain)
        return None if users is None else self._select_user(name, domain, users)

    def get_alias_owner(self, alias: bytes, host: bytes) -> bytes | None:
        """Return the AoR of an alias's owner without waiting: b"" if it is no alias, and None if that is unknown.

        A public number is also an alias in its owner's domain, where a policy looks it up after `find_user`.
        """
        name, domain = alias.decode("utf-8", "replace"), host.decode("utf-8", "replace")
        owners = self._get(ALIAS_RECORD, name, domain)
        if owners is None:
            return None
        if not owners or domain in owners or not is_public_number(name):
            return owners.get(domain, "").encode()
        in_domain = [owner for owner in owners.values() if owner.endswith(f"@{domain}")]
        return in_domain[0].encode() if in_domain else b""

    async def store_settings(self, user: DirectoryEntry, changes: SettingValues) -> DirectoryEntry:
        """Write changed settings, and return the user as stored. Raise DirectoryUnavailable if that fails."""
        fields: FieldValues = [user.name.encode(), user.domain.encode(), orjson.dumps(changes)]
        rows = await self._query(QueryKind.CHANGE_USER_SETTINGS, fields, USER_SETTINGS_CHANGE_TIMEOUT_SECONDS)
        return DirectoryEntry(user.name, user.domain, (rows[0][0] or b"").decode())

    def _select_user(self, name: str, domain: str, users: ValuesByDomain) -> DirectoryEntry | None:
        domain = self._resolve_domain(domain, users)
        return DirectoryEntry(name, domain, users[domain]) if domain in users else None

    def _select_profile(self, name: str, domain: str, profiles: ValuesByDomain, tenant: TenantRecord) -> Profile:
        return decode_profile(profiles.get(self._resolve_domain(domain, profiles), ""), name, tenant)

    def _resolve_domain(self, domain: str, found: ValuesByDomain) -> str:
        """Return the domain whose value in `found` applies. Without `use_domain`, any domain's does."""
        return domain if self._use_domain or not found or domain in found else min(found)

    def _select_domain(self, number: str, candidates: list[str]) -> str | None:
        """Return the only domain that has a number; None, with a warning, if there are several."""
        if len(candidates) > 1:
            self.worker.log.warning("number belongs to several users", number=number, domains=", ".join(candidates))
        return candidates[0] if len(candidates) == 1 else None

    def _list_visible_domains(self, number: str, domain: str, found: ValuesByDomain) -> list[str]:
        """Return those domains in `found` that a lookup in `domain` may mean."""
        if not found:
            return []
        if domain and domain in found:
            return [domain]
        if not self._use_domain:
            return sorted(found)[:1]
        domains = self.worker.registrar.rules.domains
        return sorted([each for each in found if is_public_number(number) and domains.is_local_host(each.encode())])

    def _get(self, kind: bytes, name: str, domain: str) -> ValuesByDomain | None:
        return None if self._records is None else self._records.get(kind, name, domain, self.worker.wall)

    async def _read(self, kind: bytes, name: str, domain: str) -> ValuesByDomain:
        if (values := self._get(kind, name, domain)) is not None:
            return values
        self.worker.counters.add(DIRECTORY_DATABASE_LOOKUPS, 1)
        scope = ANY_DOMAIN if is_public_number(name) or not self._use_domain else None
        fields: FieldValues = [kind, name.encode("utf-8", "replace"), domain.encode("utf-8", "replace"), scope]
        rows = await self._query(QueryKind.READ_DIRECTORY, fields, USER_DB_LOOKUP_TIMEOUT_SECONDS)
        return {(row[0] or b"").decode(): (row[1] or b"").decode() for row in rows}

    async def _query(self, kind: int, fields: FieldValues, timeout_s: float) -> list[FieldValues]:
        pending = AsyncOperation()
        self._send_query(kind, fields, pending, timeout_s)
        result: Any = await pending
        if not result or result.status != QueryStatus.ANSWERED:
            raise DirectoryUnavailable
        rows: list[FieldValues] = result.rows
        return rows
