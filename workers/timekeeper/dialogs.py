"""Schedules the periodic work on the dialog table: checking dialog timers, writing CDRs and
cleaning up dialog profiles. It runs in the timekeeper process.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from proxy.dialog.billing.clock_steps import SteadyClock
from proxy.limits.counters import CDR_WRITTEN, PROCESS_RESTARTS
from proxy.shm.table_ids import DIALOGS_TABLE_ID
from proxy.storage.modes import DIALOG_MODE_DELAYED, DIALOG_MODE_REALTIME
from proxy.storage.status import persisted_deletions_watermark
from proxy.versions.hlc import HybridClock
from workers.runtime.archiver_link import READ_COMMAND, THIS_NODE, send_to_archiver
from workers.runtime.cdr_journal import CDR_JOURNAL_FILE, start_journal
from workers.runtime.child import ChildProcessContext, ReloadCommitCallback
from workers.runtime.dialogs import create_dialog_tracker, dialog_tracking_settings_from_config
from workers.settings.sections import Config
from workers.timekeeper.cdr_file import CdrFile
from workers.timekeeper.clock_step_check import ClockStepCheck
from workers.timekeeper.dialog_sweep import DialogExpirySweep
from workers.timekeeper.history import EventHistoryWriter
from workers.timekeeper.media_watch import MediaWatch
from workers.timekeeper.outage_check import OutageCheck
from workers.timekeeper.sweep_schedule import ExpirySweepSchedule
from workers.timekeeper.webhook import AnsweredCallReporter

_MAX_TOMBSTONE_BATCHES_PER_SECOND: Final = 100  # while the table is nearly full
_MAX_CLEANUP_BATCHES_PER_SECOND: Final = 10  # chunks per second in which a long table scan is done
# Stale profile members are left by crashes, so they are searched for at the full rate only for a while after one.
_QUIET_PROFILE_BATCHES_PER_SECOND: Final = 2
_FAST_PROFILE_SWEEP_S: Final = 60.0
# time for changes begun by the previously active node to replicate
_REPLICATION_WAIT_AFTER_FAILOVER_S: Final = 1.0


def _create_cdr_file(config: Config) -> CdrFile | None:
    """Return the CDR file, if any. Its journal is always kept, because a single node may join a cluster later."""
    if config.dialog.cdr_file is None:
        return None
    journal = config.node.runtime_dir / CDR_JOURNAL_FILE
    with suppress(OSError):  # the first CDR creates it too
        start_journal(journal, config.dialog.cdr_file)
    return CdrFile(config.dialog.cdr_file, journal)


class DialogMaintenance:
    """Runs the timekeeper's periodic work on dialogs.

    It checks dialog timers, writes CDRs, and removes calls that no longer exist from dialog
    profiles.
    """

    def __init__(self, process_context: ChildProcessContext, history: EventHistoryWriter | None = None) -> None:
        self._process_context = process_context
        self._dialog_tracker = create_dialog_tracker(process_context, HybridClock())
        self._expiry_sweep: DialogExpirySweep | None = None
        if self._dialog_tracker is not None:
            file = _create_cdr_file(process_context.config)
            variables = process_context.config.dialog.cdr_variables
            self._expiry_sweep = DialogExpirySweep(process_context, self._dialog_tracker, file, variables, history)
        self._answered_call_reporter: AnsweredCallReporter | None = None
        if self._dialog_tracker is not None:
            self._outage_check = OutageCheck(process_context, self._dialog_tracker)
            self._clock_step_check = ClockStepCheck(process_context, self._dialog_tracker)
            self._media_watch = MediaWatch(process_context, self._dialog_tracker)
            self._sweep_schedule = ExpirySweepSchedule(process_context, self._dialog_tracker.store.table)
        if self._dialog_tracker is not None and history is not None:
            self._answered_call_reporter = AnsweredCallReporter(
                process_context, self._dialog_tracker.store, history.webhook
            )
        self._next_sweep_at = self._fast_profile_sweep_until = 0.0
        self._restart_count = -1
        self._written_cdr_count = 0
        self._cluster_state = process_context.tables.cluster_state
        self._sharing_tag_change_count = 0
        process_context.reload_prepare_callback = self.prepare_reload

    def prepare_reload(self, process_context: ChildProcessContext) -> ReloadCommitCallback:
        """Prepare the dialog settings of a reloaded configuration, without applying them yet.

        Return the function that applies them.
        """
        rules = dialog_tracking_settings_from_config(process_context.config)

        def commit() -> None:
            if self._dialog_tracker is not None:
                self._dialog_tracker.store.rules = rules

        return commit

    @property
    def is_answered_call_webhook_enabled(self) -> bool:
        """True if answered calls are reported to the webhook."""
        return self._answered_call_reporter is not None and self._answered_call_reporter.is_enabled

    def report_answered_calls_to_webhook(self, now: float, wall_ms: int) -> None:
        """Report newly answered calls; called several times a second."""
        if self._answered_call_reporter is not None:
            self._answered_call_reporter.tick(now, wall_ms)

    def watch_media(self, now: float, wall_ms: int) -> bool:
        """Check anchored calls. Return True if this is needed again within `MEDIA_WATCH_INTERVAL_MS`."""
        if self._dialog_tracker is None or not self._media_watch.is_active:
            return False
        if not self._outage_check.is_table_outdated(now):
            self._media_watch.tick(now, wall_ms)
        return True

    def tick(self, now: float, wall_ms: int) -> None:
        """Scan the dialog table for expired timers if a scan is due, purge the markers of deleted
        dialogs, and remove ended calls from dialog profiles. Called once a second.
        """
        if self._dialog_tracker is None or self._expiry_sweep is None:
            return
        store = self._dialog_tracker.store
        store.set_time(wall_ms, now)
        SteadyClock(store.table).save_system_clock_adjustment(wall_ms, int(now * 1_000))
        self._process_context.heartbeat_and_yield_cpu()
        if self._outage_check.is_table_outdated(now):
            return
        self._clock_step_check.tick()
        self._outage_check.tick(wall_ms)
        self._check_sharing_tags(now)
        is_sweep_due = self._sweep_schedule.is_sweep_needed(store.wall)
        chunk_count = _MAX_CLEANUP_BATCHES_PER_SECOND if is_sweep_due else 1
        if is_sweep_due and now >= self._next_sweep_at:
            self._expiry_sweep.process_due_dialogs()
            self._wake_archiver()
        if self._cluster_state is not None and store.rules.replicated and store.table.count:
            replicated_version = self._cluster_state.replication_watermark()
            purge_version = max(replicated_version, self._cluster_state.expiry_cutoffs()[2])
            if self._process_context.config.dialog.db_mode in {DIALOG_MODE_REALTIME, DIALOG_MODE_DELAYED}:
                purge_version = min(
                    purge_version,
                    persisted_deletions_watermark(self._process_context.tables.storage_status.read(), DIALOGS_TABLE_ID),
                )
            is_nearly_full = self._expiry_sweep.is_dialog_table_nearly_full
            for _ in range(_MAX_TOMBSTONE_BATCHES_PER_SECOND if is_nearly_full else chunk_count):
                self._expiry_sweep.sweep_tombstones(purge_version, replicated_version)
                self._process_context.heartbeat_and_yield_cpu()
                if self._expiry_sweep.tombstone_cursor == 0:
                    break
        self._remove_stale_profile_members(self._expiry_sweep, chunk_count, now)

    def _wake_archiver(self) -> None:
        """Have new CDRs copied now, because the peers are about to remove their records of those calls."""
        context = self._process_context
        if context.config.keeps_cdr_copies and context.config.cluster.is_clustering_enabled:
            written = context.tables.process_table.counters(context.process_table_row).get(CDR_WRITTEN)
            if written != self._written_cdr_count:
                self._written_cdr_count = written
                with suppress(OSError):  # the archiver also polls the file
                    send_to_archiver(context.config.node.runtime_dir, THIS_NODE, READ_COMMAND)

    def _remove_stale_profile_members(self, sweep: DialogExpirySweep, chunk_count: int, now: float) -> None:
        restart_count = self._process_context.tables.process_table.counter_total(PROCESS_RESTARTS)
        if restart_count != self._restart_count:
            self._restart_count, self._fast_profile_sweep_until = restart_count, now + _FAST_PROFILE_SWEEP_S
        if now > self._fast_profile_sweep_until:
            chunk_count = min(chunk_count, _QUIET_PROFILE_BATCHES_PER_SECOND)
        removed = 0
        for _ in range(chunk_count):
            removed += sweep.remove_stale_profile_members()
            self._process_context.heartbeat_and_yield_cpu()
            if sweep.profile_member_cursor == 0:
                break
        if removed:
            self._fast_profile_sweep_until = now + _FAST_PROFILE_SWEEP_S
            self._process_context.log.debug("stale profile members removed", members=removed)

    def _check_sharing_tags(self, now: float) -> None:
        """Schedule an early scan of the dialogs if a sharing tag has changed state.

        After a failover, this node may have become responsible for the timers of another node's
        dialogs.
        """
        if (
            self._cluster_state is not None
            and self._cluster_state.sharing_tag_change_count() != self._sharing_tag_change_count
        ):
            self._sharing_tag_change_count = self._cluster_state.sharing_tag_change_count()
            self._next_sweep_at = now + _REPLICATION_WAIT_AFTER_FAILOVER_S
