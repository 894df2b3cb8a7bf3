"""Builds a process's dialog tracker, subscription store and their settings from the configuration."""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.dialog.profiles import DialogProfiles
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.store import DialogStore
from proxy.dialog.tracker import DialogTracker
from proxy.features.b2bua.bridges import enable_bridging
from proxy.features.blf.notify import NotifySender
from proxy.features.dialog_tracking.call_tracker import set_dialog_tracker
from proxy.features.media_moves.mover import encode_check_request
from proxy.features.pickup.call_pickup import add_pickup_branch
from proxy.features.recording.recorder_set import SetsWithoutReinviteChecks
from proxy.features.recording.recordings import enable_recording
from proxy.features.uac.credentials import PartyCredentials
from proxy.shm.dialog_table import DialogTable
from proxy.shm.location_table import LocationTable
from proxy.shm.process_table import Counters
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.subscriptions.subscriptions import Subscriptions
from proxy.versions.hlc import HybridClock
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, send_to_worker_owning_call
from workers.runtime.logs import Log
from workers.settings.cluster_rules import gateway_quota_cluster_id
from workers.settings.sections import Config
from workers.settings.storage import DialogSettings
from workers.tables.dialogs import make_dialog_timer_settings

# added to Timer C: the wait after a CANCEL, plus a margin
_EARLY_DIALOG_TIME_BEYOND_TIMER_C_S: Final = 120


class DialogTables(NamedTuple):
    """The shared tables of dialog tracking."""

    dialogs: DialogTable
    profiles: DialogProfileTable
    cluster_state: SharedClusterState | None


class WorkerDialogTables(NamedTuple):
    """The shared tables of dialog tracking and of the features that build on it."""

    tracking: DialogTables
    subscriptions: LocationTable


def open_worker_dialog_tables(process_context: ChildProcessContext) -> WorkerDialogTables | None:
    """Return the tables for `install_dialog_features`, or None if dialog tracking is off."""
    tracking, subscriptions = _open_dialog_tables(process_context), process_context.tables.subscriptions
    return None if tracking is None or subscriptions is None else WorkerDialogTables(tracking, subscriptions)


def _open_dialog_tables(process_context: ChildProcessContext) -> DialogTables | None:
    tables = process_context.tables
    if tables.dialogs is None or tables.dialog_profiles is None:
        return None
    tables.dialogs.slabs.preferred_free_list = process_context.process_table_row
    return DialogTables(tables.dialogs, tables.dialog_profiles, tables.cluster_state)


def create_dialog_tracker(process_context: ChildProcessContext, clock: HybridClock) -> DialogTracker | None:
    """Create the dialog tracker for a process, or return None if dialog tracking is off."""
    if (tables := _open_dialog_tables(process_context)) is None:
        return None
    counters = process_context.tables.process_table.counters(process_context.process_table_row)
    return _build_dialog_tracker(process_context.config, tables, clock, counters)


def _build_dialog_tracker(
    config: Config, tables: DialogTables, clock: HybridClock, counters: Counters
) -> DialogTracker:
    uses_quotas = gateway_quota_cluster_id(config) > 0
    profiles = DialogProfiles(tables.profiles, config.dialog.profiles, config.dialog.profiles_no_value, uses_quotas)
    rules = dialog_tracking_settings_from_config(config)
    return DialogTracker(DialogStore(tables.dialogs, profiles, rules, clock, counters, tables.cluster_state))


def create_subscription_store(process_context: ChildProcessContext, clock: HybridClock) -> Subscriptions:
    """Create the store of subscriptions to the dialog event package (BLF).

    Call this only if dialog tracking is on, because the shared table does not exist otherwise.
    """
    assert process_context.tables.subscriptions is not None
    return _build_subscription_store(process_context.config, process_context.tables.subscriptions, clock)


def _build_subscription_store(config: Config, table: LocationTable, clock: HybridClock) -> Subscriptions:
    return Subscriptions(table, clock, config.node.id, config.dialog.sharing_tag.encode())


def dialog_tracking_settings_from_config(config: Config) -> DialogTrackingSettings:
    """Build the `DialogTrackingSettings` from a node's configuration."""
    nodes = config.is_data_kind_replicated("dialogs"), config.cluster.anycast
    return build_dialog_tracking_settings(config.dialog, config.node.id, config.limits.timer_c_seconds, *nodes)


