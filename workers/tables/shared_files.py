"""The list of all files that the processes of a node share, and the code that opens them.

Persistent files survive a restart and are attached and verified. A corrupt one is renamed (`.bad-1`
is the newest of three) and replaced. The other files describe running processes, so every
supervisor recreates them.

An in-place upgrade keeps the files of the running version and creates the missing ones. The name
and layout of a released file must therefore never change: new data needs a new file.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from proxy.errors import ShmError
from proxy.limits import measures
from proxy.limits.bounds import MAX_PERIODIC_JOBS, MAX_POLICY_METRICS, MAX_TASKS
from proxy.shm.attach import FileBackedHashTable
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.database_table_cache import SharedDatabaseTableCache
from proxy.shm.destination_table import DestinationHealthTable
from proxy.shm.dialog_table import DialogTable
from proxy.shm.directory_table import DirectoryTable
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.shm.flood_sources import FloodSourceTable
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.leaky_buckets import LeakyBuckets
from proxy.shm.location_table import LocationTable
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.nonce_table import NonceTable
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.query_cache_table import QueryCacheTable
from proxy.shm.rate_limit_table import RateLimitTable
from proxy.shm.script_records import SharedKeyValueStore
from proxy.shm.shards import CallIdToWorkerMap
from proxy.shm.shared_byte_string import SharedByteString
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.task_statistics import TaskStatistics
from proxy.shm.worker_table import MAX_WORKER_SLOTS, WorkerCommand, WorkerTable
from workers.runtime.log_levels import MAX_PROCESS_TABLE_ROWS
from workers.runtime.logs import Log
from workers.runtime.reload_outcome import RELOAD_STATE_FILE
from workers.settings.sections import Config
from workers.tables import cluster, dialogs, gateways, limits, location, users
from workers.tables.file_specs import (
    SharedFileSpec,
    TableSetupContext,
    make_non_persistent_file_spec,
    make_reopen_function_for_upgrade,
)
from workers.tables.persistent import sync_header
from workers.tables.script_tables import build_script_table_file_specs, restore_bans, script_table_file_name
from workers.tables.users import AccessControlTables

CHANGE_RING_CAPACITY_UNITS: Final = 65_536
_STORAGE_QUERY_QUEUE_BYTES: Final = 4 << 20
# queue of traced messages; unused space takes no memory
_TRACED_MESSAGE_QUEUE_BYTES: Final = 8 << 20
HISTORY_EVENT_QUEUE_BYTES: Final = 1 << 23
HISTORY_EVENT_QUEUE_FILE: Final = "events.ring"
PROCESS_TABLE_FILE: Final = "processes.table"


def _create_child_process_table(context: TableSetupContext) -> ProcessTable:
    """Create the process table, which holds the supervisor's children and their counters."""
    path = context.delete_old_file_and_get_path(PROCESS_TABLE_FILE)
    return ProcessTable.create(
        path, MAX_PROCESS_TABLE_ROWS, measures.SHM_COLUMNS_FOR_ALL_METRICS, boot_id=context.boot_id
    )


def _open_event_queue(context: TableSetupContext) -> InterProcessQueue | None:
    """Open the shared queue of history and webhook events, keeping events from before a restart.

    Return None if both the history and the webhook are disabled.
    """
    if context.config.control.history_hours == 0 and not context.config.webhook.url:
        return None
    with suppress(ShmError):
        events = InterProcessQueue.attach(str(context.directory / HISTORY_EVENT_QUEUE_FILE))
        if events.capacity_bytes == HISTORY_EVENT_QUEUE_BYTES:
            return events
        events.arena.close()
    return InterProcessQueue.create(
        context.delete_old_file_and_get_path(HISTORY_EVENT_QUEUE_FILE), HISTORY_EVENT_QUEUE_BYTES
    )


