"""Presents all databases of a node as one, with failover between them.

This resembles OpenSIPS' db_virtual module, but adds failback and loses no writes. If one of the
databases is a key-value store, it alone holds the registrations, and everything else is in SQL.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, Select
from sqlalchemy.sql.expression import Executable

from proxy.shm.change_reader import TableChange
from proxy.shm.table_ids import DIALOGS_TABLE_ID, LOCATION_TABLE_ID
from proxy.storage.backends import backend_for_url
from proxy.storage.modes import MIRRORED_TO_DB_MODES, NO_DB
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import Database, SqlStatementRejected
from workers.storage.dialog_mirror import DialogSqlMirror
from workers.storage.driver_statements import DriverRows
from workers.storage.kamailio_schema import has_kamailio_location_table
from workers.storage.key_value_mirror import KeyValueServerGroup, LocationKeyValueMirror
from workers.storage.location_mirror import LocationSqlMirror
from workers.storage.mirror import unix_time_to_record_version
from workers.storage.mirrored_table import MirroredTable
from workers.storage.record_store import store_class_for_url
from workers.storage.store_group import DatabaseFailoverGroup, MirroredDatabase

# margin, because a change gets its version before it is committed and queued
MAX_CHANGE_QUEUEING_DELAY_S: Final = 60

ResultT = TypeVar("ResultT")


class DatabaseSet:
    """All databases of a node, used as one with failover in the order of their configured URLs."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        settings = process_context.config.storage
        self.process_context = process_context
        self.failover_policy = settings.policy
        self.loaded_tables: set[int] = set()
        self.databases: list[Database] = []  # SQL databases only
        self.mirrored_databases: list[MirroredDatabase] = []
        key_value_stores: list[MirroredDatabase] = []
        is_shared = any(map(backend_for_url, settings.urls))
        counters = process_context.tables.process_table.counters(process_context.process_table_row)
        for url in settings.urls:
            if kind := store_class_for_url(url):
                store = kind(url, process_context.log)
                store.counters = counters
                key_value_stores.append(MirroredDatabase(store, [LocationKeyValueMirror(process_context, store)]))
                self.mirrored_databases.append(key_value_stores[-1])
            else:
                database = Database(url, process_context.log, heartbeat=process_context.heartbeat_without_reload)
                database.counters = counters
                self.databases.append(database)
                self.mirrored_databases.append(
                    MirroredDatabase(database, _create_sql_mirrors(process_context, database, not is_shared))
                )
        sql_stores = [store for store in self.mirrored_databases if store not in key_value_stores]
        self.failover_groups = [
            kind(stores, settings.policy, process_context.log, self.loaded_tables)
            for kind, stores in ((KeyValueServerGroup, key_value_stores), (DatabaseFailoverGroup, sql_stores))
            if stores
        ]
        # Unix time up to which all changes have been queued
        self.changes_queued_until_unix_time = 0
        self._round_robin_index = 0
        # In the other modes, the mirror of `location` imports Kamailio's contacts.
        self._needs_kamailio_import = settings.mode == NO_DB

    # -- Queries ---------------------------------------------------------------------------------

    def fetch_rows(self, statement: Executable, **values: Any) -> Sequence[Any]:
        """Run a query on the first database that responds; raise `DatabaseUnavailable` if none does.

        Without any SQL database, the result is empty.
        """
        if not self.databases:
            return []
        return self._run_with_failover(lambda database: database.fetch_rows(statement, **values))

    def fetch_driver_rows(self, statement: Select[Any], **values: Any) -> DriverRows:
        """Call `Database.fetch_driver_rows`, with the failover of `fetch_rows`."""
        if not self.databases:
            return DriverRows([], [])
        return self._run_with_failover(lambda database: database.fetch_driver_rows(statement, **values))

    def run_in_transaction(self, operation: Callable[[Connection], ResultT], writes: bool = True) -> ResultT:
        """Run a transaction on the first available database, or raise `DatabaseUnavailable`.

        Read-only servers are used only if `writes` is False.
        """

        def run(database: Database) -> ResultT:
            if writes and not database.is_writable():
                raise DatabaseUnavailable(database.last_error)
            return database.run_in_transaction(operation)

        return self._run_with_failover(run, allow_round_robin=False)

    def _run_with_failover(self, operation: Callable[[Database], ResultT], allow_round_robin: bool = True) -> ResultT:
        databases = self.databases
        if self.failover_policy == "round-robin" and allow_round_robin:
            self._round_robin_index = (self._round_robin_index + 1) % len(databases)
            databases = databases[self._round_robin_index :] + databases[: self._round_robin_index]
        else:  # a standby may lag behind its primary
            databases = sorted(databases, key=lambda database: database.is_read_only)
        reason = DatabaseUnavailable("no database is available")
        for database in databases:
            try:
                return operation(database)
            except DatabaseUnavailable as error:
                reason = error
        raise reason

    # -- Mirrored tables -------------------------------------------------------------------------

    @property
    def mirrored_tables(self) -> list[MirroredTable[Any]]:
        """The objects that copy an in-memory table to a database, one per table and database."""
        return [mirror for store in self.mirrored_databases for mirror in store.mirrors]

    @property
    def active_databases(self) -> list[MirroredDatabase]:
        """The databases that currently receive writes."""
        return [store for group in self.failover_groups for store in group.active_databases]

    @property
    def has_active_databases(self) -> bool:
        """True if, for each configured kind of database (SQL, key-value), at least one database is
        currently receiving writes.
        """
        return all(group.active_databases for group in self.failover_groups)

    def are_tables_loaded(self, tables: set[int]) -> bool:
        """Return True if the in-memory tables with these IDs have been loaded from their databases.

        If both SQL and key-value databases are configured and all of one kind are down, the tables
        stored there count as loaded, so that they are not waited for.
        """
        missing = tables - self.loaded_tables
        if len(self.failover_groups) == 1:
            return not missing
        return not any(group.mirrors_any_table(missing) and not group.is_down for group in self.failover_groups)

    @property
    def loading_mirrors(self) -> list[MirroredTable[Any]]:
        """The mirrors of the location table that are loading it in the background."""
        return [mirror for mirror in self.mirrored_tables if mirror.is_loading]

    def continue_loads(self) -> bool:
        """Run one step of the background loads; return True if there was any."""
        return any(group.continue_loads() for group in self.failover_groups)

    def load_users(self, aors: Sequence[bytes]) -> bool:
        """Load the bindings of these AoRs' user names at once; return False if memory may still lack some."""
        is_loaded = LOCATION_TABLE_ID in self.loaded_tables
        for mirror in self.loading_mirrors:
            with suppress(DatabaseUnavailable):
                mirror.load_users(aors)
                is_loaded = True
        return is_loaded

    def select_active_databases(self) -> None:
        """Choose the databases that receive writes and sync them with the in-memory tables."""
        for group in self.failover_groups:
            group.select_active_databases()

    def schedule_dialog_table_rewrite(self) -> None:
        """Schedule a rebuild of the `dialog` table in each database from the dialogs in memory.

        The row of every active dialog will be written again, and the other rows will be deleted.
        """
        for mirrored_table in self.mirrored_tables:
            if isinstance(mirrored_table, DialogSqlMirror):
                mirrored_table.needs_full_table_rewrite = True
                mirrored_table.next_sync_attempt_at = 0.0
                mirrored_table.discard_cached_database_state()

    def resync_table(self, table_id: int) -> None:
        """Synchronize an in-memory table with the databases again by rereading all of their rows.

        What this node has recorded about the databases' contents for that table is discarded first.
        """
        for mirrored_table in self.mirrored_tables:
            if mirrored_table.table_id == table_id:
                mirrored_table.discard_cached_database_state()
        for group in self.failover_groups:
            group.active_databases = []
        self.select_active_databases()

    def queue_changes(self, changes: list[TableChange]) -> None:
        """Queue changed in-memory records to be written to the databases.

        A database that is temporarily down is included. One that has not been synchronized with
        memory is skipped, because the synchronization will find the changes.
        """
        for mirrored_table in self.mirrored_tables:
            if mirrored_table.is_in_sync:
                table_changes = [change for change in changes if change.table == mirrored_table.table_id]
                mirrored_table.queue_changed_keys(
                    [change.key for change in table_changes if change.lock_stripe_index < 0]
                )
                for change in table_changes:
                    if change.lock_stripe_index >= 0:
                        mirrored_table.queue_all_records_in_lock_stripe(change.lock_stripe_index)

    def queue_all_records_for_writing(self) -> None:
        """Recheck all in-memory records, and queue those that are outdated in a database for writing.

        This is needed when notifications of table changes were missed.
        """
        for mirrored_table in self.mirrored_tables:
            if mirrored_table.is_in_sync:
                mirrored_table.queue_all_records_for_writing()

    def continue_rescan_of_recovered_databases(self) -> bool:
        """Run one step of rereading databases that were down, to find how they differ from memory.

        Return True if more steps remain.
        """
        return any(group.continue_rescan() for group in self.failover_groups)

    def poll_remote_changes(self, now: float) -> None:
        """Poll the databases for changes that other nodes have made."""
        for group in self.failover_groups:
            group.poll_remote_changes(now)
        if len(self.databases) > 1:
            # This also keeps the servers' roles current, so that queries go to the primary.
            next(filter(Database.is_writable, self.databases), None)
        if self._needs_kamailio_import:
            self._import_kamailio_contacts()

    def _import_kamailio_contacts(self) -> None:
        """Load the registrations from the first available database if Kamailio wrote them."""
        database = next(filter(Database.is_available, self.databases), None)
        if database is None:
            return
        with suppress(DatabaseUnavailable):
            try:
                if database.run_in_transaction(has_kamailio_location_table, read_only=True):
                    LocationSqlMirror(self.process_context, database).import_kamailio_contacts()
            except SqlStatementRejected as error:
                self.process_context.log.warning("cannot read the table location", reason=error)
            self._needs_kamailio_import = False
            database.drop_connection()  # this mode may not need one again

    def flush(self, table_id: int) -> bool:
        """Write the pending changes of an in-memory table to the databases that are in use.

        Return True if all databases that remain in use have the changes. In parallel mode, one
        working database is enough: those that failed are taken out of use and catch up later.
        """
        group = next(
            database_group for database_group in self.failover_groups if database_group.mirrors_any_table({table_id})
        )
        return group.flush(table_id, self.changes_queued_until_unix_time)

    def pop_rejected_writes(self) -> set[int]:
        """Return and clear the registration writes that every database in use has rejected.

        Each write is identified by a hash of its AoR and version.
        """
        mirrors = [
            mirror
            for store in self.active_databases
            for mirror in store.mirrors
            if mirror.table_id == LOCATION_TABLE_ID
        ]
        rejected = set.intersection(*(mirror.hashes_of_rejected_writes for mirror in mirrors)) if mirrors else set()
        for mirror in mirrors:
            mirror.hashes_of_rejected_writes = set()
        return rejected

    def tombstone_purge_cutoff_by_table(self, now: int) -> dict[str, int]:
        """Return, for each in-memory table, the record version below which tombstones can be purged.

        A tombstone marks a deleted record in memory, and is needed until the deletion has been
        written. The deletion of a contact must reach every database, because even one that is not
        in use may still hold the contact. The deletion of a dialog must reach only one database.

        No tombstone is kept longer than the maximum registration time (contacts) or the default
        dialog timeout (dialogs).
        """
        config, versions = self.process_context.config, {}
        for table_id, combine, max_lifetime_s in (
            (LOCATION_TABLE_ID, min, config.max_registration_seconds),
            (DIALOGS_TABLE_ID, max, config.dialog.default_timeout),
        ):
            fully_written_times = [
                mirrored_table.last_fully_written_at
                for mirrored_table in self.mirrored_tables
                if mirrored_table.table_id == table_id
            ]
            if fully_written_times:
                written_until = combine(fully_written_times) - MAX_CHANGE_QUEUEING_DELAY_S
                versions[str(table_id)] = unix_time_to_record_version(max(written_until, now - max_lifetime_s, 0))
        return versions

    @property
    def is_memory_synced_with_databases(self) -> bool:
        """True if the in-memory tables have been synchronized with every database that currently receives writes."""
        return all(
            mirror.is_in_sync and not mirror.is_loading for store in self.active_databases for mirror in store.mirrors
        )

    @property
    def pending_write_count(self) -> int:
        """The number of changed in-memory records that have not been written to the databases yet."""
        return max([store.pending_write_count for store in self.mirrored_databases], default=0)

    @property
    def was_reached(self) -> bool:
        """True once this process has reached a database of each failover group."""
        return all(
            any(store.database.was_reached for store in group.mirrored_databases) for group in self.failover_groups
        )

    def status_per_database(self) -> list[dict[str, Any]]:
        """Return the state of each database for `db_status`."""
        active = self.active_databases
        return [
            {
                "url": store.database.name,
                "state": "down" if self._is_failing_or_in_down_group(store) else "up",
                "allowed": store.database.breaker.is_enabled,
                "in_use": store in active,
                "current": store.is_up_to_date,
                "pending": store.pending_write_count,
                "repeated": store.database.conflict_retry_count,
                "error": store.database.last_error,
            }
            for store in self.mirrored_databases
        ]

    def _is_failing_or_in_down_group(self, store: MirroredDatabase) -> bool:
        """Return True if the last operation on a database failed, or if no database of its failover
        group accepts writes.
        """
        is_group_down = any(store in group.mirrored_databases and group.is_down for group in self.failover_groups)
        return is_group_down or bool(store.database.breaker.consecutive_failure_count)

    def close(self) -> None:
        """Close all database connections."""
        for store in self.mirrored_databases:
            store.database.close()


def _create_sql_mirrors(
    process_context: ChildProcessContext, database: Database, stores_location: bool
) -> list[MirroredTable[Any]]:
    """Create the objects that copy registrations and dialogs from memory to one SQL database.

    There is one for each table that the configuration stores in that database.
    """
    mirrors: list[MirroredTable[Any]] = []
    if process_context.config.storage.mode in MIRRORED_TO_DB_MODES and stores_location:
        mirrors.append(LocationSqlMirror(process_context, database))
    dialogs, profiles = process_context.tables.dialogs, process_context.tables.dialog_profiles
    if process_context.config.dialog.is_stored_in_database and dialogs is not None and profiles is not None:
        mirrors.append(DialogSqlMirror(process_context, database, dialogs, profiles))
    return mirrors
