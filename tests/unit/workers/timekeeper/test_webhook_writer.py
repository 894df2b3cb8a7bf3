"""Tests for which events are queued for the webhook."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from proxy.dialog.encoding.layout import FLAG_CDR_WRITTEN
from proxy.dialog.states import DialogEvent, EndReason
from proxy.limits.counters import WEBHOOK_EVENTS_DROPPED
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.event_file import MIN_FILE_BYTES
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.policy_events import publish_event_subscriptions
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.table_ids import DIALOGS_TABLE_ID, LOCATION_TABLE_ID
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import in_dialog_request, invite, response
from tests.support.calls.dialog_views import add_flags
from tests.support.workers.changed_settings import with_setting
from workers.runtime.dialogs import create_dialog_tracker
from workers.runtime.log_levels import SharedLogLevels
from workers.runtime.logs import Log, LoggerSettings
from workers.settings.sections import Config
from workers.settings.service import SERVICE_PROFILES
from workers.settings.storage import DialogSettings
from workers.settings.webhook import WEBHOOK_EVENT_NAMES, WebhookSettings
from workers.tables.runtime_dir import WEBHOOK_OUTBOX_FILE
from workers.tables.shared_files import CHANGE_RING_CAPACITY_UNITS, open_shared_tables
from workers.timekeeper.dialogs import DialogMaintenance
from workers.timekeeper.history import EventHistoryWriter
from workers.timekeeper.webhook import (
    MAX_ANSWER_DETECTION_DELAY_MS,
    MAX_OUTBOX_OPEN_FAILURES,
    MAX_REJECTED_REQUEST_EVENTS_PER_TICK,
    NAME_AND_FIELDS_BY_EVENT_KIND,
    OUTBOX_OPEN_RETRY_DELAY_S,
)

NOW_MS = 1_700_000_000_000
ALICE, BOB = b"4930111@example.com", b"4930222@example.com"
MANUAL_PAGE = Path(__file__).parents[4] / "docs" / "webhook.md"


@pytest.fixture
def timekeeper(context):
    settings = WebhookSettings(url="http://127.0.0.1:1/", queue_bytes=MIN_FILE_BYTES)
    context.config = context.config.model_copy(update={"webhook": settings})
    timekeeper = EventHistoryWriter(context)
    timekeeper.tick(0.0, NOW_MS)
    return timekeeper


def webhook_events(timekeeper: EventHistoryWriter) -> list[dict[str, Any]]:
    outbox = timekeeper.webhook.outbox
    assert outbox is not None
    return [json.loads(event.text) for event in outbox.pending_events(9_999)]


def test_each_kind_has_the_fields_that_the_manual_names(timekeeper):
    for kind in EventKind:
        timekeeper.record_event(HistoryEvent(kind, NOW_MS + kind, ALICE, BOB, b"203.0.113.8:5060", phrase=b"\xff<b>"))
    event_by_type = {each["type"]: each for each in webhook_events(timekeeper)}
    assert {*event_by_type, "call_started", "call_ended"} == {*WEBHOOK_EVENT_NAMES}
    rows = [line for line in MANUAL_PAGE.read_text().splitlines() if line.startswith("| `")]
    for name, event in event_by_type.items():
        like = "registered" if name in ("moved", "unregistered", "expired") else name
        (row,) = (row for row in rows if f"`{like}`" in row.split("|")[1])
        assert all(f"`{field}`" in row for field in event["data"]), row
    assert event_by_type["registered"] == {
        "type": "registered",
        "time": (NOW_MS + EventKind.REGISTERED) / 1_000,
        "node": 7,
        "data": {"aor": ALICE.decode(), "source": "203.0.113.8:5060", "user_agent": "\\xff<b>"},
    }
    assert event_by_type["call_failed"]["data"]["callee"] == "sip:" + BOB.decode()


def test_duplicate_event_is_queued_once_and_peer_event_not_at_all(context, timekeeper):
    event = HistoryEvent(EventKind.REGISTERED, NOW_MS, ALICE)
    timekeeper.record_event(event)
    timekeeper.record_event(event)  # repeated by a process that was killed before acknowledging it
    timekeeper.record_event(event._replace(user=BOB, node=9))
    for later in (5, 6):
        context.log.add_to_event_history(event._replace(at_ms=NOW_MS + later))
    timekeeper.tick(1.0, NOW_MS)
    assert [each["time"] * 1_000 - NOW_MS for each in webhook_events(timekeeper)] == [0, 5, 6]


@pytest.mark.parametrize(
    ("failures", "types"), [(MAX_OUTBOX_OPEN_FAILURES, ["moved"]), (MAX_OUTBOX_OPEN_FAILURES + 1, [])]
)
def test_events_wait_limited_time_for_outbox_file(context, timekeeper, lines, failures, types):
    # a previous version still holds the file
    before, timekeeper = timekeeper, EventHistoryWriter(context)
    context.log.add_to_event_history(HistoryEvent(EventKind.MOVED, NOW_MS, ALICE))
    for number in range(failures):
        (
            timekeeper.tick(OUTBOX_OPEN_RETRY_DELAY_S * number, NOW_MS),
            timekeeper.tick(OUTBOX_OPEN_RETRY_DELAY_S * number + 1, NOW_MS),
        )
        before.close()  # the history file is free now
    before.webhook.outbox.close()
    timekeeper.tick(OUTBOX_OPEN_RETRY_DELAY_S * failures, NOW_MS)
    assert [event["type"] for event in webhook_events(timekeeper)] == types
    assert sum("cannot queue webhook events reason=" in line for line in lines) == failures


def test_unavailable_history_delays_webhook_for_at_most_a_minute(context, timekeeper):
    timekeeper.webhook.outbox.close()
    later, results = EventHistoryWriter(context), []
    context.log.add_to_event_history(HistoryEvent(EventKind.REFUSED, NOW_MS, ALICE, code=403))
    for second in range(62):
        later.tick(float(second), NOW_MS)
        results.append(len(webhook_events(later)))
    assert results == [0] * 60 + [1] * 2


def test_events_before_files_are_open_are_kept(context, timekeeper):
    """This happens in the timekeeper's first second, or while a previous version holds them."""
    timekeeper.close(), timekeeper.webhook.outbox.close()
    timekeeper = EventHistoryWriter(context)
    timekeeper.record_event(HistoryEvent(EventKind.GATEWAY_DOWN, NOW_MS, b"north"))
    timekeeper.tick(1.0, NOW_MS)
    assert [event["type"] for event in webhook_events(timekeeper)] == ["gateway_down"]