SHARED_FILE_SPECS: Final[tuple[SharedFileSpec, ...]] = (
    *location.SHARED_FILE_SPECS,
    *dialogs.SHARED_FILE_SPECS,
    *users.SHARED_FILE_SPECS,
    *limits.SHARED_FILE_SPECS,
    *cluster.SHARED_FILE_SPECS,
    *gateways.SHARED_FILE_SPECS,
    SharedFileSpec(
        "process_table", PROCESS_TABLE_FILE, _create_child_process_table, make_reopen_function_for_upgrade(ProcessTable)
    ),
    make_non_persistent_file_spec("worker_table", "workers.table", WorkerTable),
    make_non_persistent_file_spec("worker_by_call_id_shard", "shards.table", CallIdToWorkerMap, 1),
    make_non_persistent_file_spec("periodic_task_runs", "runs.state", NamedSharedIntegers, 2 * MAX_PERIODIC_JOBS),
    make_non_persistent_file_spec("policy_counters", "figures.state", NamedSharedIntegers, 4 * MAX_POLICY_METRICS),
    make_non_persistent_file_spec("task_statistics", "tasks.state", TaskStatistics, 4 * MAX_TASKS),
    make_non_persistent_file_spec("change_ring", "changes.ring", ChangeLogRingBuffer, CHANGE_RING_CAPACITY_UNITS),
    make_non_persistent_file_spec(
        "storage_query_inbox", "questions.ring", InterProcessQueue, _STORAGE_QUERY_QUEUE_BYTES
    ),
    make_non_persistent_file_spec("storage_status", "storage.state", SharedByteString),
    make_non_persistent_file_spec("registrations_rejected_by_db", "refusals.state", SharedByteString),
    make_non_persistent_file_spec("reload_outcome", RELOAD_STATE_FILE, SharedByteString),
    make_non_persistent_file_spec("traces", "traces.state", SharedByteString),
    make_non_persistent_file_spec("tracer_inbox", "traced.ring", InterProcessQueue, _TRACED_MESSAGE_QUEUE_BYTES),
    make_non_persistent_file_spec("hep_disabled_in_config_revision", "trace-off.state", SharedByteString),
    SharedFileSpec(
        "history_event_inbox",
        HISTORY_EVENT_QUEUE_FILE,
        _open_event_queue,
        make_reopen_function_for_upgrade(InterProcessQueue),
        is_persistent=True,
    ),
)
_PER_WORKER_FILE_PATTERNS: Final = ("inbox-*.ring", "kept-*.set", "processes-*.table")


@dataclass(slots=True)
class SharedTables:
    """All tables, queues and status buffers that the processes of a node share in memory, including
    each worker's inbox.
    """

    location: LocationTable
    process_table: ProcessTable
    worker_table: WorkerTable
    worker_by_call_id_shard: CallIdToWorkerMap
    periodic_task_runs: NamedSharedIntegers  # run state of the policy's periodic tasks
    policy_counters: NamedSharedIntegers  # the policy's custom counters
    task_statistics: TaskStatistics
    rate_limits: RateLimitTable
    flood_sources: FloodSourceTable | None  # None: no flood guard
    change_ring: ChangeLogRingBuffer
    storage_query_inbox: InterProcessQueue  # queries for the storage process
    storage_status: SharedByteString  # status of the storage process
    history_event_inbox: InterProcessQueue | None  # events for the history, which the timekeeper writes
    registrations_rejected_by_db: SharedByteString  # registrations that the database rejected
    reload_outcome: SharedByteString  # result of the last reload
    cluster_status: SharedByteString | None  # status of the clusterer; None: no [cluster]
    cluster_state: SharedClusterState | None  # sharing tag states and sync status
    gateways: GatewayTable
    gateway_states: DestinationHealthTable  # gateway states set by nodes and operators
    dns_results: SharedKeyValueStore  # the last known ones, for a DNS outage
    requests_awaiting_phones: LocationTable  # stored requests that wait for phones
    traces: SharedByteString  # the active traces
    tracer_inbox: InterProcessQueue  # traced messages and commands for the tracer
    # configuration revision in which a command disabled [trace] hep, if any
    hep_disabled_in_config_revision: SharedByteString
    dialogs: DialogTable | None  # None: dialog tracking is disabled
    dialog_profiles: DialogProfileTable | None
    subscriptions: LocationTable | None  # BLF subscriptions
    query_cache: QueryCacheTable | None  # database query cache; None: no database is used
    domain_and_address_rows: SharedDatabaseTableCache | None
    dialplan_rows: SharedDatabaseTableCache | None
    nonces: NonceTable | None  # None: authentication is disabled
    wrong_passwords: LeakyBuckets | None  # None: authentication is disabled
    user_directory: DirectoryTable | None  # None: no SQL database is used
    released_trunks: DirectoryTable | None  # None unless the node has just been upgraded from release 1.4
    inboxes: list[InterProcessQueue | None]  # per worker slot, created on first use
    calls_of_draining_workers: list[CallIdsOfDrainingWorker | None]
    script_tables: dict[str, SharedKeyValueStore]  # script tables by name

    @property
    def access_control_tables(self) -> AccessControlTables | None:
        """The shared copies of database data on users, domains and addresses; None if no database is used."""
        if self.query_cache is None or self.domain_and_address_rows is None or self.dialplan_rows is None:
            return None
        return AccessControlTables(self.query_cache, self.domain_and_address_rows, self.dialplan_rows, self.nonces)

    @property
    def hash_tables(self) -> dict[str, FileBackedHashTable]:
        """All open hash tables, by the name of their file without `.table`."""
        files = {spec.file_name: getattr(self, spec.shared_tables_field_name) for spec in SHARED_FILE_SPECS}
        files |= {script_table_file_name(name): table for name, table in self.script_tables.items()}
        return {
            name.removesuffix(".table"): file for name, file in files.items() if isinstance(file, FileBackedHashTable)
        }

    def prepare_worker_slot(self, worker_index: int, directory: Path, inbox_bytes: int) -> None:
        """Create or reset the per-worker shared files for a new worker with the index `worker_index`.

        There are two: its inbox, and the set of Call-IDs it still handles once replaced. They are
        emptied if they exist.
        """
        inbox, draining_calls = (self.inboxes[worker_index], self.calls_of_draining_workers[worker_index])
        if inbox is None or draining_calls is None:
            self.inboxes[worker_index] = InterProcessQueue.create(
                str(directory / inbox_file_name(worker_index)), inbox_bytes
            )
            self.calls_of_draining_workers[worker_index] = CallIdsOfDrainingWorker.create(
                str(directory / draining_calls_file_name(worker_index))
            )
        else:
            inbox.clear()
            draining_calls.clear()

    def inbox(self, worker_index: int) -> InterProcessQueue:
        """Return the inbox of a worker slot; raise ShmError if this process has not mapped it."""
        inbox = self.inboxes[worker_index]
        if inbox is None:
            raise ShmError(f"worker slot {worker_index} has never been used")
        return inbox

    def close(self, is_clean_shutdown: bool) -> None:
        """Close the tables that survive a restart.

        `is_clean_shutdown` marks their files as cleanly closed. It must be False if a process was
        killed while using a table, because that table may be inconsistent.
        """
        for table in self.hash_tables.values():
            table.close(is_clean_shutdown=is_clean_shutdown)
        for page in (self.domain_and_address_rows, self.dialplan_rows, self.nonces):
            if page is not None:
                page.close()


