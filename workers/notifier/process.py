"""The notifier process: reads the shared log of table changes and has workers send NOTIFYs.

While there are no subscriptions or other sites, it only checks for new subscriptions. All its state can be rebuilt
from the shared tables (rule R10 in ARCHITECTURE.md). After any process or node has crashed, all
subscribers are notified again, because the last NOTIFY may have been lost in the crash.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from proxy.dialog.encoding.change_filter import CallChangeFilter
from proxy.errors import LockTimeout
from proxy.features.blf.call_index import TenantCallIndex
from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.registrar.expire import BindingExpiryCutoffs, expiry_cutoffs_without_cluster
from proxy.shm.batch_scan import iter_batches
from proxy.shm.change_reader import TableChangeLogReader
from proxy.shm.changes import ENTRY_NOT_YET_WRITTEN, ENTRY_OVERWRITTEN, ENTRY_RECORD_CHANGED
from proxy.shm.named_values import encode_pairs
from proxy.shm.table_ids import (
    CHANGE_LOG_READER_ID_FOR_NOTIFIER,
    DIALOGS_TABLE_ID,
    LOCATION_TABLE_ID,
    SUBSCRIPTIONS_TABLE_ID,
)
from proxy.sip.address import parse_hostport_with_uri_params
from proxy.subscriptions.notification import Notification
from proxy.subscriptions.notifier import Notifier
from proxy.subscriptions.site_calls import SiteCallStates
from proxy.subscriptions.subscriptions import watched_aor
from proxy.versions.hlc import HybridClock
from workers.notifier.site_publisher import SiteCallPublisher
from workers.runtime.dialogs import create_subscription_store
from workers.runtime.internal_messages import InternalMessage, broadcast_to_workers, send_to_worker_owning_call
from workers.runtime.periodic_loop import run_periodic_loop
from workers.settings.registrar_rules import build_registrar_rules
from workers.tables.users import DOMAIN_CACHED_TABLE_ID

if TYPE_CHECKING:
    from proxy.registrar.binding import Binding
    from proxy.registrar.lookup import Target
    from proxy.shm.dialog_table import DialogTable
    from proxy.shm.table import SharedHashTable
    from proxy.subscriptions.subscriptions import Subscriptions
    from workers.runtime.child import ChildProcessContext

TABLE_CHANGES_POLL_INTERVAL_MS: Final = 100
IDLE_SLEEP_MS: Final = 2_000  # sleep time without subscriptions or changes; the next change ends it
_SIBLING_EXIT_CHECK_INTERVAL_S: Final = 1.0  # interval for checking which processes are alive
_MAX_TABLE_CHANGES_PER_ITERATION: Final = 10_000  # change ring entries per iteration
RECORDS_PER_TABLE_SCAN_BATCH: Final = 500  # records per scan batch
_TABLES_WATCHED_FOR_CHANGES: Final = (DIALOGS_TABLE_ID, SUBSCRIPTIONS_TABLE_ID, LOCATION_TABLE_ID)


def run(process_context: ChildProcessContext) -> int:
    """Run the notifier process until it is asked to stop."""
    subscriptions = create_subscription_store(process_context, HybridClock())
    dialogs = process_context.tables.dialogs
    assert dialogs is not None
    wakeup_fd = process_context.eventfds_of_change_readers[CHANGE_LOG_READER_ID_FOR_NOTIFIER]
    return run_periodic_loop(
        process_context, NotifierProcess(process_context, subscriptions, dialogs).run_iteration, wakeup_fd
    )


class NotifierProcess:
    """The main loop of the process that triggers BLF and presence NOTIFYs.

    It reads changes of dialogs, subscriptions and registrations and passes them to a `Notifier`,
    which decides which subscribers to notify.
    """

    def __init__(self, process_context: ChildProcessContext, subscriptions: Subscriptions, calls: DialogTable) -> None:
        self._process_context = process_context
        self._subscriptions = subscriptions
        self._dialog_table = calls
        self._cluster_state = process_context.tables.cluster_state
        self._table_change_reader = TableChangeLogReader(process_context.tables.change_ring)
        self._counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self._notifier: Notifier | None = None  # None while there are no subscriptions
        self._site_publisher: SiteCallPublisher | None = None
        if process_context.config.cluster.has_sites and process_context.tables.dialog_profiles is not None:
            self._site_publisher = SiteCallPublisher(calls, SiteCallStates(process_context.tables.dialog_profiles))
        self._call_changes = CallChangeFilter()
        self._is_call_index_complete = False  # the call index is complete
        self._next_sibling_exit_check_at = 0.0
        self._settings_used_for_call_index: tuple[
            object, ...
        ] = ()  # the domain configuration that the index is based on
        self._sharing_tag_change_count = (
            0 if self._cluster_state is None else self._cluster_state.sharing_tag_change_count()
        )
        self._live_sibling_pids: set[int] = set()
        # calls may have ended before this node took them over
        self._must_ping_existing_dialogs = not process_context.predecessor_last_heartbeat_at
        self._last_seen_table_change_position = -1  # the change ring's head at the last iteration
        # the list last sent to the workers; None forces a resend
        self._watchers_at_subscription_limit: list[bytes] | None = None

    def run_iteration(self, now: float, wall_ms: int) -> int:
        """Run one loop iteration and return the milliseconds until the next."""
        ring = self._table_change_reader.ring
        ring.cancel_reader_wakeup(CHANGE_LOG_READER_ID_FOR_NOTIFIER)
        self.tick(now, wall_ms)
        previous_position = self._last_seen_table_change_position
        self._last_seen_table_change_position = ring.head_position
        is_busy = self._notifier is not None or self._last_seen_table_change_position != previous_position
        if is_busy or not ring.request_reader_wakeup(
            CHANGE_LOG_READER_ID_FOR_NOTIFIER, self._last_seen_table_change_position
        ):
            return TABLE_CHANGES_POLL_INTERVAL_MS
        return IDLE_SLEEP_MS

    def tick(self, now: float, wall_ms: int) -> None:
        """Read the latest changes to dialogs, subscriptions and registrations, and have NOTIFYs
        sent to the BLF and presence subscribers that they affect.
        """
        if not self._subscriptions.table.approximate_count and self._site_publisher is None:
            self._notifier = None
            self._publish_watchers_at_subscription_limit([])
            return
        try:
            if now >= self._next_sibling_exit_check_at:
                self._next_sibling_exit_check_at = now + _SIBLING_EXIT_CHECK_INTERVAL_S
                self._check_if_notifies_must_be_resent(now)
            if self._notifier is None:
                self._notifier, self._is_call_index_complete = self._create_notifier(), False
            was_complete, self._is_call_index_complete = self._is_call_index_complete, False
            if not (was_complete and self._pass_table_changes_to_notifier(self._notifier, now, wall_ms // 1_000)):
                self._rebuild_call_index(self._notifier, now, wall_ms // 1_000)
            self._is_call_index_complete = True
            if self._must_ping_existing_dialogs:
                self._notifier.schedule_liveness_check_of_calls()
                self._must_ping_existing_dialogs = False
            self._notifier.tick(now, wall_ms)
            self._publish_watchers_at_subscription_limit(self._notifier.watchers_at_subscription_limit())
        except LockTimeout:  # the next iteration continues
            self._counters.add(LOCK_TIMEOUTS, 1)

    def _create_notifier(self) -> Notifier:
        domains = build_registrar_rules(self._process_context).domains
        if self._process_context.tables.domain_and_address_rows is not None:
            domain_rows = self._process_context.tables.domain_and_address_rows.read_rows(DOMAIN_CACHED_TABLE_ID)
            domains.load_rows(domain_rows[1] if domain_rows else ())
        calls = TenantCallIndex(self._dialog_table, self._process_context.tables.location, domains)
        callbacks = (
            self._is_responsible_for_watcher,
            self._ask_worker_to_send_notify,
            self._ask_worker_to_ping_dialog,
            self._get_subscription_expiry_cutoffs,
        )
        shows_callers = self._process_context.config.dialog.lamps_show_callers
        sites = None if self._site_publisher is None else self._site_publisher.states
        return Notifier(self._subscriptions, calls, *callbacks, shows_callers, self._is_phone_reachable, sites)

    def _update_call(self, notifier: Notifier, key: bytes, payload: bytes | None, wall_s: int) -> frozenset[bytes]:
        """Index a call's current record and publish it for other sites; return the parties that it affects."""
        if self._site_publisher is not None:
            self._site_publisher.on_call_change(notifier.calls_by_user, key, payload, wall_s)
        return notifier.calls_by_user.update_call(key, payload)

    def _is_phone_reachable(self, phone: Target) -> bool:
        """Return True if a phone may still be reachable.

        A phone is unreachable only if all its connections have closed and a push notification
        cannot wake it. Connections to another node count as open, because their state is unknown
        here.
        """
        streams = self._process_context.stream_tables
        if streams is None or phone.push_notification_data or phone.origin != self._process_context.config.node.id:
            return True
        address = parse_hostport_with_uri_params(phone.received)
        if address is None or not address.flow or streams.flow_tables.is_open(address.flow):
            return True
        return phone.fallback_outbound_flow is not None and self._is_phone_reachable(phone.fallback_outbound_flow)

    def _check_if_notifies_must_be_resent(self, now: float) -> None:
        """Check whether BLF subscribers must be notified again although no dialog or subscription has changed.

        The causes are a change of the domains or BLF settings, the exit of a process, and a sharing
        tag failover. NOTIFYs may have been lost or become outdated in each case.
        """
        config, row_lists = (self._process_context.config, self._process_context.tables.domain_and_address_rows)
        generation = 0 if row_lists is None else row_lists.table_version(DOMAIN_CACHED_TABLE_ID)
        names = (config.node.domains, generation, config.dialog.lamps_show_callers)
        live_pids = {row.pid for row in self._process_context.tables.process_table.occupied_rows()}
        tags = 0 if self._cluster_state is None else self._cluster_state.sharing_tag_change_count()
        if names != self._settings_used_for_call_index:
            self._notifier = None
        elif self._notifier is not None and (
            tags != self._sharing_tag_change_count or self._live_sibling_pids - live_pids
        ):
            self._notifier.resend_possibly_lost_notifies(now, tags != self._sharing_tag_change_count)
        self._must_ping_existing_dialogs |= tags != self._sharing_tag_change_count
        if live_pids - self._live_sibling_pids:
            self._watchers_at_subscription_limit = None
        self._settings_used_for_call_index = names
        self._live_sibling_pids = live_pids
        self._sharing_tag_change_count = tags

    def _rebuild_call_index(self, notifier: Notifier, now: float, wall_s: int) -> None:
        """Scan the whole dialog and subscription tables to rebuild the index of each user's calls
        and the list of users that are watched by BLF.
        """
        self._table_change_reader.skip_to_ring_head()
        notifier.calls_by_user.clear()
        self._call_changes.clear()
        parties: set[bytes] = set()
        for key, payload in self._iter_records(self._dialog_table):
            parties |= self._update_call(notifier, key, payload, wall_s)
        if self._site_publisher is not None:
            self._site_publisher.forget_removed_calls(notifier.calls_by_user, wall_s)
        for aor in {watched_aor(key) for key, _ in self._iter_records(self._subscriptions.table)}:
            notifier.schedule_update_for_watched_user(aor, now, wall_s)
        notifier.on_call_change(parties, now)

    def _iter_records(self, table: SharedHashTable) -> Iterator[tuple[bytes, bytes]]:
        for records in iter_batches(table.scan, RECORDS_PER_TABLE_SCAN_BATCH):
            yield from records
            self._process_context.heartbeat_and_yield_cpu()

    def _pass_table_changes_to_notifier(self, notifier: Notifier, now: float, wall_s: int) -> bool:
        """Pass new changes of dialogs, subscriptions and registrations to the notifier.

        They are read from the change ring, the shared log of table writes. Return False if entries
        were lost, in which case the tables must be rescanned.
        """
        ring = self._table_change_reader.ring
        changed: dict[int, set[bytes]] = {followed_table: set() for followed_table in _TABLES_WATCHED_FOR_CHANGES}
        for _ in range(_MAX_TABLE_CHANGES_PER_ITERATION):
            state = self._table_change_reader.read_next_entry(int(now * 1_000))
            if state == ENTRY_NOT_YET_WRITTEN:
                break
            if state == ENTRY_OVERWRITTEN or (state != ENTRY_RECORD_CHANGED and ring.last_read_table_id in changed):
                return False
            if ring.last_read_table_id in changed:
                changed[ring.last_read_table_id].add(ring.last_read_key)
        for key in changed[DIALOGS_TABLE_ID]:
            record = self._dialog_table.read(key)
            if self._call_changes.has_changed(key, record):
                notifier.on_call_change(self._update_call(notifier, key, record, wall_s), now)
        for key in changed[SUBSCRIPTIONS_TABLE_ID]:
            notifier.on_subscription_change(watched_aor(key), now)
        for aor in changed[LOCATION_TABLE_ID]:
            notifier.on_registration_change(aor, now, wall_s)
        return True

    def _publish_watchers_at_subscription_limit(self, watchers: list[bytes]) -> None:
        """Tell the workers which BLF subscribers already watch the maximum number of users.

        The list is only sent if it has changed since the last time.
        """
        if watchers != self._watchers_at_subscription_limit:
            self._watchers_at_subscription_limit = watchers
            names = encode_pairs([(b"", name) for name in watchers])
            broadcast_to_workers(self._process_context, InternalMessage.WATCHERS_AT_SUBSCRIPTION_LIMIT, names)

    def _is_responsible_for_watcher(self, watcher: Binding) -> bool:
        return self._cluster_state is None or self._cluster_state.is_this_node_responsible_for_record(
            watcher.sharing_tag, watcher.origin_node
        )

    def _ask_worker_to_send_notify(self, notification: Notification) -> bool:
        call_id, message = notification.watcher.call_id, notification.encode()
        return send_to_worker_owning_call(self._process_context, call_id, InternalMessage.SEND_DIALOG_NOTIFY, message)

    def _ask_worker_to_ping_dialog(self, key: bytes) -> bool:
        call_id = key.partition(b"\0")[0]
        return send_to_worker_owning_call(self._process_context, call_id, InternalMessage.PING_DIALOG, key)

    def _get_subscription_expiry_cutoffs(self, wall_s: int) -> BindingExpiryCutoffs:
        if self._cluster_state is None:
            return expiry_cutoffs_without_cluster(self._subscriptions.node_id, wall_s)
        node, grace, tombstone_cutoff = self._cluster_state.expiry_cutoffs(self._subscriptions.sharing_tag)
        return BindingExpiryCutoffs(node, wall_s, grace, tombstone_cutoff)
