"""Writes the event history. This runs in the timekeeper, the process for periodic tasks, which
records both the events it detects and those that other processes queue.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from typing import Final

import cython

from proxy.dialog.billing.ended_call import encode_call_event
from proxy.dialog.encoding.layout import BYE_PENDING_FLAGS, FLAG_CDR_WRITE_STARTED, FLAG_RECORDER_LEG
from proxy.dialog.view import DialogView
from proxy.errors import ShmError
from proxy.limits.counters import CALL_AND_REGISTRATION_EVENTS_LOST
from proxy.registrar.binding import decode_bindings
from proxy.registrar.expire import BindingExpiryCutoffs
from proxy.registrar.history_events import expiry_event
from proxy.registrar.layout import TOMBSTONE_FLAG
from proxy.registrar.record import binding_count
from proxy.shm.history import (
    MAX_EVENTS_TO_CHECK_FOR_DUPLICATES,
    CallAndRegistrationHistory,
    EventCategory,
    EventKind,
    HistoryEvent,
)
from proxy.shm.history_codec import (
    NODE_ID_OFFSET,
    add_answered_call_to_history,
    add_first_registration_to_history,
    concatenate_events,
    is_answered_call,
)
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage
from workers.tables.history_files import HOUR_MS, HistoryFiles, find_history_limit
from workers.timekeeper.daily_metrics import DailyMetricsSampler
from workers.timekeeper.erasures import PendingErasures
from workers.timekeeper.traffic_samples import TrafficSampler
from workers.timekeeper.webhook import MAX_OUTBOX_OPEN_FAILURES, NAME_AND_FIELDS_BY_EVENT_KIND, WebhookOutboxWriter

if not cython.compiled:
    from proxy.shm.little_endian import get_u16

_FILE_OPEN_RETRY_DELAY_S: Final = 5.0  # retry delay if the file cannot be opened
_EXPIRED_EVENTS_PER_BATCH: Final = 1_000
_MAX_EVENTS_PER_TICK: Final = 20_000
_EVENTS_PER_CPU_YIELD: Final = 64
# The shares of the history that each group of rejections may fill per retention period
_REJECTION_SHARE: Final = 0.5  # calls of users and gateways
_REGISTRATION_REJECTION_SHARE: Final = 0.125  # REGISTERs for existing users
_UNAUTHENTICATED_REJECTION_SHARE: Final = 0.25  # all others
_MAX_UNAUTHENTICATED_REJECTION_BYTES: Final = 16 << 20
_TYPICAL_EVENT_BYTES: Final = 200
_SIP_STATUS_OK: Final = 200
MAX_CALLS_IN_DUPLICATE_FILTER: Final = 20_000  # ended calls remembered as already recorded
_CALL_EVENTS_PER_REPLICATION_BATCH: Final = 8  # the longest events then stay below 64 KiB


class _RejectionQuota:
    """The bytes that one group of rejections may still add to the history. It refills once per retention period."""

    def __init__(self, size_bytes: float) -> None:
        self.size_bytes = self.left_bytes = size_bytes

    def refill(self, share: float) -> None:
        self.left_bytes = min(self.size_bytes, self.left_bytes + self.size_bytes * share)


class EventHistoryWriter:
    """Writes events such as registrations, calls and rejected requests to the event history file,
    and passes them on to the webhook. It removes events older than `[control] history_hours`.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._counters = process_context.tables.process_table.counters(process_context.process_table_row)
        settings = process_context.config.control
        self._files = HistoryFiles(process_context.config, process_context.log.warning, process_context.heartbeat)
        self._erasures = PendingErasures(process_context)
        self._node_id = process_context.config.node.id
        self._retention_hours = settings.history_hours
        self.webhook = WebhookOutboxWriter(process_context)
        self.daily_metrics_sampler = DailyMetricsSampler(process_context)
        # the durations and costs of ended calls by the CDR's `gateways`, until `GatewayQualitySampler` takes them
        self.gateway_calls: defaultdict[bytes, list[tuple[int, int]]] = defaultdict(list)
        self._traffic_sampler = TrafficSampler(process_context)
        self._history: CallAndRegistrationHistory | None = None
        self._next_file_open_attempt_at = self._last_tick_at = 0.0
        self._file_open_failure_count = 0
        # ended calls, the oldest first
        self._recorded_unanswered_call_keys: OrderedDict[tuple[bytes, int], None] = OrderedDict()
        self._call_events_to_replicate: list[bytes] = []
        # A flood of rejected requests with made-up user names must not displace useful events.
        limit_bytes = find_history_limit(process_context.config)
        self._customer_quota = _RejectionQuota(limit_bytes * _REJECTION_SHARE)
        self._registration_quota = _RejectionQuota(limit_bytes * _REGISTRATION_REJECTION_SHARE)
        self._unauthenticated_quota = _RejectionQuota(
            min(limit_bytes * _UNAUTHENTICATED_REJECTION_SHARE, _MAX_UNAUTHENTICATED_REJECTION_BYTES)
        )

    def tick(self, now: float, wall_ms: int) -> None:
        """Open the files, record queued events and expire old ones; called once a second."""
        self.webhook.tick(now)
        self.daily_metrics_sampler.tick(wall_ms // 1_000)
        self._traffic_sampler.tick(wall_ms // 1_000)
        if self._retention_hours == 0:
            self._files.delete()
        elif self._history is None and now >= self._next_file_open_attempt_at:
            self._next_file_open_attempt_at = now + _FILE_OPEN_RETRY_DELAY_S
            try:
                self._history = self._files.open_for_writing(now)
            except ShmError as error:  # the previous version's timekeeper may still be writing
                self._file_open_failure_count += 1
                self._process_context.log.warning("cannot write history", reason=error)
        self._drain_event_queue()
        if self._history is not None:
            share = (now - self._last_tick_at) / (self._retention_hours * 3_600)
            self._customer_quota.refill(share)
            self._registration_quota.refill(share)
            self._unauthenticated_quota.refill(share)
            self._last_tick_at = now
            self._history.delete_older_than(wall_ms - self._retention_hours * HOUR_MS, _EXPIRED_EVENTS_PER_BATCH)
            self._files.delete_unused_files(now)
            self._erasures.tick(now)

    @property
    def _can_record_events(self) -> bool:
        """True once events can be recorded, because no output file is still waiting to be opened.

        The history file and the webhook outbox must each be open, disabled, or abandoned after
        repeated errors.
        """
        is_settled = (
            self._history is not None
            or self._retention_hours == 0
            or self._file_open_failure_count > MAX_OUTBOX_OPEN_FAILURES
        )
        return is_settled and self.webhook.can_accept_events

    def _drain_event_queue(self) -> None:
        """Move the events that other processes have queued into the history and the webhook outbox.

        While either file is still being opened, the events stay queued unless the queue is half
        full.
        """
        events = self._process_context.tables.history_event_inbox
        if events is None:
            return
        if not self._can_record_events and events.used_bytes < events.capacity_bytes // 2:
            return
        reports_registrations = self.webhook.is_subscribed_to_event(
            NAME_AND_FIELDS_BY_EVENT_KIND[EventKind.REGISTERED][0]
        )
        for index in range(_MAX_EVENTS_PER_TICK):
            body = events.peek()
            if body is None:
                break
            try:
                if self._history is not None and is_answered_call(body) and get_u16(body, NODE_ID_OFFSET):
                    add_answered_call_to_history(self._history.log, body)  # from a peer
                elif reports_registrations or not self._store_first_registration(body):
                    self._dispatch_event(HistoryEvent.decode(body))
            except ShmError:  # possibly an event from another program version
                continue
            finally:
                events.remove_peeked_message()
            if index % _EVENTS_PER_CPU_YIELD == 0:
                self._process_context.heartbeat_and_yield_cpu()

    def _store_first_registration(self, body: bytes) -> bool:
        """Store and replicate a user's first recent registration without decoding it; False for any other event."""
        if self._history is None:
            return False
        log, search_depth = self._history.log, MAX_EVENTS_TO_CHECK_FOR_DUPLICATES + 1
        stored = add_first_registration_to_history(log, body, self._node_id, search_depth)
        if stored and not get_u16(body, NODE_ID_OFFSET):
            self._replicate_event(stored)
        return bool(stored)

    def close(self) -> None:
        """Close the history file."""
        if self._history is not None:
            self._history.close()
            self._history = None

    def record_event(self, event: HistoryEvent) -> None:
        """Record an event that the timekeeper process itself has detected, such as an expired
        registration. If the history or webhook file is not open yet, the event is queued.
        """
        if self._can_record_events:
            self._dispatch_event(event)
        else:
            self._process_context.log.add_to_event_history(event)

    def _dispatch_event(self, event: HistoryEvent) -> None:
        """Store an event in the history. If it occurred on this node, also pass it to the webhook
        and to the other nodes.
        """
        if event.kind == EventKind.ERASURE:
            self._erasures.add(event.user, event.at_ms)
            return
        if event.node == 0 and self._is_not_duplicate_rejection(event):
            self.webhook.queue_event(event)
        if event.kind not in (EventKind.EMERGENCY_CALL, EventKind.SPENDING_ALERT):  # the history gets the call itself
            self._store_event(event)

    def _is_not_duplicate_rejection(self, event: HistoryEvent) -> bool:
        """Return True unless the event is a duplicate of a rejected-request event that is already in the history."""
        is_rejection = event.code not in (0, _SIP_STATUS_OK)
        return not is_rejection or self._history is None or self._history.find_event_to_merge_with(event) is None

    def _store_event(self, event: HistoryEvent) -> None:
        if event.category == EventCategory.FAILURES:
            self.daily_metrics_sampler.failure_events_since_update += event.occurrences
        if self._history is None:
            return
        is_rejection = event.code not in (0, _SIP_STATUS_OK) or event.kind == EventKind.UNREADABLE
        quota = self._select_quota(event)
        if is_rejection and quota.left_bytes <= 0:
            return
        if event.node == 0:
            event = event._replace(node=self._process_context.config.node.id)
            self._replicate_event(event.encode())
        if self._history.add(event) and is_rejection:
            quota.left_bytes -= _TYPICAL_EVENT_BYTES + len(event.failed_attempts)

    def _select_quota(self, event: HistoryEvent) -> _RejectionQuota:
        if not event.call_id:  # anybody can cause a failed REGISTER of a user, so those must not displace calls
            return self._registration_quota if event.callee_account else self._unauthenticated_quota
        was_admitted = event.caller_account or event.callee_account or event.reason or event.gateways
        return self._customer_quota if was_admitted else self._unauthenticated_quota

    def _replicate_event(self, body: bytes) -> None:
        mailbox = self._process_context.clusterer_mailbox
        if mailbox is not None and not mailbox.put(bytes((InternalMessage.HISTORY_EVENT,)) + body):
            self._counters.add(CALL_AND_REGISTRATION_EVENTS_LOST)

    def record_ended_call(self, call: DialogView, is_being_removed: bool = False) -> None:
        """Add an ended call to the event history, unless it is already there.

        `key` and `payload` are the call's entry in the dialog table. The call is skipped while a
        BYE is still pending, unless it `is_being_removed`, and once the writing of its CDR has started.
        An INVITE that was only challenged (401, 407) is not recorded, nor is a dialog with a recorder.
        """
        flags = call.flags
        if flags & (FLAG_CDR_WRITE_STARTED | FLAG_RECORDER_LEG) or (flags & BYE_PENDING_FLAGS and not is_being_removed):
            return
        body = encode_call_event(call, self._node_id)
        if is_answered_call(body):
            if self._history is not None and add_answered_call_to_history(self._history.log, body):
                self._call_events_to_replicate.append(body)
        elif self._mark_call_recorded_if_new((call.key, call.created_ms)):
            event = HistoryEvent.decode(body)
            # a challenged INVITE is sent again
            if event.rejected_by or event.code not in (401, 407):
                self._process_context.log.on_failure(event)
                self._store_event(event._replace(node=0))

    def replicate_answered_call_events(self) -> None:
        """Send the newly recorded history events of answered calls to the other cluster nodes."""
        calls, self._call_events_to_replicate = self._call_events_to_replicate, []
        mailbox = self._process_context.clusterer_mailbox
        if mailbox is None:
            return
        for start in range(0, len(calls), _CALL_EVENTS_PER_REPLICATION_BATCH):
            batch = calls[start : start + _CALL_EVENTS_PER_REPLICATION_BATCH]
            if not mailbox.put(bytes((InternalMessage.HISTORY_EVENT_BATCH,)) + concatenate_events(batch)):
                self._counters.add(CALL_AND_REGISTRATION_EVENTS_LOST, len(batch))

    def _mark_call_recorded_if_new(self, call: tuple[bytes, int]) -> bool:
        """Return True the first time that a failed call is seen, and remember the call.

        This keeps duplicates out of the event history, because the periodic dialog scan reports a
        call until its dialog is removed. `call` is the dialog's table key and creation time.
        """
        if call in self._recorded_unanswered_call_keys:
            return False
        self._recorded_unanswered_call_keys[call] = None
        if len(self._recorded_unanswered_call_keys) > MAX_CALLS_IN_DUPLICATE_FILTER:
            self._recorded_unanswered_call_keys.popitem(last=False)
        return True


def build_events_for_expired_bindings(
    aor: bytes, payload: bytes | None, expiry_cutoffs: BindingExpiryCutoffs
) -> list[HistoryEvent]:
    """Return a history event for each binding of `aor` that has expired. `payload` is the AoR's
    serialized location record, and `expiry_cutoffs` decides which bindings count as expired.
    """
    if payload is None or binding_count(payload) < 0:
        return []
    return [
        expiry_event(aor, binding)
        for binding in decode_bindings(payload)
        if not binding.flags & TOMBSTONE_FLAG and expiry_cutoffs.is_expired(binding.expires_at, binding.origin_node)
    ]