def inbox_file_name(worker_index: int) -> str:
    """Return the name of the shared-memory file that holds the inbox (message queue) of the worker with this index."""
    return f"inbox-{worker_index + 1}.ring"


def draining_calls_file_name(worker_index: int) -> str:
    """Return the name of the shared file that lists the calls which a replaced (draining) worker is still handling."""
    return f"kept-{worker_index + 1}.set"


def open_shared_tables(config: Config, log: Log) -> SharedTables:
    """Open all of this node's shared-memory files at startup. Persistent files from the previous
    run are reused, and the others are recreated.
    """
    context = TableSetupContext(config.node.runtime_dir, config, log)
    worker_files = [path for pattern in _PER_WORKER_FILE_PATTERNS for path in context.directory.glob(pattern)]
    for path in [
        *worker_files,
        *(context.directory / item.file_name for item in SHARED_FILE_SPECS if not item.is_persistent),
    ]:
        path.unlink(missing_ok=True)
    tables = open_all_shared_tables(context, partial(_open_at_startup, context))
    restore_bans(config, tables.script_tables, tables.flood_sources)
    workers = range(config.workers.udp)
    tables.worker_by_call_id_shard.distribute_shards(list(workers))
    for worker_index in workers:
        tables.prepare_worker_slot(worker_index, context.directory, config.workers.inbox_bytes)
        tables.worker_table.init_slot(worker_index, 1, WorkerCommand.SERVE)
    return tables


def _open_at_startup(context: TableSetupContext, file: SharedFileSpec) -> object:
    """Open or create a file. Its header reaches the disk first, so that a power cut leaves it valid and marked open."""
    opened = file.startup_opener(context)
    if file.is_persistent and opened is not None:
        sync_header(context.directory / file.file_name)
    return opened


def open_all_shared_tables(context: TableSetupContext, open_file: Callable[[SharedFileSpec], Any]) -> SharedTables:
    """Open each declared shared-memory file with `open_file`, and return the `SharedTables`.

    Tables that are replicated or stored in a database are set up to log their writes in the change
    ring. That is a shared ring buffer from which other processes learn which records have changed.
    """
    opened = context.opened_tables
    for file in SHARED_FILE_SPECS:
        opened[file.shared_tables_field_name] = open_file(file)
    for file in SHARED_FILE_SPECS:
        if file.table_id_in_change_log and opened[file.shared_tables_field_name] is not None:
            opened[file.shared_tables_field_name].enable_change_log(opened["change_ring"], file.table_id_in_change_log)
    scripts = {}
    for file in build_script_table_file_specs(context.config):
        scripts[file.shared_tables_field_name] = open_file(file)
        scripts[file.shared_tables_field_name].enable_change_log(opened["change_ring"], file.table_id_in_change_log)
    return SharedTables(
        **opened,
        inboxes=[None] * MAX_WORKER_SLOTS,
        calls_of_draining_workers=[None] * MAX_WORKER_SLOTS,
        script_tables=scripts,
    )
