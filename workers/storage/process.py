"""The storage process, which does the database work for the other processes.

It runs the workers' queries and writes changes of the in-memory tables to the databases. Each loop
iteration writes the accumulated changes in one transaction and then notifies all waiting workers.

The changes are read from the change ring, the shared log of table writes. The ring is also read
while a database is down, so changes are delayed but not lost.
"""

from __future__ import annotations

import gc
import ipaddress
import os
import select
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final

import orjson

from proxy.limits import counters as counter_ids
from proxy.shm.change_reader import TableChangeLogReader
from proxy.shm.node_health import AWAITS_DATABASE_KEY, publish_health_value, read_health_indicator
from proxy.shm.table import SharedHashTable
from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_STORAGE, DIALOGS_TABLE_ID, LOCATION_TABLE_ID
from proxy.shm.table_integrity import set_intact_since_timestamp_if_unset
from proxy.storage.modes import (
    DIALOG_MODE_DELAYED,
    DIALOG_MODE_SHUTDOWN,
    MIRRORED_TO_DB_MODES,
    SQL_ONLY,
    SYNCHRONOUS_WRITE_MODES,
)
from proxy.storage.queries import QueryKind, QueryStatus, StorageQuery, decode_storage_query
from proxy.storage.rejected_writes import RejectedWriteLog
from proxy.storage.row_messages import CHANGE_LOG_PREFIX
from proxy.storage.status import JSON_KEY_FOR_WRITTEN_DELETION_VERSIONS
from workers.runtime.child import ChildProcessContext, ReloadCommitCallback
from workers.runtime.health_problems import (
    STATUS_KEY_FOR_COMPARED_ROWS,
    STATUS_KEY_FOR_DIFFERENT_TABLE_LIST,
    STATUS_KEY_FOR_HEALTH_PROBLEMS,
    STATUS_KEY_FOR_POLICY_TABLES,
)
from workers.runtime.internal_messages import InternalMessage, broadcast_to_workers
from workers.settings import replicated_data
from workers.settings.sections import Config
from workers.storage.cache_verification import UserCacheVerifier
from workers.storage.cdr_tables import CdrTableWriter
from workers.storage.change_log_keeper import ChangeLogKeeper
from workers.storage.database import install_statement_counters
from workers.storage.database_set import DatabaseSet
from workers.storage.dialog_mirror import DialogSqlMirror
from workers.storage.directory_loader import DirectoryLoader
from workers.storage.directory_queries import SettingsWriter, look_up_directory_rows
from workers.storage.gateway_tables import GatewayTableLoader, configured_gateway_tables
from workers.storage.location_mirror import LocationSqlMirror
from workers.storage.mirror import SqlMirror
from workers.storage.policy_sql_pool import PolicySqlPool
from workers.storage.provisioning import ProvisioningReplicator
from workers.storage.query_handlers import BUILTIN_QUERIES, FIELD_COUNT_OF_USER_QUERY, StorageQueryHandler
from workers.storage.row_caches import RowCacheInvalidator
from workers.storage.setup import describe_missing_sqlite_file
from workers.storage.shutdown_marker import write_shutdown_marker
from workers.storage.sql_only import SqlOnlyRegistrar
from workers.storage.table_check import FirstUserWait, PolicyTableChecker, RequiredSqlTableChecker
from workers.storage.user_watch import UserWatch
from workers.system.kernel_addresses import IpAddress, NetlinkAddressWatcher
from workers.system.priority import use_batch_scheduling

