"""The timekeeper: removes expired records, compacts the tables and reclaims slots left by crashed writers.

It also logs certain errors for the whole node. Workers only count those errors, because they can
occur in floods.

It works in chunks of a fraction of a millisecond and yields the CPU in between. A UDP worker does
not preempt other processes, so its calls would otherwise wait for a whole sweep.

All its work may be repeated or delayed. A lookup never returns an expired contact, so if the
timekeeper is killed, expired records only take up memory until it is restarted.
"""

from __future__ import annotations

import time
from functools import partial
from math import ceil
from typing import Final

from proxy.cluster import gateway_states
from proxy.errors import LockTimeout, ShmError
from proxy.limits import counters
from proxy.registrar.edit import LocationEditor
from proxy.registrar.expire import BindingExpiryCutoffs, expire_bindings, expiry_cutoffs_without_cluster
from proxy.registrar.key_migration import migrate_aor_keys
from proxy.registrar.tombstone_collection import TombstoneCollector
from proxy.script_tables import table as script_table
from proxy.shm.batch_scan import iter_batches
from proxy.shm.location_table import LocationTable
from proxy.shm.maintenance import TableMaintenance
from proxy.shm.query_cache_table import QueryCacheTable
from proxy.shm.table_ids import LOCATION_TABLE_ID
from proxy.storage.modes import MIRRORED_TO_DB_MODES
from proxy.storage.status import persisted_deletions_watermark
from proxy.versions.hlc import HybridClock
from workers.runtime.child import ChildProcessContext
from workers.runtime.health_problems import publish_fill_levels
from workers.runtime.periodic_loop import run_periodic_loop
from workers.settings.registrar_rules import build_registrar_rules
from workers.settings.replicated_data import CLUSTER_CONTENTS_GATEWAY_STATES, CLUSTER_CONTENTS_SCRIPT_TABLES
from workers.settings.service_warnings import find_local_relay
from workers.timekeeper.cdr_probe import CdrFileHealthCheck
from workers.timekeeper.dialog_journal import create_dialog_journal
from workers.timekeeper.dialogs import DialogMaintenance
from workers.timekeeper.gateway_quality import GatewayQualitySampler
from workers.timekeeper.gateways import GatewayHealthMonitor
from workers.timekeeper.history import EventHistoryWriter, build_events_for_expired_bindings
from workers.timekeeper.load import SOCKET_QUEUE_SAMPLE_INTERVAL_S, ProcessCpuSampler, SystemLoadSampler
from workers.timekeeper.media_watch import MEDIA_WATCH_INTERVAL_MS
from workers.timekeeper.relay_probe import MediaRelayProbe
from workers.timekeeper.relay_trial import RelayTrial
from workers.timekeeper.sweep_schedule import ExpirySweepSchedule

TICK_INTERVAL_S: Final = 1.0
EXPIRED_KEYS_PER_BATCH: Final = 64  # keys per chunk
# records per chunk; they must be copied to be inspected
_RECORDS_PER_TOMBSTONE_SCAN_BATCH: Final = 200
# sweep rate: a large table is swept less often than a small one
_SWEEP_RECORDS_PER_SECOND: Final = 10_000
_RECORDS_PER_TOMBSTONE_SWEEP: Final = 40_000
MAX_SWEEP_INTERVAL_S: Final = 10.0
# Cached credentials are kept for days, so their table is swept more slowly while little of it expires.
_CACHE_RECORDS_PER_SECOND: Final = 2_000
_MAX_CACHE_SWEEP_INTERVAL_S: Final = 60.0
# version horizon when nothing has to be replicated
_MAX_RECORD_VERSION: Final = 0xFFFF_FFFF_FFFF_FFFF
_ERROR_LOG_INTERVAL_S: Final = 60.0  # minimum interval between log lines about the same condition


