"""A group of databases of one kind, and the selection of those that receive writes.

The `[storage] policy` setting has three values. With `failover`, the first available database is
used, with failback as soon as an earlier one recovers. With `parallel`, all available databases are
written to, and reads go to the first. `round-robin` is like `failover` but rotates reads, for
databases that replicate among themselves.

A database that was down or unused is compared with the in-memory table before it counts as in sync.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

from proxy.shm.table_integrity import set_lacks_stored_records
from workers.runtime.logs import Log
from workers.storage.circuit_breaker import DatabaseUnavailable, MonitoredDatabase
from workers.storage.mirrored_table import RECORDS_PER_TABLE_SCAN_BATCH, MirroredTable


class MirroredDatabase:
    """One database together with the objects that copy in-memory tables to it (its mirrors)."""

    def __init__(self, database: MonitoredDatabase, mirrors: list[MirroredTable[Any]]) -> None:
        self.database = database
        self.mirrors = mirrors

    @property
    def pending_write_count(self) -> int:
        """The number of records that have yet to be written to this database."""
        return sum(len(mirror.keys_to_write) for mirror in self.mirrors)

    @property
    def is_up_to_date(self) -> bool:
        """True if this database is in sync with all in-memory tables and no writes are pending."""
        return all(mirror.is_in_sync and not mirror.is_loading and not mirror.keys_to_write for mirror in self.mirrors)

    @property
    def is_unusable(self) -> bool:
        """True if this database is down, or is read-only when it needs to be written to.

        A read-only database is usable only if no in-memory table is mirrored to it.
        """
        database = self.database
        return bool(database.breaker.consecutive_failure_count or (database.is_read_only and self.mirrors))

    def does_write_failure_disable_database(self, mirrored_table: MirroredTable[Any]) -> bool:
        """Return True if a failure to write the table of `mirrored_table` must take this database out of use.

        A failed write of dialogs does so only if the whole database is down or read-only. A failed
        write of any table whose mirror sets `is_required_for_database_health` always does.
        """
        return mirrored_table.is_required_for_database_health or self.is_unusable


class DatabaseFailoverGroup:
    """A set of alternative databases for the same tables, in order of preference.

    The group selects which of them receive writes: the first available one, or all in parallel
    mode.
    """

    def __init__(
        self, mirrored_databases: list[MirroredDatabase], failover_policy: str, log: Log, loaded_tables: set[int]
    ) -> None:
        self.mirrored_databases = mirrored_databases
        self.failover_policy = failover_policy
        self.log = log
        # ids of the tables that have been loaded from any database
        self.loaded_tables = loaded_tables
        self.active_databases: list[MirroredDatabase] = []

    def mirrors_any_table(self, tables: set[int]) -> bool:
        """Return True if any of these in-memory tables is stored in this group's databases."""
        return any(mirror.table_id in tables for store in self.mirrored_databases for mirror in store.mirrors)

    @property
    def is_down(self) -> bool:
        """True if no database of this failover group can be used, because each is down or read-only."""
        return all(store.is_unusable for store in self.mirrored_databases)

    def databases_by_preference(self) -> list[MirroredDatabase]:
        """Return the databases in the order in which they should be tried."""
        return self.mirrored_databases

    def select_active_databases(self) -> None:
        """Choose the databases that receive writes and sync them with the in-memory tables."""
        active: list[MirroredDatabase] = []
        for store in self.databases_by_preference():
            if store.database.is_writable() and self._try_activate(store):
                active.append(store)
                if self.failover_policy != "parallel":
                    break
        for store in self.mirrored_databases:
            if store not in active and active and self.failover_policy != "parallel":
                for mirror in store.mirrors:
                    mirror.stop_writing_to_database()
        self.active_databases = active
        if not active:
            self._load_from_read_only_database()

    def _load_from_read_only_database(self) -> None:
        """Load the in-memory tables from a read-only database if no writable one is available at startup."""
        for store in self.mirrored_databases:
            if not store.database.is_read_only or not store.database.is_available():
                continue
            for mirror in store.mirrors:
                is_needed = mirror.table_id not in self.loaded_tables and not mirror.is_loading
                if is_needed and mirror.next_sync_attempt_at <= time.monotonic():
                    with suppress(DatabaseUnavailable):
                        self._load_table_from_database(mirror)

    def _load_table_from_database(self, mirror: MirroredTable[Any]) -> None:
        try:
            changed = mirror.reconcile_with_database()
        except DatabaseUnavailable:
            mirror.discard_cached_database_state()
            raise
        if not mirror.is_loading:
            self._on_table_loaded(mirror, changed)

    def continue_loads(self) -> bool:
        """Run one step of each background load; return True if there was any."""
        loads = [(store, mirror) for store in self.mirrored_databases for mirror in store.mirrors if mirror.is_loading]
        for store, mirror in loads:
            try:
                mirror.continue_load()
                has_batch = len(mirror.keys_to_write) >= RECORDS_PER_TABLE_SCAN_BATCH or not mirror.is_loading
                if has_batch and store in self.active_databases:
                    mirror.flush()
            except DatabaseUnavailable:
                mirror.discard_cached_database_state()
                self.active_databases = [other for other in self.active_databases if other is not store]
            else:
                if not mirror.is_loading:
                    self._on_table_loaded(mirror, mirror.loaded_record_count)
        return bool(loads)

    def _on_table_loaded(self, mirror: MirroredTable[Any], changed: int) -> None:
        self.loaded_tables.add(mirror.table_id)
        set_lacks_stored_records(mirror.table, False)
        names = {"table": mirror.table_name, "database": mirror.database_name}
        self.log.info("rows loaded", **names, records=changed)

    def _try_activate(self, store: MirroredDatabase) -> bool:
        for mirror in store.mirrors:
            if mirror.is_in_sync and store in self.active_databases:
                continue
            if mirror.next_sync_attempt_at > time.monotonic():
                continue
            try:
                self._sync_table_with_database(mirror)
            except DatabaseUnavailable:
                if store.does_write_failure_disable_database(mirror):
                    return False
        return True

    def _sync_table_with_database(self, mirror: MirroredTable[Any]) -> None:
        if not mirror.is_in_sync or mirror.is_loading:  # the rows that were read before an outage may be gone
            self._load_table_from_database(mirror)
        else:
            # first, because another node may have removed a pending contact
            mirror.poll_remote_changes()
            mirror.start_rescan()
        mirror.flush()
        mirror.next_sync_attempt_at = 0.0

    def continue_rescan(self) -> bool:
        """Run one step of rereading the databases after an outage; True if more remains."""
        has_more = False
        for store in self.active_databases:
            for mirror in store.mirrors:
                with suppress(DatabaseUnavailable):
                    has_more = (not mirror.is_loading and mirror.continue_rescan()) or has_more
        return has_more

    def poll_remote_changes(self, now: float) -> None:
        """Load the changes that other nodes have made in the databases that are in use.

        Each table is polled at its own interval.
        """
        for store in self.active_databases:
            for mirror in store.mirrors:
                if mirror.is_in_sync and now >= mirror.next_remote_change_poll_at:
                    mirror.next_remote_change_poll_at = now + mirror.remote_change_poll_interval_s
                    with suppress(DatabaseUnavailable):
                        mirror.poll_remote_changes()

    def flush(self, table_id: int, queued_until: int) -> bool:
        """Write the pending changes of an in-memory table to the databases that are in use.

        `queued_until` is the Unix time up to which all changes have been queued for writing.

        Return True if all databases in use now have the changes. In parallel mode, one working
        database is enough: failed databases are taken out of use and catch up later.
        """
        is_written = bool(self.active_databases)
        for store in self.active_databases:
            for mirror in store.mirrors:
                if mirror.table_id != table_id or not mirror.is_in_sync:
                    continue
                try:
                    mirror.flush()
                    mirror.mark_changes_persisted_until(queued_until)
                except DatabaseUnavailable:
                    is_written = is_written and not store.does_write_failure_disable_database(mirror)
        if is_written:
            return True
        working = [store for store in self.active_databases if not store.is_unusable]
        if working and self.failover_policy == "parallel":  # the failed databases catch up later
            self.active_databases = working
            return True
        return False