MAX_TABLE_CHANGES_PER_TICK: Final = 5_000  # changes per transaction
MAX_QUERIES_PER_TICK: Final = 50  # queries served between two transactions
MAX_IDLE_SLEEP_S: Final = 0.2  # the ring holds only a few seconds of changes
DATABASE_RETRY_INTERVAL_S: Final = 0.25
QUERY_RESULT_RESEND_INTERVAL_S: Final = 0.005
MIN_BACKGROUND_TASK_INTERVAL_S: Final = 0.02  # while only user lookups and the SQL of policies wake the process
_STATUS_PUBLISH_INTERVAL_S: Final = 1.0
SHUTDOWN_GRACE_S: Final = 2.0  # how long to keep writing the changes of stopping workers
_POLICY_SQL_QUERY_KINDS: Final = frozenset(
    {QueryKind.POLICY_SQL_QUERY, QueryKind.POLICY_SQL_QUERY_WITH_TYPES, QueryKind.POLICY_SQL_WRITE}
)
_VIRTUAL_IP_POLL_INTERVAL_S: Final = 0.1
_ALLOCATIONS_BETWEEN_GC_RUNS: Final = 50_000  # more than a batch of rows needs, which is freed without the collector


class VirtualIpTakeoverWatcher:
    """Rereads the registrations from the databases when a virtual IP moves to this machine.

    This is needed when two servers share a database but have no cluster link. Each server learns
    the other's registrations only from the database, and normally reads it only at startup. After a
    split brain, the server that gets the virtual IP has not restarted, so it would lack the
    registrations made on the other server.
    """

    def __init__(self, process_context: ChildProcessContext, database_set: DatabaseSet) -> None:
        config = process_context.config
        self._process_context, self._database_set = process_context, database_set
        self._next_poll_at = 0.0
        self._ownership_by_virtual_ip: dict[IpAddress, bool] = {}
        self._address_watcher: NetlinkAddressWatcher | None = None
        if config.storage.mode in MIRRORED_TO_DB_MODES and not config.is_data_kind_replicated(
            replicated_data.CLUSTER_CONTENTS_LOCATION
        ):
            with suppress(OSError):  # without netlink, the operator has to run `ul_sync`
                self._address_watcher = NetlinkAddressWatcher()

    def tick(self, now: float) -> None:
        """Start rereading the registrations from the databases if one of the listening addresses,
        such as a virtual IP, has just moved to this machine.
        """
        if self._address_watcher is None or now < self._next_poll_at:
            return
        self._next_poll_at = now + _VIRTUAL_IP_POLL_INTERVAL_S
        self._address_watcher.read_pending_messages()
        if not self._address_watcher.table.is_initial_netlink_dump_complete:
            return
        has_address = self._address_watcher.table.has_address
        hosts = {ip.host for ip in self._process_context.config.listen.udp}
        is_local = {address: has_address(address) for address in map(ipaddress.ip_address, hosts)}
        new_addresses = [
            str(ip)
            for ip, is_local_now in is_local.items()
            if is_local_now > self._ownership_by_virtual_ip.get(ip, True)
        ]
        self._ownership_by_virtual_ip = is_local
        if new_addresses:
            self._process_context.log.info(
                "virtual IP acquired", address=new_addresses[0], remedy="reloading from the database"
            )
            self._start_rereading_location_table()

    def _start_rereading_location_table(self) -> None:
        for store in self._database_set.active_databases:
            for mirror in store.mirrors:
                if isinstance(mirror, LocationSqlMirror) and mirror.is_in_sync:
                    mirror.start_rescan()


