"""Writes webhook events as JSON to the outbox, a file that serves as their queue.

A separate process, `lookups`, reads the outbox and posts the events over HTTP. An event written
twice has the same ID and is stored once, so work interrupted by a crash can safely be repeated.
Events that the policy handles with `on_event` also go to a worker.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

import orjson

from proxy.dialog.billing.call_detail import build_cdr, decode_utf8_for_json, ms_to_seconds
from proxy.dialog.billing.cdr_fields import CallDetailRecord
from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.dialog.encoding.header import has_flag, read_answered_ms
from proxy.dialog.encoding.layout import FLAG_RECORDER_LEG
from proxy.dialog.encoding.record import is_record_well_formed
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.store import DialogStore
from proxy.dialog.view import DialogView
from proxy.errors import ShmError
from proxy.limits.counters import WEBHOOK_EVENTS_DROPPED
from proxy.shm.batch_scan import iter_batches
from proxy.shm.change_reader import TableChangeLogReader
from proxy.shm.changes import ENTRY_NOT_YET_WRITTEN, ENTRY_OVERWRITTEN, ENTRY_RECORD_CHANGED
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.outbox import EVENT_ID_BYTES, EventOutbox
from proxy.shm.policy_events import CALL_EVENT_NAMES, build_profile_marker, encode_event_json, read_event_subscriptions
from proxy.shm.table_ids import DIALOGS_TABLE_ID
from workers.runtime.internal_messages import InternalMessage, WorkerMessageBatch
from workers.tables.runtime_dir import WEBHOOK_OUTBOX_FILE
from workers.timekeeper.event_files import open_event_file

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext

OUTBOX_OPEN_RETRY_DELAY_S: Final = 5.0  # retry delay if the file cannot be opened
MAX_OUTBOX_OPEN_FAILURES: Final = 12  # failed attempts after which events are dropped
# change ring entries per tick: more than the ring holds
MAX_TABLE_CHANGES_PER_TICK: Final = 100_000
DIALOGS_PER_SCAN_BATCH: Final = 500  # records read per chunk
# per tick, so that floods of rejected requests do not displace other events
MAX_REJECTED_REQUEST_EVENTS_PER_TICK: Final = 200
_MAX_EVENTS_IN_DUPLICATE_FILTER: Final = 20_000  # IDs of the events already sent to the policy
# maximum delay between a call's answer and its detection
MAX_ANSWER_DETECTION_DELAY_MS: Final = 10_000

_REGISTRATION_EVENT_FIELDS: Final = {"aor": "user", "source": "source", "user_agent": "phrase"}
_EVENT_FIELDS_FOR_SIP_RESPONSE: Final = {
    "code": "code",
    "refused_by": "rejected_by",
    "phrase": "phrase",
    "cause": "cause",
}
# Per event kind: the webhook event name, and its fields mapped to `HistoryEvent` attributes.
NAME_AND_FIELDS_BY_EVENT_KIND: Final[dict[int, tuple[str, dict[str, str]]]] = {
    EventKind.REGISTERED: ("registered", _REGISTRATION_EVENT_FIELDS),
    EventKind.MOVED: ("moved", _REGISTRATION_EVENT_FIELDS),
    EventKind.UNREGISTERED: ("unregistered", _REGISTRATION_EVENT_FIELDS),
    EventKind.EXPIRED: ("expired", _REGISTRATION_EVENT_FIELDS),
    EventKind.REFUSED: ("registration_refused", {"aor": "user", "source": "source"} | _EVENT_FIELDS_FOR_SIP_RESPONSE),
    EventKind.CALL: (
        "call_failed",
        {"call_id": "call_id", "caller": "caller", "callee": "callee", "source": "source"}
        | _EVENT_FIELDS_FOR_SIP_RESPONSE
        | {"gateways": "gateways", "number": "number"},
    ),
    EventKind.GATEWAY_DOWN: ("gateway_down", {"gateway": "user", "reason": "phrase"}),
    EventKind.GATEWAY_UP: ("gateway_up", {"gateway": "user"}),
    EventKind.BANNED: ("banned", {"source": "source", "seconds": "duration_s"}),
    EventKind.NODE_LOST: ("node_lost", {"peer": "user"}),
    EventKind.NODE_BACK: ("node_back", {"peer": "user"}),
    EventKind.EMERGENCY_CALL: (
        "emergency_call",
        {"aor": "user", "number": "number", "public_number": "account", "source": "source", "call_id": "call_id"},
    ),
    EventKind.SPENDING_ALERT: (
        "spending_alert",
        {"account": "user", "reason": "phrase", "text": "details"}
        | {"source": "source", "number": "number", "call_id": "call_id"},
    ),
}
_CALL_STARTED_FIELDS: Final = (
    *("did", "call_id", "caller", "callee", "source", "destination", "start", "answer"),
    *("setup_time", "gateways", "number", "profiles", "variables", "billed_to"),
)


class WebhookOutboxWriter:
    """Queues webhook events in the outbox file.

    A separate process, `lookups`, reads that file and posts the events over HTTP. If the policy
    handles an event with `on_event`, the event is also sent to a worker.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._path = process_context.config.node.runtime_dir / WEBHOOK_OUTBOX_FILE
        self._node_id = process_context.config.node.id
        self._next_outbox_open_attempt_at = 0.0
        self._counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self._file_open_failure_count = 0
        self._rejected_request_events_this_tick = 0  # rejection events since the last tick
        self.outbox: EventOutbox | None = None
        self._events_handled_by_policy: frozenset[str] = frozenset()
        self._profile_markers: list[bytes] | None = None  # of the calls that the policy may want; None for all
        self._events_sent_to_policy: OrderedDict[bytes, None] = OrderedDict()  # the oldest first
        self._policy_events = WorkerMessageBatch(process_context, InternalMessage.POLICY_EVENT)
        # used only without an outbox, which otherwise stores this time
        self._answered_calls_reported_until_ms = 0

    def tick(self, now: float) -> None:
        """Open the webhook's outbox file if a webhook URL is configured; otherwise delete the file."""
        settings = self._process_context.config.webhook
        self._rejected_request_events_this_tick = 0
        self._read_policy_subscriptions()
        if not settings.url:
            self._path.unlink(missing_ok=True)
        elif self.outbox is None and now >= self._next_outbox_open_attempt_at:
            self._next_outbox_open_attempt_at = now + OUTBOX_OPEN_RETRY_DELAY_S
            try:
                self.outbox = open_event_file(
                    EventOutbox, self._path, settings.queue_bytes, self._process_context.log.error
                )
            except ShmError as error:  # the previous version's timekeeper may still be writing
                self._file_open_failure_count += 1
                self._process_context.log.warning("cannot queue webhook events", reason=error)

    def _read_policy_subscriptions(self) -> None:
        subscriptions = read_event_subscriptions(self._process_context.tables.periodic_task_runs)
        self._events_handled_by_policy, self._profile_markers = subscriptions.names, None
        if subscriptions.profile_bits:
            dialog = self._process_context.config.dialog
            profiles = filter(subscriptions.may_want_profile, dialog.profiles + dialog.profiles_no_value)
            self._profile_markers = [*map(build_profile_marker, profiles)]

    @property
    def can_accept_events(self) -> bool:
        """True if events can be passed to this writer now, False while the outbox is being opened.

        The writer is ready if the outbox file is open, if no webhook is configured, or if opening
        the file has failed too often.
        """
        is_open = self.outbox is not None or not self._process_context.config.webhook.url
        return is_open or self._file_open_failure_count > MAX_OUTBOX_OPEN_FAILURES

    def is_subscribed_to_event(self, name: str) -> bool:
        """Return True if the webhook or the policy subscribes to this event type."""
        return name in self._events_handled_by_policy or self._does_webhook_want_event(name)

    @property
    def call_answered_watermark_ms(self) -> int:
        """The wall-clock time up to which answered calls have been reported; 0 if unknown."""
        return self._answered_calls_reported_until_ms if self.outbox is None else self.outbox.queueing_watermark_ms

    @call_answered_watermark_ms.setter
    def call_answered_watermark_ms(self, wall_ms: int) -> None:
        self._answered_calls_reported_until_ms = wall_ms
        if self.outbox is not None:
            self.outbox.queueing_watermark_ms = wall_ms

    def _does_webhook_want_event(self, name: str) -> bool:
        return self.outbox is not None and name in self._webhook_event_names

    @property
    def _webhook_event_names(self) -> tuple[str, ...]:
        return self._process_context.config.webhook.events

    @property
    def is_subscribed_to_call_events(self) -> bool:
        """True if the webhook or the policy subscribes to any call event."""
        return any(map(self.is_subscribed_to_event, CALL_EVENT_NAMES))

    def queue_event(self, event: HistoryEvent) -> None:
        """Queue one of this node's history events for the webhook, if the webhook subscribes to that event type."""
        name, fields = NAME_AND_FIELDS_BY_EVENT_KIND.get(event.kind, ("", {}))
        if not self.is_subscribed_to_event(name):
            return
        self._rejected_request_events_this_tick += event.code > 0
        if event.code and self._rejected_request_events_this_tick > MAX_REJECTED_REQUEST_EVENTS_PER_TICK:
            self._counters.add(WEBHOOK_EVENTS_DROPPED)
        else:
            field_values = ((key, getattr(event, field)) for key, field in fields.items())
            data = {key: decode_utf8_for_json(item) if isinstance(item, bytes) else item for key, item in field_values}
            # another node may report the same expiry; keep the IDs equal
            if event.kind != EventKind.EXPIRED:
                event = event._replace(node=self._process_context.config.node.id)
            self._publish_event(name, event.encode(), event.at_ms, data)

    def queue_call_started(self, cdr: CallDetailRecord, at_ms: int) -> None:
        """Queue a `call_started` event for an answered call."""
        data = {name: cdr[name] for name in _CALL_STARTED_FIELDS}
        self._publish_event("call_started", str(cdr["did"]).encode(), at_ms, data)

    def queue_ended_calls(self, calls: Sequence[DialogView], cdr_lines: Sequence[bytes]) -> None:
        """Queue a `call_ended` event with the CDR of each answered call, and a `call_failed` event for any other.

        If an answer may not have been reported yet, a `call_started` event is queued first.
        """
        wanted = set(filter(self.is_subscribed_to_event, CALL_EVENT_NAMES))
        reported_until_ms = self.call_answered_watermark_ms - MAX_ANSWER_DETECTION_DELAY_MS
        markers = None if any(map(self._does_webhook_want_event, wanted)) else self._profile_markers
        for call, line in zip(calls, cdr_lines, strict=True):
            if markers is not None and max(map(line.find, markers), default=-1) < 0:
                continue
            answered_ms = call.answered_ms
            name = "call_ended" if answered_ms else "call_failed"
            if answered_ms and answered_ms > reported_until_ms and "call_started" in wanted:
                self.queue_call_started(orjson.loads(line), answered_ms)
            if name in wanted:
                did = line.split(b'"', 4)[3]  # the first field; decoding all would take longer than writing them
                self._add_event(name, did, call.ended_ms, call.call_id, line.rstrip())
        self._policy_events.wake_workers()

    def _publish_event(self, name: str, identity: bytes, at_ms: int, data: Mapping[str, object]) -> None:
        subject = str(data.get("call_id") or data.get("aor") or "").encode()
        self._add_event(name, identity, at_ms, subject, orjson.dumps(data))
        self._policy_events.wake_workers()

    def _add_event(self, name: str, identity: bytes, at_ms: int, subject: bytes, data_json: bytes) -> None:
        """Queue an event without waking a worker. One worker gets all events of a `subject`, and so in order."""
        key = name.encode() + b"\0" + identity
        event = encode_event_json(name, ms_to_seconds(at_ms), self._node_id, data_json)
        if self.outbox is not None and self._does_webhook_want_event(name):
            self.outbox.add(blake2b(key, digest_size=EVENT_ID_BYTES // 2).hexdigest().encode(), event)
        if name in self._events_handled_by_policy and key not in self._events_sent_to_policy:
            self._events_sent_to_policy[key] = None
            if len(self._events_sent_to_policy) > _MAX_EVENTS_IN_DUPLICATE_FILTER:
                self._events_sent_to_policy.popitem(last=False)
            self._policy_events.add(subject, event)


class AnsweredCallReporter:
    """Generates a `call_started` webhook event for each call that has been answered.

    It finds these calls in the change ring (rule R10 in ARCHITECTURE.md), the shared log of table
    writes, so that workers need not report them.
    """

    def __init__(self, process_context: ChildProcessContext, store: DialogStore, writer: WebhookOutboxWriter) -> None:
        self._process_context = process_context
        self._dialog_store = store
        self._webhook_writer = writer
        self._cdr_variables = [name.encode() for name in process_context.config.dialog.cdr_variables]
        self._table_change_reader = TableChangeLogReader(process_context.tables.change_ring)
        # the whole table was scanned; only changes matter now
        self._has_scanned_all_dialogs = False
        self._sharing_tag_changes_at_last_tick = 0
        self._min_answer_time_to_report_ms = 0
        self._reported_answer_times: dict[bytes, int] = {}  # answer times of the calls already reported

    @property
    def is_enabled(self) -> bool:
        """True if the webhook subscribes to `call_started` events."""
        return self._webhook_writer.is_subscribed_to_event("call_started")

    def tick(self, now: float, wall_ms: int) -> None:
        """Report the calls answered since the last tick."""
        if not self.is_enabled:
            self._has_scanned_all_dialogs = False
            return
        cluster = self._process_context.tables.cluster_state
        tags = 0 if cluster is None else cluster.sharing_tag_change_count()
        is_up_to_date = self._has_scanned_all_dialogs and tags == self._sharing_tag_changes_at_last_tick
        self._sharing_tag_changes_at_last_tick = tags
        self._min_answer_time_to_report_ms = (
            self._webhook_writer.call_answered_watermark_ms or wall_ms
        ) - MAX_ANSWER_DETECTION_DELAY_MS
        self._reported_answer_times = {
            key: answered_ms
            for key, answered_ms in self._reported_answer_times.items()
            if answered_ms >= self._min_answer_time_to_report_ms
        }
        if not (is_up_to_date and self._check_changed_dialogs(now)):
            self._table_change_reader.skip_to_ring_head()
            for records in iter_batches(self._dialog_store.table.scan, DIALOGS_PER_SCAN_BATCH):
                for key, payload in records:
                    self._report_if_answered(key, payload)
                self._process_context.heartbeat_and_yield_cpu()
        self._has_scanned_all_dialogs = True
        self._webhook_writer.call_answered_watermark_ms = wall_ms

    def _check_changed_dialogs(self, now: float) -> bool:
        """Report newly answered calls among the dialogs that have changed since the last check.

        Return False if some changes were missed, in which case the whole dialog table must be
        scanned.
        """
        ring = self._table_change_reader.ring
        changed: dict[bytes, None] = {}
        for _ in range(MAX_TABLE_CHANGES_PER_TICK):
            state = self._table_change_reader.read_next_entry(int(now * 1_000))
            if state == ENTRY_NOT_YET_WRITTEN:
                break
            if state == ENTRY_OVERWRITTEN or (
                state != ENTRY_RECORD_CHANGED and ring.last_read_table_id == DIALOGS_TABLE_ID
            ):
                return False
            if ring.last_read_table_id == DIALOGS_TABLE_ID:
                changed[ring.last_read_key] = None
        for key in changed:
            self._report_if_answered(key, self._dialog_store.read_record(key)[0])
        return True

    def _report_if_answered(self, key: bytes, payload: bytes | None) -> None:
        if payload is None or not is_record_well_formed(payload) or is_dialog_tombstone(payload):
            return
        answered_ms = 0 if has_flag(payload, FLAG_RECORDER_LEG) else read_answered_ms(payload)
        is_late = (
            answered_ms < self._min_answer_time_to_report_ms or self._reported_answer_times.get(key) == answered_ms
        )
        if not is_late and self._dialog_store.is_owned_by_this_node(payload):
            self._reported_answer_times[key] = answered_ms
            self._webhook_writer.queue_call_started(
                build_cdr(decode_dialog_record(key, payload), self._cdr_variables), answered_ms
            )