def build_dialog_tracking_settings(
    settings: DialogSettings, node: int, timer_c: int, replicated: bool = False, anycast: bool = False
) -> DialogTrackingSettings:
    """Convert the `[dialog]` settings to the `DialogTrackingSettings` that the dialog tracker uses.
    `node` is this node's ID and `timer_c` is Timer C in seconds. `replicated` says whether the
    cluster replicates dialogs, and `anycast` whether its nodes share an anycast address.
    """
    return DialogTrackingSettings(
        node_id=node,
        tracks_all_calls=settings.automatic,
        refuse_when_full=settings.when_full == "refuse",
        default_max_call_duration_s=settings.default_timeout,
        timer_settings=make_dialog_timer_settings(settings),
        rejects_requests_after_end=settings.late_requests == "refuse",
        setup_timeout_s=timer_c + _EARLY_DIALOG_TIME_BEYOND_TIMER_C_S,
        replicated=replicated,
        is_anycast_cluster=anycast,
        is_stored_in_database=settings.is_stored_in_database,
        default_sharing_tag=settings.sharing_tag.encode(),
    )


class DialogStateLogger:
    """Logs dialog state changes with the fields of OpenSIPS' E_DLG_STATE_CHANGED event."""

    def __init__(self, log: Log) -> None:
        self._log = log

    def enable_if_debug_level(self, tracker: DialogTracker) -> None:
        """Turn the logging of dialog state changes on or off to match the current log level.

        The logger is attached to `tracker` only while debug logging is enabled. Called once a
        second.
        """
        tracker.store.on_dialog_state_change = self._on_state_changed if self._log.is_level_enabled("debug") else None

    def _on_state_changed(self, key: bytes, old_state: int, payload: bytes) -> None:
        """Log a dialog state change at debug level."""
        record = decode_dialog_record(key, payload)
        self._log.debug(
            "dialog state changed",
            id=record.did,
            db_id=record.db_id,
            callid=record.call_id,
            from_tag=record.caller.tag,
            to_tag=record.callees[-1].tag if record.callees else b"",
            old_state=old_state,
            new_state=record.state,
        )


def install_dialog_features(worker: WorkerContext, config: Config, tables: WorkerDialogTables) -> None:
    """Install dialog tracking, the features that build on it, and their internal message handlers."""
    clock = worker.record_version_clock
    tracker = _build_dialog_tracker(config, tables.tracking, clock, worker.counters)
    subscriptions = tracker.subscriptions = _build_subscription_store(config, tables.subscriptions, clock)
    set_dialog_tracker(worker, tracker)
    bridges = enable_bridging(worker, tracker)
    enable_recording(worker)
    worker.features[SetsWithoutReinviteChecks] = SetsWithoutReinviteChecks(
        name for name, each in config.gateways.items() if not each.reinvite_checks
    )
    worker.features[PartyCredentials] = PartyCredentials(
        (each.party_key, (each.username.encode(), each.password.encode())) for each in config.dialog.credentials
    )
    notify_sender, handlers = NotifySender(worker, subscriptions), worker.internal_message_handlers
    handlers[int(InternalMessage.BRIDGED_LEG_WORK_DUE)] = bridges.on_worker_message
    handlers[int(InternalMessage.DIALOG_TIMER_EXPIRED)] = bridges.in_dialog_sender.send_due_requests_for_dialog
    handlers[int(InternalMessage.PING_DIALOG)] = bridges.in_dialog_sender.probe_dialog
    handlers[int(InternalMessage.CALL_PICKUP)] = partial(add_pickup_branch, worker)
    handlers[int(InternalMessage.SEND_DIALOG_NOTIFY)] = notify_sender.send_or_queue_notify
    handlers[int(InternalMessage.WATCHERS_AT_SUBSCRIPTION_LIMIT)] = notify_sender.set_watchers_at_subscription_limit


def request_media_check(process_context: ChildProcessContext, call: Dialog) -> None:
    """Tell the responsible worker that a call has to move to another media relay."""
    call_id, message = encode_check_request(call, call.store.wall_ms)
    send_to_worker_owning_call(process_context, call_id, InternalMessage.CHECK_MEDIA, message)