def test_expiry_seen_by_several_nodes_is_reported_once(context, timekeeper):
    for number in (7, 9):
        node = context.config.node.model_copy(update={"id": number})
        context.config = context.config.model_copy(update={"node": node})
        for kind in (EventKind.EXPIRED, EventKind.UNREGISTERED):
            timekeeper.record_event(HistoryEvent(kind, NOW_MS, ALICE))
    assert [event["type"] for event in webhook_events(timekeeper)] == ["expired", "unregistered", "unregistered"]


def test_flood_of_rejections_evicts_no_other_events(context, timekeeper):
    rejection = HistoryEvent(EventKind.REFUSED, NOW_MS, ALICE, source=b"203.0.113.8:5060", code=401)
    for number in range(MAX_REJECTED_REQUEST_EVENTS_PER_TICK):
        timekeeper.record_event(HistoryEvent(EventKind.MOVED, NOW_MS, b"%d@x" % number))
    for number in range(50):
        timekeeper.record_event(rejection._replace(at_ms=NOW_MS + number))
    assert len(webhook_events(timekeeper)) == MAX_REJECTED_REQUEST_EVENTS_PER_TICK + 1
    for number in range(2 * MAX_REJECTED_REQUEST_EVENTS_PER_TICK):
        timekeeper.record_event(rejection._replace(user=b"%d@x" % number))
    timekeeper.record_event(HistoryEvent(EventKind.MOVED, NOW_MS, BOB))
    assert len(webhook_events(timekeeper)) == 2 * MAX_REJECTED_REQUEST_EVENTS_PER_TICK + 1
    assert (
        context.tables.process_table.counter_total(WEBHOOK_EVENTS_DROPPED) == MAX_REJECTED_REQUEST_EVENTS_PER_TICK + 1
    )
    timekeeper.tick(1.0, NOW_MS)
    timekeeper.record_event(rejection._replace(user=b"late@x"))
    assert len(webhook_events(timekeeper)) == 2 * MAX_REJECTED_REQUEST_EVENTS_PER_TICK + 2


VARIABLES = {"colour": "green", "size": "small"}