def run(process_context: ChildProcessContext) -> int:
    """Run the timekeeper's periodic tasks until told to stop; return the exit code."""
    history = EventHistoryWriter(process_context)
    sweeper = TableSweeper(process_context, history)
    dialogs = DialogMaintenance(process_context, history)
    journal = create_dialog_journal(process_context)
    gateways = GatewayHealthMonitor(process_context, history)
    gateway_quality = GatewayQualitySampler(process_context, history.gateway_calls, gateways.list_gateway_names)
    cdr_probe = CdrFileHealthCheck(process_context)
    relay_probe = MediaRelayProbe(process_context)
    relay_trial = RelayTrial(process_context.tables.periodic_task_runs)
    load_sampler = SystemLoadSampler(process_context)
    cpu_sampler = ProcessCpuSampler(process_context)
    next_tick_at = time.monotonic() + TICK_INTERVAL_S
    process_context.log.debug("timekeeper started")
    _migrate_location_table(process_context)

    def tick(now: float, wall_ms: int) -> int:
        nonlocal next_tick_at
        load_sampler.tick(now)
        cpu_sampler.tick(now)
        gateways.tick(now, wall_ms)
        watches_media = dialogs.watch_media(now, wall_ms)
        dialogs.report_answered_calls_to_webhook(now, wall_ms)
        if now >= next_tick_at:
            next_tick_at = now + TICK_INTERVAL_S
            history.tick(now, wall_ms)
            sweeper.tick(now, wall_ms // 1_000)
            dialogs.tick(now, wall_ms)
            if journal is not None:
                journal.tick(now)
            gateway_quality.tick(wall_ms)
            cdr_probe.tick(now)
            relay_probe.tick(gateways.list_media_relays())
            if process_context.config.cluster.is_clustering_enabled:
                relay_trial.tick(now, lambda: find_local_relay(process_context.config))
        has_gateways = process_context.config.gateways or process_context.tables.gateways.db_gateway_list_version
        is_table_growing = sweeper.compact_growing_tables(now)
        if (
            is_table_growing
            or load_sampler.has_load_based_rate_limits
            or has_gateways
            or dialogs.is_answered_call_webhook_enabled
        ):
            wait_ms = int(SOCKET_QUEUE_SAMPLE_INTERVAL_S * 1_000)
        else:
            wait_ms = max(1, ceil(1_000 * (next_tick_at - time.monotonic())))
        return min(wait_ms, MEDIA_WATCH_INTERVAL_MS) if watches_media else wait_ms

    exit_code = run_periodic_loop(process_context, tick)
    gateway_quality.sample(int(time.time() * 1_000))
    if journal is not None:
        journal.tick(time.monotonic())
    return exit_code


def _migrate_location_table(process_context: ChildProcessContext) -> None:
    """Convert the keys that an old release has stored. The next start completes a failed attempt."""
    editor = LocationEditor(process_context.tables.location, build_registrar_rules(process_context), HybridClock())
    try:
        migrate_aor_keys(editor, time.time_ns() // 1_000_000, process_context.heartbeat_and_yield_cpu)
    except ShmError as error:
        process_context.log.warning("location table not migrated", reason=error)


class TableSweeper:
    """Removes expired bindings, tombstones and other stale records from the shared tables."""

    def __init__(self, process_context: ChildProcessContext, history: EventHistoryWriter | None = None) -> None:
        self._process_context = process_context
        self._event_history_writer = history
        self._location_table: LocationTable = process_context.tables.location
        self._counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self._is_location_replicated = process_context.config.is_data_kind_replicated("location")
        self._tombstone_collector = TombstoneCollector(self._location_table)
        self._sweep_schedule = ExpirySweepSchedule(process_context, self._location_table)
        self._next_sweep_at = self._next_tombstone_sweep_at = self._next_cache_sweep_at = 0.0
        self._error_logger = ErrorCounterLogger(process_context)
        self._restart_count = -1
        self._hash_tables = process_context.tables.hash_tables
        self._maintenance = [
            TableMaintenance(table, process_context.heartbeat_and_yield_cpu) for table in self._hash_tables.values()
        ]

    def compact_growing_tables(self, now: float) -> bool:
        """Compact the tables that could fill up before the next tick; return True if there are any."""
        growing = [maintenance for maintenance in self._maintenance if maintenance.is_growing(now)]
        for maintenance in growing:
            maintenance.compact_if_due(now)
        return bool(growing)

    def tick(self, now: float, now_wall: int) -> None:
        """Remove expired records from the shared tables and log errors; runs once a second."""
        restart_count = self._process_context.tables.process_table.counter_total(counters.PROCESS_RESTARTS)
        if restart_count != self._restart_count:
            self._restart_count = restart_count
            for maintenance in self._maintenance:
                maintenance.expect_leaks(now)
        recovered = sum(maintenance.tick(now) for maintenance in self._maintenance)
        self._process_context.heartbeat_and_yield_cpu()
        if recovered:
            self._counters.add(counters.LEAKED_SHM_SLOTS_RECLAIMED, recovered)
            # Not only after a crash: a freed slot whose list is locked is also left to the
            # scavenger.
            self._process_context.log.debug("table slots reclaimed", slots=recovered)
        dialogs = self._process_context.tables.dialogs
        repairs = self._location_table.lock_recovery_count + (0 if dialogs is None else dialogs.lock_recovery_count)
        self._counters.set(counters.LOCKS_RECOVERED_AFTER_CRASH, repairs)
        publish_fill_levels(self._process_context.tables.periodic_task_runs, self._hash_tables)
        self._error_logger.tick(now)
        self._process_context.heartbeat_and_yield_cpu()
        if now >= self._next_sweep_at:
            period_s = min(MAX_SWEEP_INTERVAL_S, self._location_table.count / _SWEEP_RECORDS_PER_SECOND)
            self._next_sweep_at = now + max(TICK_INTERVAL_S, period_s) - TICK_INTERVAL_S / 2
            is_sweep_due = self._sweep_schedule.is_sweep_needed(now_wall)
            if is_sweep_due:
                self.remove_expired_bindings(now_wall)
            if is_sweep_due or now >= self._next_tombstone_sweep_at:
                self._next_tombstone_sweep_at = now + MAX_SWEEP_INTERVAL_S
                self.sweep_tombstones(now_wall)
                self._purge_deleted_gateway_states(now_wall)
            if now >= self._next_cache_sweep_at:
                self._next_cache_sweep_at = now + self.expire_lookup_cache(now_wall)
            self.sweep_script_tables()

    def sweep_tombstones(self, now_wall: int) -> None:
        """Purge the deletion markers (tombstones) of removed registrations if they take up too much
        of the location table.
        """
        cutoff = self._binding_expiry_cutoffs(now_wall).tombstone_cutoff
        for _ in range(_RECORDS_PER_TOMBSTONE_SWEEP // _RECORDS_PER_TOMBSTONE_SCAN_BATCH):
            self._tombstone_collector.delete_excess_in_next_batch(cutoff, _RECORDS_PER_TOMBSTONE_SCAN_BATCH)
            self._process_context.heartbeat_and_yield_cpu()
            if not self._tombstone_collector.is_scanning:
                break
        if self._tombstone_collector.deleted_before_replication_count:
            self._counters.add(
                counters.TOMBSTONES_DROPPED_UNREPLICATED, self._tombstone_collector.deleted_before_replication_count
            )
            self._tombstone_collector.deleted_before_replication_count = 0

    def _purge_deleted_gateway_states(self, now_wall: int) -> None:
        """Purge deleted gateway state records once every node has received the deletion."""
        tables = self._process_context.tables
        cutoff = self._version_received_by_all_nodes(CLUSTER_CONTENTS_GATEWAY_STATES)
        try:
            gateway_states.sweep_tombstones(tables.gateway_states, now_wall, cutoff)
        except LockTimeout:  # the next sweep finds them again
            self._counters.add(counters.LOCK_TIMEOUTS)

    def sweep_script_tables(self) -> None:
        """Remove expired entries from the policies' script tables."""
        tables = self._process_context.tables
        node_id, grace_s = self._process_context.config.node.id, 0
        if tables.cluster_state is not None:
            node_id, grace_s, _ = tables.cluster_state.expiry_cutoffs()
        cutoffs = (node_id, grace_s, self._version_received_by_all_nodes(CLUSTER_CONTENTS_SCRIPT_TABLES))
        for records in tables.script_tables.values():
            try:
                script_table.delete_expired_records(
                    records, cutoffs, time.time_ns() // 1_000_000, self._process_context.heartbeat_and_yield_cpu
                )
                script_table.delete_excess_tombstones(
                    records, cutoffs[2], self._process_context.heartbeat_and_yield_cpu
                )
            except LockTimeout:  # the next sweep finds them again
                self._counters.add(counters.LOCK_TIMEOUTS)

    def _version_received_by_all_nodes(self, data_kind: str) -> int:
        """Return the record version up to which all cluster nodes have received a table's changes.

        `data_kind` names the replicated table. Only tombstones below this version may be purged;
        otherwise a node could bring back a deleted entry that has no expiry.
        """
        nodes = self._process_context.tables.cluster_state
        if nodes is None or not self._process_context.config.is_data_kind_replicated(data_kind):
            return _MAX_RECORD_VERSION
        return min(nodes.replication_watermark(), nodes.expiry_cutoffs()[2])

    def expire_lookup_cache(self, now_wall: int) -> float:
        """Remove expired entries from the cache of database lookups; return how long the next sweep can wait."""
        access_tables = self._process_context.tables.access_control_tables
        if access_tables is None:
            return 0.0
        cache, expired_count = access_tables.query_cache, 0
        for keys in iter_batches(partial(cache.scan_expired, now_wall), EXPIRED_KEYS_PER_BATCH):
            for key in keys:
                self._expire_cache_entry(cache, key, now_wall)
            expired_count += len(keys)
            self._process_context.heartbeat_and_yield_cpu()
        if expired_count > EXPIRED_KEYS_PER_BATCH:
            return 0.0
        return min(cache.count / _CACHE_RECORDS_PER_SECOND, _MAX_CACHE_SWEEP_INTERVAL_S)

    def _expire_cache_entry(self, cache: QueryCacheTable, key: bytes, now_wall: int) -> None:
        cas_token = cache.read_with_cas_token(key)[1]
        try:
            if cache.expires_at(key) <= now_wall:
                cache.commit(key, cas_token, None, 0, 0)
        except LockTimeout:  # the next sweep finds it again
            self._counters.add(counters.LOCK_TIMEOUTS)

    def remove_expired_bindings(self, now_wall: int) -> int:
        """Remove all expired bindings and return how many there were."""
        expired = 0
        cutoffs = self._binding_expiry_cutoffs(now_wall)
        for keys in iter_batches(partial(self._location_table.scan_expired, now_wall), EXPIRED_KEYS_PER_BATCH):
            for key in keys:
                expired += self._expire_aor_bindings(key, cutoffs)
            self._process_context.heartbeat_and_yield_cpu()
        self._counters.add(counters.CONTACTS_EXPIRED, expired)
        return expired

    def _binding_expiry_cutoffs(self, now_wall: int) -> BindingExpiryCutoffs:
        """Return the time and version thresholds for purging records from the location table.

        A binding may be purged once it has expired. A tombstone (the marker of a removed binding)
        may be purged once every node and database has received it.
        """
        config, tables = self._process_context.config, self._process_context.tables
        cutoffs = expiry_cutoffs_without_cluster(config.node.id, now_wall)
        if tables.cluster_state is not None and self._is_location_replicated:
            node, grace, tombstone_cutoff = tables.cluster_state.expiry_cutoffs(config.location.sharing_tag.encode())
            cutoffs = BindingExpiryCutoffs(node, now_wall, grace, tombstone_cutoff)
        if config.storage.mode in MIRRORED_TO_DB_MODES:
            tombstone_cutoff = min(
                cutoffs.tombstone_cutoff, persisted_deletions_watermark(tables.storage_status.read(), LOCATION_TABLE_ID)
            )
            cutoffs = cutoffs._replace(tombstone_cutoff=tombstone_cutoff)
        return cutoffs

    def _expire_aor_bindings(self, key: bytes, expiry_cutoffs: BindingExpiryCutoffs) -> int:
        # first, so that it is repeated if this process is killed here
        if self._event_history_writer is not None:
            for event in build_events_for_expired_bindings(key, self._location_table.read(key), expiry_cutoffs):
                self._event_history_writer.record_event(event)
        try:
            return expire_bindings(self._location_table, key, expiry_cutoffs)
        except LockTimeout:  # the next sweep finds it again
            self._counters.add(counters.LOCK_TIMEOUTS)
            return 0


class ErrorCounterLogger:
    """Logs errors such as a full table, a full inbox or a corrupt record for the whole node.

    Workers only count these errors, because they can occur in floods (rule R9 in ARCHITECTURE.md).
    This class watches the counters and logs each at most once a minute.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_table = process_context.tables.process_table
        self._location_table: LocationTable = process_context.tables.location
        self._log = process_context.log
        self._last_logged_by_counter: dict[int, tuple[int, float]] = {
            column: (self._process_table.counter_total(column), -_ERROR_LOG_INTERVAL_S)
            for column in (
                counters.LOCATION_TABLE_FULL_ERRORS,
                counters.REJECTED_AT_TRANSACTION_LIMIT,
                counters.IPC_MESSAGES_LOST_TO_FULL_INBOX,
                counters.DATAGRAMS_DROPPED_BY_KERNEL,
                counters.CORRUPT_SHM_RECORDS,
                counters.RATE_LIMIT_TABLE_FULL_ERRORS,
                counters.SCRIPT_TABLE_EVICTIONS,
                counters.TOMBSTONES_DROPPED_UNREPLICATED,
            )
        }

    def tick(self, now: float) -> None:
        """Log each error, such as "location table full", whose counter has increased."""
        log, table = self._log, self._location_table
        if rejected := self._increase_since_last_logged(counters.LOCATION_TABLE_FULL_ERRORS, now):
            users, _ = table.count_aors_and_bindings()
            fields = {"registered": users, "removed": table.count - users}
            log.error("location table full", refused=rejected, **fields, capacity=table.capacity)
        if rejected := self._increase_since_last_logged(counters.REJECTED_AT_TRANSACTION_LIMIT, now):
            log.error("too many transactions", refused=rejected)
        if lost := self._increase_since_last_logged(counters.IPC_MESSAGES_LOST_TO_FULL_INBOX, now):
            log.error("inbox full", lost=lost)
        if lost := self._increase_since_last_logged(counters.DATAGRAMS_DROPPED_BY_KERNEL, now):
            log.error("receive queue full", lost=lost)
        if corrupt := self._increase_since_last_logged(counters.CORRUPT_SHM_RECORDS, now):
            log.error("record unreadable", times=corrupt)
        if lost_removals := self._increase_since_last_logged(counters.TOMBSTONES_DROPPED_UNREPLICATED, now):
            log.warning("tombstones dropped early", records=lost_removals, capacity=table.capacity)
        if rejected := self._increase_since_last_logged(counters.RATE_LIMIT_TABLE_FULL_ERRORS, now):
            log.error("pipe table full", refused=rejected)
        if lost := self._increase_since_last_logged(counters.SCRIPT_TABLE_EVICTIONS, now):
            log.warning("policy table full", evicted_or_rejected=lost)

    def _increase_since_last_logged(self, column: int, now: float) -> int:
        """Return by how much an error counter has grown since it was last logged.

        Return 0 if it was logged less than a minute ago. The caller must log a nonzero result,
        because this call records that increase as logged.
        """
        total = self._process_table.counter_total(column)
        logged_total, logged_at = self._last_logged_by_counter[column]
        if total < logged_total:  # it was reset
            logged_total = 0
            self._last_logged_by_counter[column] = logged_total, logged_at
        if total == logged_total or now - logged_at < _ERROR_LOG_INTERVAL_S:
            return 0
        self._last_logged_by_counter[column] = total, now
        return total - logged_total