class StorageProcess:
    """The process that does the database work for all others. It runs the workers' queries, and
    writes changed registrations, dialogs and CDRs to the databases.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        settings = process_context.config.storage
        self.process_context = process_context
        self.table_change_ring = process_context.tables.change_ring
        self.query_inbox = process_context.tables.storage_query_inbox
        self.shared_status_buffer = process_context.tables.storage_status
        self.log_of_writes_rejected_by_db = RejectedWriteLog(process_context.tables.registrations_rejected_by_db)
        process_table = process_context.tables.process_table
        self.counters = process_table.counters(process_context.process_table_row)
        self.wake_fd = process_context.eventfds_of_change_readers[CHANGE_LOG_READER_ID_FOR_STORAGE]
        self.is_write_through = settings.mode in SYNCHRONOUS_WRITE_MODES
        self.write_interval_s_by_table = db_write_interval_by_table(process_context.config)
        self.wakes_on_table_change = 0.0 in self.write_interval_s_by_table.values()
        self.next_write_at_by_table = dict.fromkeys(self.write_interval_s_by_table, 0.0)
        self.memory_tables_by_id: dict[int, SharedHashTable] = {LOCATION_TABLE_ID: process_context.tables.location}
        if process_context.tables.dialogs is not None:
            self.memory_tables_by_id[DIALOGS_TABLE_ID] = process_context.tables.dialogs
        for table in self.memory_tables_by_id.values():
            set_intact_since_timestamp_if_unset(table, int(time.time()))
        self.table_change_reader = TableChangeLogReader(self.table_change_ring)
        self.database_set = DatabaseSet(process_context)
        self.database_set.loaded_tables.update(
            orjson.loads(self.shared_status_buffer.read() or b"{}").get("tables", ())
        )
        self.virtual_ip_takeover_watcher = VirtualIpTakeoverWatcher(process_context, self.database_set)
        self.query_handler = StorageQueryHandler(process_context, self.database_set)
        self.required_table_checker = RequiredSqlTableChecker(process_context, self.database_set)
        self.user_cache_verifier = UserCacheVerifier(process_context, self.database_set)
        self.policy_sql_pool = PolicySqlPool(process_context, self.database_set.databases, self.query_handler)
        self.policy_sql_pool.wake_fd = self.wake_fd
        self.cdr_writer = CdrTableWriter(process_context, self.database_set.databases)
        for mirror in self.database_set.mirrored_tables:
            if isinstance(mirror, DialogSqlMirror):
                mirror.copy_cdrs = self.cdr_writer.copy_now
        self.gateway_loader = GatewayTableLoader(process_context, self.database_set.databases)
        process_context.reload_prepare_callback = self.prepare_reload
        self.sql_only_registrar: SqlOnlyRegistrar | None = None
        if settings.mode == SQL_ONLY:
            self.sql_only_registrar = SqlOnlyRegistrar(process_context, self.database_set, self.query_handler)
        self._setup_provisioned_data()
        self.handler_by_query_kind = self._build_query_handlers()
        poll_intervals = [table.remote_change_poll_interval_s for table in self.database_set.mirrored_tables]
        self.idle_sleep_s = min([MAX_IDLE_SLEEP_S, *poll_intervals])
        self.next_active_db_selection_at = 0.0
        self.next_status_publish_at = 0.0
        self.skip_background_tasks_until = 0.0
        self.flush_count = self._requested_flush_count = 0
        self.last_flush_succeeded = True
        self.publish_status()

    def _setup_provisioned_data(self) -> None:
        """Set up the user directory, the replication of provisioned rows, and the check of the policy's tables."""
        self.policy_table_checker = PolicyTableChecker(self.process_context, self.database_set)
        self.first_user_wait = FirstUserWait(self.process_context, self.database_set)
        reads = self.query_handler.subscriber_reads
        self.directory_loader = DirectoryLoader(self.process_context, self.database_set, reads)
        invalidator = RowCacheInvalidator(self.process_context, self.gateway_loader, self.directory_loader)
        self.provisioning_replicator = ProvisioningReplicator(self.process_context, invalidator, self.wake_fd)
        self.change_log_keeper = ChangeLogKeeper(self.process_context, self.provisioning_replicator)
        remove_bindings = None if self.sql_only_registrar is None else self.sql_only_registrar.remove_bindings
        self.user_watch = UserWatch(self.process_context, invalidator, reads, remove_bindings)
        self.settings_writer = SettingsWriter(
            self.query_handler, self.directory_loader, self.provisioning_replicator, self.wake_fd
        )

    def _build_query_handlers(self) -> dict[int, Callable[[StorageQuery], None]]:
        """Return the handler of each kind of query that other processes may send."""
        handlers: dict[int, Callable[[StorageQuery], None]] = {
            QueryKind.FLUSH_PENDING_WRITES: self._handle_ul_flush_command,
            QueryKind.COMPARE_TABLE_WITH_DATABASE: self._handle_ul_sync_command,
            QueryKind.SYNC_DIALOGS: self._handle_dlg_db_sync_command,
            QueryKind.RESTORE_DIALOGS: self._handle_dlg_restore_db_command,
            QueryKind.ENABLE_OR_DISABLE_DATABASE: self.enable_or_disable_database,
            QueryKind.RELOAD_GATEWAYS: self.gateway_loader.on_reload_requested,
            QueryKind.PROVISIONING_SYNC_FROM_PEER: self._handle_replication_message,
            QueryKind.READ_DIRECTORY: self._handle_directory_lookup,
            QueryKind.REFRESH_DIRECTORY: self.directory_loader.on_refresh_request,
            QueryKind.CHANGE_USER_SETTINGS: self.settings_writer.on_change_request,
            **dict.fromkeys(BUILTIN_QUERIES, self.query_handler.handle_query),
        }
        if self.sql_only_registrar is not None:
            handlers[QueryKind.REGISTER] = self.sql_only_registrar.handle_register
            handlers[QueryKind.LOOK_UP_BINDINGS] = self.sql_only_registrar.handle_location_lookup
        return handlers

    def prepare_reload(self, process_context: ChildProcessContext) -> ReloadCommitCallback | None:
        """Prepare the storage process for a configuration reload.

        Return None while the gateway tables are still loading.
        Otherwise return the function that commits the reload, which also applies the new settings
        to the table mirrors and the sql-only registrar.
        """
        commit = self.gateway_loader.prepare_reload(process_context)
        if commit is None:
            return None

        def commit_all() -> None:
            commit()
            self.directory_loader.restart_full_read()
            self.policy_table_checker = PolicyTableChecker(self.process_context, self.database_set)
            for mirrored_table in self.database_set.mirrored_tables:
                mirrored_table.on_reload()
            if self.sql_only_registrar is not None:
                self.sql_only_registrar.apply_settings()

        return commit_all

    def serve(self) -> int:
        """Run the main loop until told to stop, then write the remaining changes."""
        process_context = self.process_context
        poll = select.poll()
        for fd in (process_context.stop_fd, process_context.supervisor_liveness_fd, self.wake_fd):
            poll.register(fd, select.POLLIN)
        exit_fds = {process_context.stop_fd, process_context.supervisor_liveness_fd}
        process_context.heartbeat()
        self.change_log_keeper.start()
        while True:
            self.user_watch.start()
            is_busy = self.tick(time.monotonic())
            process_context.heartbeat()
            process_context.waker_for_table_change_readers.wake_readers()
            if is_busy or not self._arm_wakeups_before_sleep():
                ready = poll.poll(0)
            else:
                ready = poll.poll(self.poll_timeout_s() * 1_000)
            self.table_change_ring.cancel_reader_wakeup(CHANGE_LOG_READER_ID_FOR_STORAGE)
            self.query_inbox.cancel_wakeup_request()
            for fd, _ in ready:
                if fd in exit_fds:
                    return self.shut_down()
                with suppress(BlockingIOError):
                    os.eventfd_read(fd)

    def _arm_wakeups_before_sleep(self) -> bool:
        if not self.query_inbox.request_wakeup():
            return False
        return not self.wakes_on_table_change or self.table_change_ring.request_reader_wakeup(
            CHANGE_LOG_READER_ID_FOR_STORAGE, self.table_change_reader.position
        )

    def poll_timeout_s(self) -> float:
        """Return how many seconds the main loop may sleep."""
        if self.query_handler.result_sender.pending_messages:
            return QUERY_RESULT_RESEND_INTERVAL_S
        return (
            DATABASE_RETRY_INTERVAL_S
            if self.wakes_on_table_change and not self.database_set.has_active_databases
            else self.idle_sleep_s
        )

    def tick(self, now: float) -> bool:
        """Run one loop iteration: serve queries and write table changes to the databases.

        Return True if more work is waiting, so that the loop should not sleep.
        """
        self.query_handler.result_sender.retry_pending(now)
        self.provisioning_replicator.process_sync_thread_output()
        messages = self.query_inbox.pop_batch(MAX_QUERIES_PER_TICK)
        has_only_lookups = self.dispatch_queries([data for _, _, _, data in messages])
        has_work = False
        if not has_only_lookups or self.wakes_on_table_change or now >= self.skip_background_tasks_until:
            has_work = self._run_background_tasks(now)
            self.skip_background_tasks_until = 0.0 if has_work else now + MIN_BACKGROUND_TASK_INTERVAL_S
        return has_work or len(messages) == MAX_QUERIES_PER_TICK

    def _run_background_tasks(self, now: float) -> bool:
        """Write table changes and run the periodic tasks; return True if more work is waiting."""
        change_count = 0
        if self.write_interval_s_by_table:
            change_count = self.queue_table_changes_for_db(now)
            if now >= self.next_active_db_selection_at or not self.database_set.has_active_databases:
                self.next_active_db_selection_at = now + DATABASE_RETRY_INTERVAL_S
                active_before = self.database_set.active_databases
                self.database_set.select_active_databases()
                if self.database_set.active_databases != active_before:
                    self.publish_status()
            due_tables = {
                table_id for table_id, next_write_at in self.next_write_at_by_table.items() if now >= next_write_at
            }
            if due_tables:
                for table_id in due_tables:
                    self.next_write_at_by_table[table_id] = now + self.write_interval_s_by_table[table_id]
                self._flush_tables(due_tables)
        if self.sql_only_registrar is not None:
            self.sql_only_registrar.delete_expired_contacts(now)
        self.database_set.poll_remote_changes(now)
        self.virtual_ip_takeover_watcher.tick(now)
        if not self.provisioning_replicator.is_copying_routes(now):
            self.gateway_loader.start_load_if_due(now)
        self.policy_table_checker.tick(now)
        if (
            self.required_table_checker.tick(now, self.query_handler.schema_errors)
            or now >= self.next_status_publish_at
        ):
            self.next_status_publish_at = now + _STATUS_PUBLISH_INTERVAL_S
            for store in self.database_set.mirrored_databases:
                if store not in self.database_set.active_databases:
                    # probe it, so that recovery is noticed without a failed query
                    store.database.is_available()
            self._update_user_wait()
            self.publish_status()
        has_more = (
            self.user_cache_verifier.tick(int(time.time()))
            or self.database_set.continue_rescan_of_recovered_databases()
        )
        has_more = self.user_watch.tick() or has_more
        has_more = self.directory_loader.tick(now) or has_more
        self.settings_writer.tick(now)
        has_more = self._continue_loads() or has_more
        has_more = self.cdr_writer.tick(now) or has_more
        return has_more or change_count == MAX_TABLE_CHANGES_PER_TICK

    def _update_user_wait(self) -> None:
        replicator = self.provisioning_replicator
        self.first_user_wait.update(replicator.has_compared_rows, replicator.is_copying_users)

    def _continue_loads(self) -> bool:
        """Run one step of loading the registrations in the background; return True if there was one."""
        has_run = self.database_set.continue_loads()
        if has_run and not self.database_set.loading_mirrors:
            self.publish_status()
        if self.flush_count != self._requested_flush_count and not self.database_set.loading_mirrors:
            self._complete_requested_flushes()
        return has_run

    def queue_table_changes_for_db(self, now: float) -> int:
        """Queue the latest changes of the in-memory tables to be written to the databases.

        The changes are read from a log in shared memory. If that log has overflowed, all records
        are queued. Return the number of log entries read.
        """
        changes = self.table_change_reader.read_next_changes(MAX_TABLE_CHANGES_PER_TICK, int(now * 1_000))
        self.database_set.queue_changes(changes)
        if self.table_change_reader.has_missed_changes:
            self.process_context.log.notice("change ring overrun", remedy="comparing the whole table")
            self.table_change_reader.skip_to_ring_head()
            self.database_set.queue_all_records_for_writing()
        if len(changes) < MAX_TABLE_CHANGES_PER_TICK:
            self.database_set.changes_queued_until_unix_time = int(time.time())
        return len(changes)

    def _flush_tables(self, tables: set[int]) -> bool:
        """Write the pending changes of these in-memory tables to the databases.

        Return True if all databases in use now have the changes. Workers that are waiting for
        registrations to be stored are notified.
        """
        position, is_written = self.table_change_reader.position, True
        for table_id in sorted(tables):  # registrations first
            if not self.database_set.flush(table_id):
                is_written = False
            elif table_id == LOCATION_TABLE_ID:
                self.log_of_writes_rejected_by_db.publish_rejected_writes(
                    self.database_set.pop_rejected_writes(), position
                )
                self.table_change_ring.set_processed_position(CHANGE_LOG_READER_ID_FOR_STORAGE, position)
                if self.is_write_through:
                    broadcast_to_workers(self.process_context, InternalMessage.DATABASE_WRITES_COMMITTED, b"")
        return is_written

    def shut_down(self) -> int:
        """Shut down the storage process. It keeps writing table changes to the databases until the
        workers have exited or the grace period ends, and then writes all remaining changes.
        """
        deadline = time.monotonic() + SHUTDOWN_GRACE_S
        process_table = self.process_context.tables.process_table
        have_workers_exited = False
        while time.monotonic() < deadline and not have_workers_exited:
            self.tick(time.monotonic())
            self.process_context.heartbeat()
            have_workers_exited = not any(row.role.startswith("udp worker") for row in process_table.occupied_rows())
            if not have_workers_exited:
                select.select([], [], [], 0.01)
        while self.queue_table_changes_for_db(time.monotonic()):
            pass
        if self._flush_tables(set(self.write_interval_s_by_table)):
            if have_workers_exited and self.database_set.is_memory_synced_with_databases:
                all_mirrors = [item for store in self.database_set.active_databases for item in store.mirrors]
                mirrors = [item for item in all_mirrors if isinstance(item, SqlMirror)]
                databases = {item.database for item in mirrors}
                tables = [item.table for item in mirrors]
                write_shutdown_marker(databases, self.process_context.config.node.id, tables)
        elif self.database_set.pending_write_count:
            self.process_context.log.error("changes not written", records=self.database_set.pending_write_count)
        self.database_set.close()
        return 0

    # -- Queries and commands --------------------------------------------------------------------

    def dispatch_queries(self, messages: list[bytes]) -> bool:
        """Decode the queries that other processes have sent and pass each to its handler.

        Subscriber lookups and binding loads are collected and served together at the end. All other queries are
        handled in order.

        Return True if all messages, and at least one, were subscriber lookups or SQL statements of the routing policy.
        """
        users: list[StorageQuery] = []
        binding_loads: list[StorageQuery] = []
        policy_sql_count = 0
        self.counters.add(counter_ids.QUERIES_TO_STORAGE_PROCESS, len(messages))
        for data in messages:
            try:
                query = decode_storage_query(data)
            except ValueError:
                continue
            if query.kind in _POLICY_SQL_QUERY_KINDS:
                policy_sql_count += 1
                self.policy_sql_pool.submit(query)
            elif query.kind == QueryKind.SUBSCRIBER and len(query.fields) == FIELD_COUNT_OF_USER_QUERY:
                users.append(query)
            elif query.kind == QueryKind.LOAD_BINDINGS:
                binding_loads.append(query)
            elif query.kind in self.handler_by_query_kind:
                self.handler_by_query_kind[query.kind](query)
        if users:  # `request_directory_refresh` promises this order
            self.directory_loader.apply_changes()
            self._update_user_wait()
        if binding_loads:
            self._handle_binding_loads(binding_loads)
        if users:
            self.query_handler.handle_subscriber_batch(users)
        return 0 < policy_sql_count + len(users) == len(messages)

    def _handle_binding_loads(self, queries: list[StorageQuery]) -> None:
        is_loaded = self.database_set.load_users([aor for query in queries for aor in query.fields if aor])
        for query in queries:
            self.query_handler.send_result(query, QueryStatus.ANSWERED if is_loaded else QueryStatus.UNAVAILABLE, [])

    def _handle_replication_message(self, query: StorageQuery) -> None:
        if (message := query.fields[0] or b"").startswith(CHANGE_LOG_PREFIX):
            self.change_log_keeper.receive(query.query_id, message[len(CHANGE_LOG_PREFIX) :])
        else:
            self.provisioning_replicator.on_peer_message(query)

    def _handle_directory_lookup(self, query: StorageQuery) -> None:
        self.query_handler.send_result(query, *look_up_directory_rows(self.database_set, query))

    def _handle_ul_flush_command(self, _query: StorageQuery) -> None:
        """Handle the `ul_flush` command: write all pending changes to the databases now.

        The outcome is reported in the storage status. During a background load, that happens after its end.
        """
        self._requested_flush_count += 1
        if not self.database_set.loading_mirrors:
            self._complete_requested_flushes()

    def _complete_requested_flushes(self) -> None:
        self._flush_all_tables()
        self.flush_count = self._requested_flush_count  # the waiting command sees this change only after the write
        self.publish_status()

    def _flush_all_tables(self) -> None:
        """Write all changes made so far, in all mirrored tables."""
        while self.queue_table_changes_for_db(time.monotonic()) == MAX_TABLE_CHANGES_PER_TICK:
            pass
        is_written = self._flush_tables(set(self.write_interval_s_by_table))
        self.last_flush_succeeded = is_written and self.database_set.is_memory_synced_with_databases

    def _handle_ul_sync_command(self, query: StorageQuery) -> None:
        """Handle the `ul_sync` command: synchronize the registrations with the `location` table.

        Rows written by other servers are loaded into memory. Contacts that are only in memory are
        written to the table.
        """
        self.database_set.resync_table(LOCATION_TABLE_ID)
        self._handle_ul_flush_command(query)

    def _handle_dlg_db_sync_command(self, query: StorageQuery) -> None:
        """Load the rows that other writers added to the `dialog` table (`dlg_db_sync`)."""
        self._flush_all_tables()
        self.database_set.resync_table(DIALOGS_TABLE_ID)
        self._handle_ul_flush_command(query)

    def _handle_dlg_restore_db_command(self, query: StorageQuery) -> None:
        """Handle the `dlg_restore_db` command: write all active dialogs to the `dialog` table again
        and delete its other rows.
        """
        self.database_set.schedule_dialog_table_rewrite()
        self.database_set.select_active_databases()
        self._handle_ul_flush_command(query)

    def enable_or_disable_database(self, query: StorageQuery) -> None:
        """Handle the `db_set` command, which enables or disables the use of one database.

        The command can also make a database that is down be retried at once.
        """
        index, may_use, retry_now = (int(field or 0) for field in query.fields)
        breaker = self.database_set.mirrored_databases[index].database.breaker
        breaker.is_enabled = bool(may_use)
        if retry_now:
            breaker.reset_backoff()
        self.next_active_db_selection_at = 0.0
        self.publish_status()

    def publish_status(self) -> None:
        """Write the storage process's status to shared memory for the `db_status` command."""
        was_reached = self.database_set.was_reached
        if was_reached or not self.process_context.predecessor_last_heartbeat_at:
            publish_health_value(self.process_context.tables.periodic_task_runs, AWAITS_DATABASE_KEY, not was_reached)
        other_tables = self.write_interval_s_by_table.keys() - {LOCATION_TABLE_ID}
        is_loading = bool(self.database_set.loading_mirrors) and self.database_set.are_tables_loaded(other_tables)
        self.shared_status_buffer.write(
            orjson.dumps(
                {
                    "mode": self.process_context.config.storage.mode,
                    "policy": self.database_set.failover_policy,
                    "loaded": self.database_set.are_tables_loaded(set(self.write_interval_s_by_table)),
                    "loading": is_loading,
                    "lists": True,  # without it, workers of release 1.4 would not wait for the dial plan
                    "away": any(group.is_down for group in self.database_set.failover_groups),
                    "tables": sorted(self.database_set.loaded_tables),
                    "flushes": self.flush_count,
                    "pending": self.database_set.pending_write_count,
                    "written": self.last_flush_succeeded,
                    JSON_KEY_FOR_WRITTEN_DELETION_VERSIONS: (
                        self.database_set.tombstone_purge_cutoff_by_table(int(time.time()))
                    ),
                    STATUS_KEY_FOR_COMPARED_ROWS: self.provisioning_replicator.has_compared_rows,
                    STATUS_KEY_FOR_DIFFERENT_TABLE_LIST: self.provisioning_replicator.is_table_list_different,
                    STATUS_KEY_FOR_POLICY_TABLES: self.policy_table_checker.problems,
                    "databases": self.database_set.status_per_database(),
                    STATUS_KEY_FOR_HEALTH_PROBLEMS: self._describe_health_problems(),
                }
            )
        )

    def _describe_health_problems(self) -> dict[str, str]:
        """Return the current database faults for the health check, as a mapping from fault name to explanation."""
        impairments = {}
        if read_health_indicator(self.process_context.tables.periodic_task_runs, AWAITS_DATABASE_KEY):
            for url in self.process_context.config.storage.sql_urls:
                if problem := describe_missing_sqlite_file(url, remedy="run `sipherd db create`"):
                    impairments["tables"] = problem
        for database in self.database_set.databases:
            if database.write_lock.is_overdue(time.monotonic()):
                impairments["database_lock"] = f"another program has locked {database.name} for minutes: end it"
        if missing := ", ".join(self.required_table_checker.missing_tables):
            impairments["tables"] = f"the database lacks the table {missing}: run `sipherd db create`"
        config = self.process_context.config
        if self.gateway_loader.load_error and (configured_gateway_tables(config).has_tables or config.gateways):
            impairments["gateways"] = f"the gateway tables cannot be loaded: {self.gateway_loader.load_error}"
        if failure := self.provisioning_replicator.describe_failure():
            impairments["provisioning"] = f"provisioned rows are not replicated: {failure}"
        if failure := self.cdr_writer.describe_problem():
            impairments["cdr_tables"] = failure
        return impairments


def db_write_interval_by_table(config: Config) -> dict[int, float]:
    """Return, by table ID, how often each in-memory table's changes are written to the database.

    The interval is in seconds. 0 means at once, and infinity means only at shutdown.
    """
    storage, dialog = config.storage, config.dialog
    schedule = {}
    if storage.mode in MIRRORED_TO_DB_MODES:
        schedule[LOCATION_TABLE_ID] = 0.0 if storage.mode in SYNCHRONOUS_WRITE_MODES else storage.interval_seconds
    if dialog.is_stored_in_database:
        periods = {DIALOG_MODE_DELAYED: float(dialog.db_update_period), DIALOG_MODE_SHUTDOWN: inf}
        schedule[DIALOGS_TABLE_ID] = periods.get(dialog.db_mode, 0.0)
    return schedule


def serve(process_context: ChildProcessContext) -> int:
    """Run the storage process until it is told to stop, and return the exit status."""
    install_statement_counters(process_context.tables.process_table.counters(process_context.process_table_row))
    use_batch_scheduling()
    gc.set_threshold(_ALLOCATIONS_BETWEEN_GC_RUNS)
    return StorageProcess(process_context).serve()