@pytest.fixture
def calls(context, config, log, tmp_path):
    """Yield a server that tracks dialogs and writes two variables into each CDR."""
    (directory := tmp_path / "calls").mkdir()
    dialog = {"enabled": True, "cdr_file": str(directory / "cdr"), "cdr_variables": [*VARIABLES]}
    dialog["capacity"] = 100
    context.config = Config.model_validate(
        {
            "node": config.node.model_copy(update={"runtime_dir": directory}).model_dump(),
            "dialog": dialog,
            "webhook": {"url": "http://127.0.0.1:1/", "queue_bytes": MIN_FILE_BYTES},
        }
    )
    context.tables = open_shared_tables(context.config, log)
    yield context
    context.tables.close(is_clean_shutdown=True)


class Node:
    """A worker's dialog tracker, with a timekeeper that queues call events."""

    def __init__(self, context):
        self.history, self.tracker = (EventHistoryWriter(context), create_dialog_tracker(context, HybridClock()))
        self.tracker.store.set_time(NOW_MS)
        self.timekeeper = DialogMaintenance(context, self.history)

    def call(self, is_answered=True, number=1):
        call = self.tracker.create(invite(number), b"s:1")
        if is_answered:
            call.on_answer(response(200, number=number), b"s:2", b"192.0.2.2:5060")
        return call

    def queued_events(self):
        """Return the type and time offset of each queued event."""
        return [(event["type"], event["time"] * 1_000 - NOW_MS) for event in webhook_events(self.history)]


@pytest.fixture
def node(calls):
    node = Node(calls)
    node.history.tick(0.0, NOW_MS)
    return node


def test_answered_call_is_reported_once_and_cdr_is_written(calls, node):
    node.timekeeper.report_answered_calls_to_webhook(0.0, NOW_MS)
    call = node.call(is_answered=False)
    call.set_variable(b"colour", b"green")
    call.set_variable(b"size", b"small")
    call.set_variable(b"shape", b"round")
    node.timekeeper.report_answered_calls_to_webhook(1.0, NOW_MS + 1_000)
    assert node.queued_events() == []
    call.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    for second in range(2, 5):
        node.timekeeper.report_answered_calls_to_webhook(float(second), NOW_MS + 1_000 * second)
        call.on_in_dialog_request(in_dialog_request(b"INFO", second))
    (started,) = webhook_events(node.history)
    assert started["type"] == "call_started"
    assert started["data"]["variables"] == VARIABLES
    node.tracker.store.set_time(NOW_MS + 9_000)
    call.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    node.timekeeper.tick(100.0, NOW_MS + 100_000)
    node.timekeeper.report_answered_calls_to_webhook(101.0, NOW_MS + 101_000)
    assert node.queued_events() == [("call_started", 0), ("call_ended", 9_000)]
    assert webhook_events(node.history)[1]["data"]["variables"] == VARIABLES
    record = json.loads(calls.config.dialog.cdr_file.read_text())
    assert (record["call_id"], record["variables"]) == ("call-1", VARIABLES)


@pytest.mark.parametrize(
    ("is_answered", "looked_ms", "event_names", "events"),
    [
        (True, MAX_ANSWER_DETECTION_DELAY_MS - 1, WEBHOOK_EVENT_NAMES, [("call_started", 0), ("call_ended", 500)]),
        # an earlier scan has reported its start
        (
            True,
            MAX_ANSWER_DETECTION_DELAY_MS,
            WEBHOOK_EVENT_NAMES,
            [("call_ended", 500)],
        ),
        (True, 0, ("call_ended",), [("call_ended", 500)]),
        (True, 0, ("call_started",), [("call_started", 0)]),
        (False, 0, ("call_failed",), [("call_failed", 500)]),
        (False, -NOW_MS, WEBHOOK_EVENT_NAMES, [("call_failed", 500)]),  # no scan has run yet
    ],
)
def test_short_call_is_kept_until_its_events_are_queued(calls, lines, is_answered, looked_ms, event_names, events):
    """This holds even when nothing else needs the ended dialog."""
    calls.config = with_setting(calls.config, "dialog", "cdr_file", None)
    calls.config = with_setting(calls.config, "webhook", "events", event_names)
    calls.log = Log(LoggerSettings("test", 0, False), SharedLogLevels("info"), lines.write)
    node = Node(calls)
    call = node.call(is_answered)
    node.tracker.store.set_time(NOW_MS + 500)
    call.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    node.timekeeper.tick(6.0, NOW_MS + 6_000)
    node.history.tick(7.0, NOW_MS)
    # it may be noted after that
    node.history.webhook.outbox.queueing_watermark_ms = NOW_MS + looked_ms
    node.timekeeper.tick(20.0, NOW_MS + 20_000)
    assert (node.queued_events(), node.tracker.store.table.count) == (events, 0)


