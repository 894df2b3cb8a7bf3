"""Keeps the directory's trunk records (proxy/features/auth/trunk_records.py) equal to the database.

A network's record never lists a user whose own record lacks that network, whichever write a crash follows. So the next
read of that user can always find and remove what is outdated.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, TypeVar

from proxy.errors import ShmError
from proxy.features.auth.directory_records import TENANT_NAME
from proxy.features.auth.trunk_records import (
    BLOCK_KEY_PREFIX,
    SUMMARY_KEY,
    TENANT_KEY_PREFIX,
    TRUNK_KEY_PREFIX,
    USER_KEY_PREFIX,
    TrunkRecords,
    TrunkSummary,
    build_block_key,
    build_network_entry,
    build_network_key,
    build_user_record,
    summarize_block,
    summarize_user,
)
from proxy.features.auth.trunk_values import SourceAddress, is_number_block, parse_fixed_contact, parse_source_address
from proxy.limits.bounds import MAX_FIXED_CONTACTS, MAX_SOURCE_ADDRESSES
from proxy.limits.counters import TRUNK_VALUES_IGNORED
from proxy.registrar.domains import normalize_domain
from proxy.shm.batch_scan import iter_batches
from workers.runtime.child import ChildProcessContext
from workers.storage.aliases import UserAddress
from workers.storage.database_set import DatabaseSet
from workers.storage.directory_writes import FULL_READ_INTERVAL_SHARE, try_write_record
from workers.storage.trunk_rows import (
    BlockRow,
    TrunkRow,
    iter_all_blocks,
    iter_all_trunks,
    read_named_blocks,
    read_named_trunks,
    read_suspended_domains,
)

_RECORDS_PER_STEP: Final = 1_000
_RETRY_INTERVAL_S: Final = 2.0
_MAX_WARNINGS_PER_READ: Final = 20

ValueT = TypeVar("ValueT")


class TrunkLoader:
    """The only writer of the trunk records. Its methods let the errors of the database pass."""

    def __init__(self, process_context: ChildProcessContext, databases: DatabaseSet, records: TrunkRecords) -> None:
        self._process_context = process_context
        self._databases = databases
        self._records = records
        self._summary = records.read_summary()
        # since the start of the last full read: what has been stored, as a key and a domain, and its summary
        self._confirmed: set[tuple[bytes, str]] = set()
        self._confirmed_summary = TrunkSummary()
        self._warning_count = 0
        self._full_read: Iterator[None] | None = None
        self._full_read_at = 0.0

    def schedule_full_read(self, at: float) -> None:
        """Abandon a running full read, and start the next one at a monotonic time."""
        self._full_read, self._full_read_at = None, at

    def continue_full_read(self, now: float) -> bool:
        """Do one step of a full read, if one is due; return True unless it has ended."""
        if self._full_read is None and now >= self._full_read_at:
            self._full_read = self.read_everything()
            self._full_read_at = now + self._process_context.config.auth.cache_ttl * FULL_READ_INTERVAL_SHARE
        try:
            for _ in self._full_read or ():
                return True
        except Exception:
            self.schedule_full_read(now + _RETRY_INTERVAL_S)
            raise
        self._full_read = None
        return False

    def read_changed(self, addresses: Sequence[UserAddress]) -> None:
        """Read some users and aliases again."""
        addresses = [(name, normalize_domain(domain.encode()).decode()) for name, domain in addresses]
        if domains := [domain for name, domain in addresses if name == TENANT_NAME]:
            suspended = read_suspended_domains(self._databases)
            for domain in domains:
                self._store_suspension(domain, domain in suspended)
        names = sorted({name for name, _ in addresses})
        rows = {self._user_key(row.user): row for row in read_named_trunks(self._databases, names)}
        for user in addresses:
            self._store_trunk(rows.get(self._user_key(user)) or TrunkRow(user, [], [], False))
        block_names = [*filter(is_number_block, names)]
        blocks = read_named_blocks(self._databases, block_names)
        for row in blocks:
            self._store_block(row)
        for name in block_names:
            self._write(build_block_key(name), {row.block[1]: row.owner for row in blocks if row.block[0] == name})

    def read_everything(self) -> Iterator[None]:
        """Copy all rows and remove all other records, in short steps between which `read_changed` may run."""
        started_at = time.time()
        self._confirmed, self._confirmed_summary, self._warning_count = set(), TrunkSummary(), 0
        for domain in read_suspended_domains(self._databases):
            self._store_suspension(domain, True)
        for trunks in iter_all_trunks(self._databases):
            for trunk in trunks:
                self._store_trunk(trunk)
            yield
        for blocks in iter_all_blocks(self._databases):
            for block in blocks:
                self._store_block(block)
            yield
        for batch in iter_batches(self._records.table.scan, _RECORDS_PER_STEP):
            for key, _ in batch:
                if key.startswith(TRUNK_KEY_PREFIX):
                    self._remove_if_unconfirmed(key.removeprefix(TRUNK_KEY_PREFIX))
            yield
        self._publish_summary(self._confirmed_summary._replace(read_at=started_at))

    def _remove_if_unconfirmed(self, key: bytes) -> None:
        if key.startswith(USER_KEY_PREFIX) and (key, "") not in self._confirmed:
            self._replace_user(key, "", [], [])
        elif key.startswith(TENANT_KEY_PREFIX) and (key, "") not in self._confirmed:
            self._write(key, None)
        elif key.startswith(BLOCK_KEY_PREFIX):
            owners = self._records.read(key) or {}
            self._write(key, {domain: aor for domain, aor in owners.items() if (key, domain) in self._confirmed})

    def _user_key(self, user: UserAddress) -> bytes:
        return self._records.build_user_key("@".join(user).encode("utf-8", "replace"))

    def _store_trunk(self, row: TrunkRow) -> None:
        key, aor = self._user_key(row.user), "@".join(row.user)
        addresses = [*self._parse(aor, row.addresses, parse_source_address, MAX_SOURCE_ADDRESSES)]
        contacts = (
            [] if row.is_suspended else [*self._parse(aor, row.contacts, parse_fixed_contact, MAX_FIXED_CONTACTS)]
        )
        if addresses or contacts:
            self._confirm(key, "", summarize_user(addresses, contacts))
        self._replace_user(key, aor, addresses, contacts)

    def _replace_user(self, key: bytes, aor: str, addresses: list[SourceAddress], contacts: list[str]) -> None:
        old_addresses, _, old_aor, *_ = self._records.read(key) or ([], [], aor)
        for address in map(parse_source_address, old_addresses):
            if address not in addresses or old_aor != aor:
                self._list_owner(address, old_aor, False)
        is_stored = self._write(key, build_user_record(aor, addresses, contacts))
        for address in addresses:
            self._list_owner(address, aor, is_stored)

    def _list_owner(self, address: SourceAddress, aor: str, is_listed: bool) -> None:
        key, entry = build_network_key(address), build_network_entry(address, aor)
        others = [each for each in self._records.read(key) or () if each != entry]
        self._write(key, sorted([*others, entry]) if is_listed else others)

    def _store_suspension(self, domain: str, is_suspended: bool) -> None:
        key = TENANT_KEY_PREFIX + domain.encode()
        if is_suspended:
            self._confirm(key, "", TrunkSummary(has_suspended_tenants=True))
        self._write(key, is_suspended)

    def _store_block(self, row: BlockRow) -> None:
        name, domain = row.block
        key = build_block_key(name)
        self._confirm(key, domain, summarize_block(name))
        self._write(key, (self._records.read(key) or {}) | {domain: row.owner})

    def _confirm(self, key: bytes, domain: str, summary: TrunkSummary) -> None:
        """Protect a row from the removal at the end of a full read, and make the workers look for it."""
        self._confirmed.add((key, domain))
        self._confirmed_summary = self._confirmed_summary.merge(summary)
        if (merged := self._summary.merge(summary)) != self._summary:
            self._publish_summary(merged)

    def _publish_summary(self, summary: TrunkSummary) -> None:
        if self._try_write(SUMMARY_KEY, tuple(summary)):
            self._summary = summary
        else:
            self._warn("user directory is full", remedy="raise [auth] cache, and restart")

    def _parse(self, aor: str, texts: list[str], parse: Callable[[str], ValueT], limit: int) -> Iterable[ValueT]:
        if len(texts) > limit:
            self._warn("invalid trunk value ignored", user=aor, reason=f"a list has more than {limit} items")
        for text in texts[:limit]:
            try:
                yield parse(text)
            except ValueError as error:
                self._warn("invalid trunk value ignored", user=aor, reason=str(error))

    def _write(self, key: bytes, content: object) -> bool:
        """Write a record, or remove it if it is empty. Return False if it did not fit; it is then removed too."""
        if self._try_write(key, content):
            return True
        self._warn("user directory is full", remedy="raise [auth] cache, and restart")
        if not self._try_write(key, None):
            raise ShmError("the user directory cannot be written")
        return False

    def _try_write(self, key: bytes, content: object) -> bool:
        return try_write_record(self._records.table, TRUNK_KEY_PREFIX + key, {"": content} if content else None)

    def _warn(self, event: str, **fields: str) -> None:
        context = self._process_context
        context.tables.process_table.counters(context.process_table_row).add(TRUNK_VALUES_IGNORED, 1)
        self._warning_count += 1
        if self._warning_count <= _MAX_WARNINGS_PER_READ:
            context.log.warning(event, **fields)
