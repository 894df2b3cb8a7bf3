"""Keeps the user directory (proxy/features/auth/directory_records.py) equal to the database.

It reads the tables once per `cache_ttl`, and the names of a known change at once. `UserWatch` reports those of SQL.
All of that runs in the storage process's main loop, so an older read never overwrites a newer one.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import orjson

from proxy.errors import ShmError
from proxy.features.auth.directory_records import (
    ALIAS_RECORD,
    CREDENTIALS_RECORD,
    PROFILE_RECORD,
    STATE_KEY,
    TENANT_NAME,
    TENANT_RECORD,
    USER_RECORD,
    DirectoryRecords,
    DirectoryState,
    ValuesByDomain,
    is_public_number,
)
from proxy.features.auth.directory_results import encode_credentials
from proxy.features.auth.trunk_records import TRUNK_KEY_PREFIX
from proxy.features.auth.user_queries import SubscriberQuery
from proxy.registrar.domains import normalize_domain
from proxy.shm.batch_scan import iter_batches
from proxy.shm.node_health import publish_health_value
from proxy.storage.queries import StorageQuery
from workers.runtime.child import ChildProcessContext
from workers.runtime.user_directory import (
    DIRECTORY_BACKLOG_KEY,
    is_directory_in_use,
    open_directory_records,
    open_trunk_records,
)
from workers.storage.aliases import UserAddress
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected
from workers.storage.database_set import DatabaseSet
from workers.storage.directory_rows import ROWS_PER_PAGE, DirectoryRow, read_domain, read_named_rows, read_page
from workers.storage.directory_writes import FULL_READ_INTERVAL_SHARE, try_write_record
from workers.storage.mirror import default_sip_domain
from workers.storage.query_handlers import SubscriberRead, subscriber_row_to_fields
from workers.storage.row_writer import split_into_write_chunks
from workers.storage.trunk_loader import TrunkLoader
from workers.system.clocks import wall_ms
from workers.tables.users import reserve_disk_space

_RETRY_INTERVAL_AFTER_REJECTION_S: Final = 2.0
_DEMAND_CHECK_INTERVAL_S: Final = 0.2
_RETRY_INTERVAL_S: Final = 0.5
_MAX_SHARE_WITHOUT_TRUNKS: Final = 0.9  # of the capacity, because workers cannot ask the database for a trunk
_MAX_CHANGED_NAMES: Final = 5_000  # beyond this, the tables are read in full instead


class DirectoryLoader:
    """The only writer of the user directory. It copies users only while workers use them, but trunks always.

    `credential_reads` gets each user's row whose credentials workers can use from now on.
    """

    def __init__(
        self, process_context: ChildProcessContext, databases: DatabaseSet, credential_reads: deque[SubscriberRead]
    ) -> None:
        self._credential_reads = credential_reads
        self._process_context, self._databases = process_context, databases
        self._changed: set[UserAddress] = set()
        self._maybe_revoked: set[UserAddress] = set()  # those of them whose password may have changed
        self._full_read: Iterator[None] | None = None
        self._confirmed: set[int] | None = None  # during a full read: the hashes of the keys and domains that exist
        self._overflowed_kinds: set[bytes] = set()  # since the start of the last full read
        self._full_read_at = self._demand_check_at = self._retry_at = 0.0
        self._logged_error = ""
        trunk_records = open_trunk_records(process_context, for_writing=True)
        self._trunks = None if trunk_records is None else TrunkLoader(process_context, databases, trunk_records)
        self._has_disk_space = False

    def on_refresh_request(self, query: StorageQuery) -> None:
        """Note the names and domains in a query's fields as changed. Without any, read the tables in full."""
        texts = [(field or b"").decode("utf-8", "replace") for field in query.fields]
        if texts:
            self.mark_changed(zip(texts[::2], texts[1::2], strict=False))
        else:
            self.restart_full_read()

    def mark_changed(self, addresses: Iterable[UserAddress], has_same_password: bool = False) -> None:
        """Mark users or aliases to be read again by the next `apply_changes`.

        If the database fails before that, the users lose their credentials, unless `has_same_password` is set.
        """
        marked = set(addresses)
        self._changed |= marked
        if not has_same_password:
            self._maybe_revoked |= marked
        if len(self._changed) > _MAX_CHANGED_NAMES:
            self._clear_marks()
            self.restart_full_read()

    def _clear_marks(self) -> None:
        self._changed.clear()
        self._maybe_revoked.clear()

    def restart_full_read(self) -> None:
        """Read the tables again from their first rows."""
        if self._trunks is not None:
            self._trunks.schedule_full_read(0.0)
        self._restart_directory_read()

    def _restart_directory_read(self) -> None:
        self._full_read, self._confirmed, self._full_read_at = None, None, 0.0

    def apply_changes(self) -> None:
        """Read the changed names now. If the database fails, they stay in the backlog."""
        if not self._changed:
            return
        try:
            records = self._open_if_in_use()
            for chunk in split_into_write_chunks(sorted(self._changed)):
                if records is not None:
                    self._read_addresses(records, chunk)
                if self._trunks is not None and self._reserve_disk_space():
                    self._trunks.read_changed(chunk)
            self._clear_marks()
        except (DatabaseUnavailable, SqlStatementRejected) as error:
            self._on_failure(error)
            self._drop_changed_credentials()
        indicators = self._process_context.tables.periodic_task_runs
        publish_health_value(indicators, DIRECTORY_BACKLOG_KEY, len(self._changed))

    def _drop_changed_credentials(self) -> None:
        """Keep an outage from prolonging a password that may have changed."""
        if (records := self._open_if_in_use()) is not None:
            for name, domain in self._maybe_revoked:
                _write(records, records.build_key(CREDENTIALS_RECORD, name, read_domain(domain)), None)

    def tick(self, now: float) -> bool:
        """Read the next page if one is due; return True if another one should follow at once."""
        if now < self._retry_at:
            return False
        self.apply_changes()
        try:
            if self._trunks is not None and self._reserve_disk_space() and self._trunks.continue_full_read(now):
                return True
        except (DatabaseUnavailable, SqlStatementRejected) as error:
            self._on_failure(error)
            return False
        if self._full_read is None and now < min(self._full_read_at, self._demand_check_at):
            return False
        self._demand_check_at = now + _DEMAND_CHECK_INTERVAL_S
        if (records := self._open_if_in_use()) is None:
            self._restart_directory_read()
            self._retry_at = self._demand_check_at
            return False
        try:
            return self._read_next_page(records, now)
        except (DatabaseUnavailable, SqlStatementRejected) as error:
            self._on_failure(error)
            if self._full_read is not None:
                self._restart_directory_read()
            return False

    def _open_if_in_use(self) -> DirectoryRecords | None:
        """Return the directory, or None if the policy does not use it."""
        records = open_directory_records(self._process_context)
        if records is None or (is_directory_in_use(self._process_context) and self._reserve_disk_space()):
            return records
        _write(records, STATE_KEY, None)  # the records become outdated from now on
        return None

    def _reserve_disk_space(self) -> bool:
        """Return True if the whole file is allocated. Otherwise the workers keep querying the database."""
        try:
            if not self._has_disk_space and (table := self._process_context.tables.user_directory) is not None:
                reserve_disk_space(table)
                self._has_disk_space = True
        except OSError as error:
            self._log_once(error)
        return self._has_disk_space

    def _on_failure(self, error: Exception) -> None:
        is_rejected = isinstance(error, SqlStatementRejected)  # an outage is logged elsewhere
        self._retry_at = time.monotonic() + (_RETRY_INTERVAL_AFTER_REJECTION_S if is_rejected else _RETRY_INTERVAL_S)
        if is_rejected:
            self._log_once(error)

    def _log_once(self, error: Exception) -> None:
        if str(error) != self._logged_error:
            self._logged_error = str(error)
            self._process_context.log.error("user directory not loaded", reason=error)

    def _read_next_page(self, records: DirectoryRecords, now: float) -> bool:
        if self._full_read is None and now >= self._full_read_at:
            self._full_read = self._read_everything(records)
            self._full_read_at = now + self._process_context.config.auth.cache_ttl * FULL_READ_INTERVAL_SHARE
        for _ in self._full_read or ():
            return True
        self._full_read = None
        return False

    def _read_everything(self, records: DirectoryRecords) -> Iterator[None]:
        """Copy the tables and remove all other records, a page per step."""
        started_at, previous = time.time(), records.read_state()
        if previous is None:  # reserves the room for this record
            _write(records, STATE_KEY, DirectoryState(0, True, records.use_domain))
        self._confirmed = confirmed = set[int]()
        self._overflowed_kinds = set()
        for kind in (TENANT_RECORD, USER_RECORD, ALIAS_RECORD):
            yield from self._copy_table(records, kind, confirmed)
        for batch in iter_batches(records.table.scan, ROWS_PER_PAGE):
            for key, payload in batch:
                values = {} if key == STATE_KEY or key.startswith(TRUNK_KEY_PREFIX) else orjson.loads(payload)
                kept = {domain: value for domain, value in values.items() if hash((key, domain)) in confirmed}
                if kept != values:
                    self._store(records, key, kept)
            yield
        self._confirmed, self._logged_error = None, ""
        self._write_state(records, DirectoryState(started_at, True, records.use_domain))

    def _copy_table(self, records: DirectoryRecords, kind: bytes, confirmed: set[int]) -> Iterator[None]:
        last_id = -1
        while rows := read_page(self._databases, kind, last_id):
            for row in rows:
                for each_kind, value in self._list_values(records, kind, row):
                    key = self._confirm(records, each_kind, row)
                    if (values := records.read(key)).get(row.domain) != value:
                        self._store(records, key, values | {row.domain: value})
            users = {row.profile_of for row in rows if row.profile_of}
            unread = [x for x in users if hash((records.build_key(PROFILE_RECORD, *x), x[1])) not in confirmed]
            self._read_records(records, PROFILE_RECORD, unread)
            if len(rows) < ROWS_PER_PAGE:
                return
            last_id = rows[-1].id
            yield

    def _read_addresses(self, records: DirectoryRecords, addresses: Iterable[UserAddress]) -> None:
        normalized = [(name, normalize_domain(domain.encode()).decode()) for name, domain in addresses]
        self._read_records(records, TENANT_RECORD, [each for each in normalized if each[0] == TENANT_NAME])
        named = [each for each in normalized if each[0] != TENANT_NAME]
        owners = _list_owners(records, named)
        self._changed.update(owners)  # if the database fails soon, the aliases no longer lead to their old owners
        for kind in (USER_RECORD, ALIAS_RECORD):
            self._read_records(records, kind, named)
        owners |= _list_owners(records, named)
        for chunk in split_into_write_chunks(sorted(owners.union(named))):
            self._read_records(records, PROFILE_RECORD, chunk)

    def _read_records(self, records: DirectoryRecords, kind: bytes, addresses: Sequence[UserAddress]) -> None:
        if not addresses:
            return
        names, domains = sorted({name for name, _ in addresses}), {domain for _, domain in addresses}
        # Every tenant may have these names.
        is_one_domain = len(domains) == 1 and records.use_domain and not any(map(is_public_number, names))
        found: dict[bytes, ValuesByDomain] = defaultdict(dict)
        kinds = (kind, CREDENTIALS_RECORD) if kind == USER_RECORD else (kind,)
        found |= {records.build_key(each, *address): {} for address in addresses for each in kinds}
        for row in read_named_rows(self._databases, kind, names, min(domains) if is_one_domain else None):
            for each_kind, value in self._list_values(records, kind, row):
                found[self._confirm(records, each_kind, row)][row.domain] = value
        for key, values in found.items():
            if values != records.read(key):
                self._store(records, key, values)

    def _list_values(self, records: DirectoryRecords, kind: bytes, row: DirectoryRow) -> list[tuple[bytes, str]]:
        """Return the kind and the value of each record that a row has a part in. Note credentials that are new."""
        auth = self._process_context.config.auth
        if kind != USER_RECORD or not auth.enabled:
            return [(kind, row.value)]
        fields, domain = subscriber_row_to_fields([*row.columns], [*row.columns.values()]), row.domain.encode()
        realm = auth.realm.encode() or domain or normalize_domain(default_sip_domain(self._process_context))
        query = SubscriberQuery(fields[0] or b"", realm, domain, calculate_ha1=auth.calculate_ha1)
        credentials = encode_credentials(query, [fields])
        if credentials != records.read(records.build_key(CREDENTIALS_RECORD, row.name, row.domain)).get(row.domain):
            self._credential_reads.append((wall_ms(), [fields]))
        return [(kind, row.value), (CREDENTIALS_RECORD, credentials)]

    def _confirm(self, records: DirectoryRecords, kind: bytes, row: DirectoryRow) -> bytes:
        """Return the key of a row, and protect the row from the removal at the end of a running full read."""
        key = records.build_key(kind, row.name, row.domain)
        if self._confirmed is not None:
            self._confirmed.add(hash((key, row.domain)))
        return key

    def _store(self, records: DirectoryRecords, key: bytes, values: ValuesByDomain) -> None:
        """Write a record. If it does not fit, make workers ask the database for every name that they do not find."""
        table = records.table
        has_room = table.count < table.capacity * _MAX_SHARE_WITHOUT_TRUNKS or not values or records.read(key)
        if has_room and try_write_record(table, key, values or None):
            return
        if not self._overflowed_kinds:
            self._process_context.log.warning("user directory is full", remedy="raise [auth] cache, and restart")
        if key[:1] not in self._overflowed_kinds:
            self._overflowed_kinds.add(key[:1])
            if (state := records.read_state()) is not None:
                self._write_state(records, state)
        _write(records, key, None)

    def _write_state(self, records: DirectoryRecords, state: DirectoryState) -> None:
        is_complete = state.is_complete and not self._overflowed_kinds
        has_all_tenants = state.has_all_tenants and TENANT_RECORD not in self._overflowed_kinds
        _write(records, STATE_KEY, state._replace(is_complete=is_complete, has_all_tenants=has_all_tenants))


def _list_owners(records: DirectoryRecords, aliases: Iterable[UserAddress]) -> set[UserAddress]:
    """Return the users who have one of these aliases as a public number, according to the directory."""
    keys = [records.build_key(ALIAS_RECORD, name, domain) for name, domain in aliases if is_public_number(name)]
    owners = (owner.rpartition("@") for key in keys for owner in records.read(key).values())
    return {(name, domain) for name, _, domain in owners}


def _write(records: DirectoryRecords, key: bytes, content: DirectoryState | None) -> None:
    """Write a record, or else remove it, which needs no room."""
    table = records.table
    if not try_write_record(table, key, content and tuple(content)) and not try_write_record(table, key, None):
        raise ShmError("the user directory cannot be written")