@pytest.mark.parametrize(
    ("event_names", "looked", "events"),
    [
        (WEBHOOK_EVENT_NAMES, True, [("call_started", 0)]),
        (("call_ended",), True, []),
        (WEBHOOK_EVENT_NAMES, False, []),  # the call is older than the outbox file
    ],
)
def test_call_answered_between_timekeepers_is_reported_by_next_one(calls, node, event_names, looked, events):
    calls.config = with_setting(calls.config, "webhook", "events", event_names)
    if looked:
        node.timekeeper.report_answered_calls_to_webhook(0.0, NOW_MS)
    node.call()
    DialogMaintenance(calls, node.history).report_answered_calls_to_webhook(60.0, NOW_MS + 60_000)
    assert (node.queued_events(), node.timekeeper.is_answered_call_webhook_enabled) == (
        events,
        event_names == WEBHOOK_EVENT_NAMES,
    )


@pytest.mark.parametrize("fell_behind", [False, True])
def test_call_is_reported_even_if_change_notification_was_lost(calls, node, fell_behind):
    """Either the writer crashed before notifying, or the change ring was overrun."""
    node.timekeeper.report_answered_calls_to_webhook(0.0, NOW_MS)
    node.tracker.store.table.enable_change_log(ChangeLogRingBuffer.create(None, 4_096), DIALOGS_TABLE_ID)
    node.call()
    if fell_behind:
        for _ in range(CHANGE_RING_CAPACITY_UNITS + 1):
            calls.tables.change_ring.append_change(LOCATION_TABLE_ID, b"somebody")
    else:
        calls.tables.change_ring.mark_lock_stripe_dirty(DIALOGS_TABLE_ID, 0)
    node.timekeeper.report_answered_calls_to_webhook(1.0, NOW_MS + 1_000)
    assert node.queued_events() == [("call_started", 0)]


@pytest.mark.parametrize(
    ("handlers", "webhook_event_names", "calls_for_policy"),
    [
        ({"call_ended": ["emergency_caller"], "registered": [""]}, ("registered",), {"call-1"}),
        ({"call_ended": ["caller"]}, ("registered",), {"call-2"}),
        ({"call_ended": ["emergency_caller", "caller"]}, ("registered",), {"call-1", "call-2"}),
        ({"call_ended": ["emergency_caller", ""]}, ("registered",), {"call-1", "call-2", "call-3"}),
        ({"call_ended": ["emergency_caller"]}, ("call_ended",), {"call-1", "call-2", "call-3"}),
    ],
)
def test_ended_call_wakes_no_worker_unless_it_may_be_wanted(calls, handlers, webhook_event_names, calls_for_policy):
    calls.config = with_setting(calls.config, "webhook", "events", webhook_event_names)
    calls.config = with_setting(calls.config, "dialog", "profiles", SERVICE_PROFILES)
    publish_event_subscriptions(calls.tables.periodic_task_runs, handlers)
    node = Node(calls)
    node.history.tick(0.0, NOW_MS)
    for number, profile in enumerate((b"emergency_caller", b"caller", b""), 1):
        call = node.call(number=number)
        assert not profile or call.join_profile(profile, ALICE, 0)
        call.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    node.timekeeper.tick(100.0, NOW_MS + 100_000)
    inboxes = map(calls.tables.inbox, calls.tables.worker_table.active_slots())
    messages = b"".join(row[3] for inbox in inboxes for row in inbox.pop_batch(10)).decode("latin-1")
    assert set(re.findall('"call_id":"(.*?)"', messages)) == calls_for_policy
    assert len(node.queued_events()) == (3 if "call_ended" in webhook_event_names else 0)


def test_calls_that_start_or_end_together_are_all_reported(node):
    """This covers calls from before the first scan and later ones."""
    dialogs, results = [], []
    for iteration in range(2):
        dialogs += [node.call(number=number) for number in (2 * iteration, 2 * iteration + 1)]
        node.timekeeper.report_answered_calls_to_webhook(float(iteration), NOW_MS)
        results.append(len(node.queued_events()))
    for call in dialogs:
        assert call.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    node.timekeeper.tick(9.0, NOW_MS + 9_000)
    assert (results, node.queued_events()[4:]) == ([2, 4], [("call_ended", 0)] * 4)


def test_corrupt_record_does_not_block_other_calls(node):
    assert node.tracker.store.table.commit(b"damaged\0a", 0, b"no record", 2**31, 0)
    node.call()
    node.timekeeper.report_answered_calls_to_webhook(0.0, NOW_MS)
    assert node.queued_events() == [("call_started", 0)]


def test_reported_ended_call_does_not_start_again(node):
    """Its record is kept for the other nodes."""
    call = node.call()
    assert call.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert call.update(add_flags, FLAG_CDR_WRITTEN)
    node.timekeeper.report_answered_calls_to_webhook(0.0, NOW_MS)
    assert node.queued_events() == []


def test_only_active_node_reports_call(calls):
    page = calls.tables.cluster_state = SharedClusterState.create(None, 7, ["vip"])
    calls.config = with_setting(calls.config, "dialog", "sharing_tag", "vip")
    node, results = Node(calls), []
    node.history.tick(0.0, NOW_MS)
    node.call()
    for second in range(1, 5):
        if second == 3:
            page.set_sharing_tag_state(b"vip", 1, is_active=True)
        node.timekeeper.report_answered_calls_to_webhook(float(second), NOW_MS + 1_000 * second)
        results.append(len(node.queued_events()))
    assert results == [0, 0, 1, 1]


def test_only_configured_event_types_are_queued(context, timekeeper):
    settings = context.config.webhook.model_copy(update={"events": ("gateway_down",)})
    context.config = context.config.model_copy(update={"webhook": settings})
    for kind in EventKind:
        timekeeper.record_event(HistoryEvent(kind, NOW_MS, b"north", phrase=b"no answer"))
    assert [event["data"] for event in webhook_events(timekeeper)] == [{"gateway": "north", "reason": "no answer"}]


def test_outbox_size_follows_queue_bytes(context, timekeeper):
    path = context.config.node.runtime_dir / WEBHOOK_OUTBOX_FILE
    assert MIN_FILE_BYTES <= path.stat().st_size < 2 * MIN_FILE_BYTES
    timekeeper.webhook.outbox.close()
    context.config = with_setting(context.config, "webhook", "queue_bytes", 3 * MIN_FILE_BYTES)
    EventHistoryWriter(context).webhook.tick(0.0)
    assert 3 * MIN_FILE_BYTES <= path.stat().st_size < 4 * MIN_FILE_BYTES


def test_no_outbox_file_without_webhook_url(context, timekeeper):
    context.config = context.config.model_copy(update={"webhook": WebhookSettings()})
    timekeeper = EventHistoryWriter(context)
    timekeeper.tick(0.0, NOW_MS)
    assert not (context.config.node.runtime_dir / "webhook.ring").exists()
    assert timekeeper.webhook.can_accept_events, "the outbox is ready without a URL"


@pytest.mark.parametrize("secret", ["geheim", "whsec_", "whsec_c2hvcnQ=", "whsec_%%%", "whsec_" + 43 * "A" + "%="])
def test_invalid_secret_is_rejected(secret):
    with pytest.raises(ValueError, match="openssl rand"):
        WebhookSettings(secret=secret)


def test_the_timekeeper_follows_a_reload(calls):
    timekeeper = DialogMaintenance(calls)
    dialog = {**calls.config.dialog.model_dump(), "race_condition_timeout": 9, "delete_delay": 8}
    dialog = DialogSettings.model_validate(dialog)
    calls.config = calls.config.model_copy(update={"dialog": dialog})
    calls.reload_prepare_callback(calls)()
    intervals = timekeeper._dialog_tracker.store.rules.timer_settings
    assert (intervals.cancel_2xx_race_timeout_s, intervals.ended_dialog_retention_s) == (9, 8)


def test_webhook_fields_name_existing_history_event_attributes():
    names = {name for _, fields in NAME_AND_FIELDS_BY_EVENT_KIND.values() for name in fields.values()}
    assert {name for name in names if not hasattr(HistoryEvent, name)} == set()
