"""Tests for the timekeeper's dialog work: writing CDRs and notifying workers of timers."""

from __future__ import annotations

import os
from collections import Counter
from copy import copy
from dataclasses import replace
from operator import itemgetter
from pathlib import Path
from types import SimpleNamespace

import orjson
import pytest

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.dialog.billing.call_detail import build_cdr, format_cdr
from proxy.dialog.billing.clock_steps import SteadyClock
from proxy.dialog.billing.outage import Outage
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import (
    BYE_PENDING_FLAGS,
    DIALOG_ID_OPENSIPS_FORMAT_BIT,
    FLAG_END_REQUESTED,
    FLAG_USES_MEDIA_RELAY,
)
from proxy.dialog.feature_state.bridged import mark_party_as_having_left
from proxy.dialog.states import DialogEvent, EndReason
from proxy.dialog.timers.deadlines import OPTIONS_PING_FLAGS, due_keepalive_method
from proxy.dialog.timers.intervals import BYE_RECHECK_INTERVAL_S, MEDIA_RELEASE_TIMEOUT_S, DialogTimerSettings
from proxy.limits import counters
from proxy.shm.history import HistoryEvent
from proxy.shm.history_codec import split_events
from proxy.shm.script_records import SharedKeyValueStore
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.table_ids import DIALOGS_TABLE_ID
from proxy.storage.status import JSON_KEY_FOR_WRITTEN_DELETION_VERSIONS
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import invite, response
from tests.support.calls.dialog_views import add_flags, view_of
from tests.support.shm.processes import run
from tests.support.workers.cdr_files import read_last_cdr_dialog_ids
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.expiring_records import put
from workers.control.commands import CommandRegistry
from workers.runtime.child import ChildProcessContext
from workers.runtime.dialogs import create_dialog_tracker
from workers.runtime.internal_messages import InternalMessage, encode_keys
from workers.runtime.mailbox import IpcMailbox
from workers.runtime.metric_samples import load_metric_samples
from workers.settings.cluster import ClusterSettings
from workers.settings.node import NodeSettings
from workers.settings.sections import Config
from workers.tables.runtime_dir import DAILY_STATS_FILE
from workers.timekeeper.cdr_file import CdrFile
from workers.timekeeper.daily_metrics import DailyMetricsSampler
from workers.timekeeper.dialog_sweep import DialogExpirySweep
from workers.timekeeper.dialogs import DialogMaintenance
from workers.timekeeper.history import EventHistoryWriter
from workers.timekeeper.process import TableSweeper

NOW = 1_700_000_000


def configured(directory: Path, **dialog: object) -> Config:
    """Return a configuration with dialog tracking and a CDR file."""
    settings = {"enabled": True, "capacity": 100, "cdr_file": directory / "cdr", **dialog}
    node = NodeSettings(id=7, runtime_dir=directory)
    return Config.model_validate({"node": node, "location": {"capacity": 100}, "dialog": settings})


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return configured(tmp_path, cdr_variables=["price"], profiles_no_value=["all"])


class Node:
    """Timekeeper together with a worker's dialog tracker."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.context = context
        tracker = create_dialog_tracker(context, HybridClock())
        self.tracker, self.table = tracker, tracker.store.table
        self.tracker.store.set_time(NOW * 1_000)
        self.timekeeper = DialogMaintenance(context)

    def call(self, number: int = 1, tag: bytes = b"") -> Dialog:
        dialog = self.tracker.create(invite(number), b"s:1", sharing_tag=tag)
        dialog.on_answer(response(200, number=number), b"s:2", b"192.0.2.2:5060")
        return dialog

    def ended(self, flags: int = 0, tag: bytes = b"") -> Dialog:
        dialog = self.call(tag=tag)
        assert dialog.update(add_flags, flags)
        assert dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
        return dialog

    def tick(self, seconds: int) -> int:
        """Tick at `seconds` after `NOW` and return the number of dialogs in the table."""
        self.timekeeper.tick(float(seconds), (NOW + seconds) * 1_000)
        return self.table.count

    def worker_messages(self) -> list[bytes]:
        """Return the internal messages that the workers have received."""
        tables = self.context.tables
        rows = [row for slot in tables.worker_table.active_slots() for row in tables.inbox(slot).pop_batch(100)]
        return [data for listener, _, _, data in rows if listener == LISTENER_ID_FOR_IPC_MESSAGES]


@pytest.fixture
def node(context: ChildProcessContext) -> Node:
    return Node(context)


def test_ended_calls_get_cdr_and_are_then_removed(node, lines, monkeypatch):
    monkeypatch.setattr("workers.timekeeper.sweep_schedule.HASH_BUCKETS_PER_SCAN_CHUNK", 1)  # as in a large table
    synced: list[tuple[int, int]] = []  # file size and dialog count at each sync
    monkeypatch.setattr(os, "fdatasync", lambda fd: synced.append((os.fstat(fd).st_size, node.table.count)))
    dialog, other = node.call(1), node.call(3)
    assert other.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert dialog.set_variable(b"price", b"3")
    assert dialog.set_variable(b"secret", b"4")
    assert dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert [node.tick(seconds) for seconds in (4, 5)] == [2, 0]
    written = (node.context.config.node.runtime_dir / "cdr").read_bytes().splitlines()
    assert synced == [(sum(len(line) + 1 for line in written), 2)], (
        "CDRs are synced to disk before the dialogs are removed"
    )
    details = [build_cdr(call.record(), [b"price"]) for call in (dialog, other)]
    assert sorted(map(orjson.loads, written), key=itemgetter("call_id")) == details
    assert node.context.tables.process_table.counter_total(counters.CDR_WRITTEN) == 2
    (logged,) = (line for line in lines if "call ended" in line and details[0]["did"] in line)
    assert ("price" in logged, "secret" in logged, node.worker_messages()) == (True, False, [])


def start_pinged_call(node: Node) -> Dialog:
    SteadyClock(node.table).start(NOW * 1_000 + 1_000, 1_000)
    call = node.call()
    assert call.update(add_flags, OPTIONS_PING_FLAGS)
    call.select_sender(call.callees[0].tag, True)
    call.on_ack()
    node.tick(1)
    return call


@pytest.mark.parametrize("step_s", [3_600, -3_600])
def test_clock_step_ends_no_ringing_call_and_suspends_no_ping(node, step_s):
    pinged, ringing = start_pinged_call(node), node.tracker.create(invite(3), b"s:1")
    now = NOW + step_s + 2
    node.timekeeper.tick(2.0, now * 1_000)
    assert (ringing.reload(), ringing.is_live, pinged.reload()) == (True, True, True)
    assert ringing.next_check_at == now + node.tracker.store.rules.setup_timeout_s
    assert pinged.next_check_at <= now + 30
    assert due_keepalive_method(pinged.callees[0], now + 30, DialogTimerSettings()) == "OPTIONS"


def test_step_back_does_not_delay_the_cdr_of_a_call_that_has_just_ended(node):
    call = start_pinged_call(node)
    node.tracker.store.set_time((NOW + 2) * 1_000, 2.0)
    assert call.on_bye_response(2, 200)
    counts = []
    for seconds in (3, 6, 7):
        node.timekeeper.tick(float(seconds), (NOW - 3_600 + seconds) * 1_000)
        counts.append(node.table.count)
    assert counts == [1, 1, 0]
    assert orjson.loads(node.context.config.dialog.cdr_file.read_bytes())["duration"] == 2


def test_call_that_spans_a_step_back_during_a_stop_is_pinged_and_billed(node):
    call, now = start_pinged_call(node), NOW - 3_600
    node.tick(10)
    Outage(node.table).on_server_start(now * 1_000)
    SteadyClock(node.table).start(now * 1_000, 20_000)
    node.timekeeper = DialogMaintenance(node.context)
    node.timekeeper.tick(20.0, now * 1_000)
    assert (call.reload(), call.next_check_at) == (True, now + 30)
    node.tracker.store.set_time((now + 7) * 1_000, 27.0)
    assert call.on_bye_response(2, 200)
    node.timekeeper.tick(40.0, (now + 20) * 1_000)
    assert orjson.loads(node.context.config.dialog.cdr_file.read_bytes())["duration"] == 17


def test_clock_step_before_an_outage_is_not_billed(node):
    call, outage = start_pinged_call(node), Outage(node.table)
    node.timekeeper.tick(8.0, (NOW + 3_608) * 1_000)
    outage.on_server_start((NOW + 3_700) * 1_000)
    assert outage.seen_after_answer_ms(call) == 8_000


def test_cdr_written_by_crashed_timekeeper_is_not_repeated(node):
    first, second, file = node.ended(), node.call(3), CdrFile(node.context.config.dialog.cdr_file)
    assert second.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert file.append([format_cdr(first, ())])
    assert node.tick(5) == 0
    assert read_last_cdr_dialog_ids(file.path) == [call.record().unique_dialog_id for call in (first, second)]
    assert node.context.tables.process_table.counter_total(counters.CDR_WRITTEN) == 1
    # OpenSIPS dialog IDs have another format
    adopted = replace(first.record(), dialog_id_serial_number=DIALOG_ID_OPENSIPS_FORMAT_BIT | 7)
    line = format_cdr(view_of(adopted), ())
    assert all(node.timekeeper._expiry_sweep._write_cdrs(file, [line]) for _ in range(2))
    assert read_last_cdr_dialog_ids(file.path)[2:] == [adopted.unique_dialog_id]


def test_many_calls_are_processed_in_batches_with_heartbeats(node, pauses, monkeypatch):
    """The scan for newly started calls sends heartbeats too."""
    monkeypatch.setattr("workers.timekeeper.webhook.DIALOGS_PER_SCAN_BATCH", 1)
    for number in range(90):
        assert node.call(number).end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    node.context.config = with_setting(node.context.config, "webhook", "url", "http://127.0.0.1:1/")
    history = EventHistoryWriter(node.context)
    history.tick(0.0, NOW * 1_000)
    DialogMaintenance(node.context, history).report_answered_calls_to_webhook(0.0, NOW * 1_000)
    assert len(pauses) > 40
    pauses.clear()
    node.tracker.store.set_time((NOW + 5) * 1_000)
    DialogExpirySweep(node.context, node.tracker, None).process_due_dialogs()
    assert (node.table.count, len(pauses)) == (0, 2)


@pytest.mark.parametrize(("is_crowded", "tombstones"), [(False, [10, 1]), (True, [100, 100])])
def test_long_sweeps_run_in_batches_and_faster_when_table_is_full(context, pauses, is_crowded, tombstones, monkeypatch):
    """While nothing changes, one batch runs per second."""
    monkeypatch.setattr(Config, "is_data_kind_replicated", lambda self, content: True)
    context.tables.cluster_state = SharedClusterState.create(None, 7)
    node, done = Node(context), Counter()
    node.call()
    node.timekeeper._expiry_sweep = SimpleNamespace(
        **dict.fromkeys(("tombstone_cursor", "profile_member_cursor"), 1),
        is_dialog_table_nearly_full=is_crowded,
        process_due_dialogs=int,
        sweep_tombstones=lambda *_: done.update(["graves"]),
        remove_stale_profile_members=lambda: done.update(["members"]) or 0,
    )
    for second, expected in enumerate(zip(tombstones, (10, 1), strict=True), 1):
        done.clear(), pauses.clear(), node.tick(second)
        assert ((done["graves"], done["members"]), len(pauses) > sum(expected)) == (expected, True)
    node.timekeeper._expiry_sweep.tombstone_cursor = node.timekeeper._expiry_sweep.profile_member_cursor = 0
    node.call(3), done.clear(), node.tick(3)
    assert done == {"graves": 1, "members": 1}, "a finished sweep does not restart"
    node.timekeeper._expiry_sweep.profile_member_cursor = 1
    for second, restarts, expected in ((100, 0, 2), (101, 1, 10)):
        context.tables.process_table.counters(0).add(counters.PROCESS_RESTARTS, restarts)
        node.call(second), done.clear(), node.tick(second)
        assert done["members"] == expected, "profiles are swept at the full rate only after a crash"


def test_cdr_is_not_written_for_concurrently_changed_call(node):
    """A late 2xx may revive the call."""
    dialog, lifetimes = node.ended(), node.timekeeper._expiry_sweep
    lifetimes.dialog_tracker.store.set_time((NOW + 5) * 1_000)
    lifetimes.clean_up_ended_dialog(lifetimes.dialog_tracker.get_dialog(dialog.key))
    assert dialog.set_variable(b"price", b"3")
    lifetimes.on_sweep_done()
    assert node.table.count == 1
    assert node.context.tables.process_table.counter_total(counters.CDR_WRITTEN) == 0


def test_call_stays_ended_in_table_while_cdr_cannot_be_written(context, tmp_path, lines):
    context.config = configured(tmp_path, cdr_file=tmp_path)
    node = Node(context)
    dialog, failures = node.ended(), []
    assert node.call(3).end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    for seconds in (5, 9, 10):
        assert node.tick(seconds) == 2
        failures.append(context.tables.process_table.counter_total(counters.CDR_FAILURES))
    assert failures == [1, 1, 2]
    assert f'cannot write CDRs, will retry file={tmp_path} reason="Is a directory" calls=2' in lines[-1]
    dialog.on_answer(response(200, b"late"), b"s:2", b"192.0.2.2:5060")
    assert not dialog.is_live


def test_ended_calls_are_logged_without_cdr_file(context, tmp_path, lines):
    context.config = configured(tmp_path, cdr_file=None)
    node = Node(context)
    did = node.ended().record().unique_dialog_id
    assert node.tick(5) == 0
    assert [line for line in lines if "call ended" in line and did in line]


@pytest.mark.parametrize("is_active", [True, False])
def test_active_node_adds_ended_calls_to_history_of_all_nodes(context, is_active):
    page = context.tables.cluster_state = SharedClusterState.create(None, 7, ("east",))
    page.set_sharing_tag_state(b"east", 1, is_active)
    context.clusterer_mailbox = IpcMailbox.open(4_096)
    node, history = Node(context), EventHistoryWriter(context)
    history.tick(0.0, NOW * 1_000)
    node.timekeeper = DialogMaintenance(context, history)
    missed = node.tracker.create(invite(3), b"s:1", sharing_tag=b"east")
    assert missed.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    calls = [node.ended(tag=b"east").call_id, missed.call_id]
    assert node.call(5, tag=b"east").is_live
    node.tick(5), node.tick(60)  # by then the live call's timer is due
    results = [CommandRegistry(context).call("history", [call.decode()])["events"] for call in calls]
    assert ["talked for" in events[0]["event"] for events in results if events] == [True, False] * is_active
    history_events = [
        HistoryEvent.decode(body)
        for message in context.clusterer_mailbox.pop_messages(9)
        for body in (split_events(message[1:]) if message[0] == InternalMessage.HISTORY_EVENT_BATCH else [message[1:]])
    ]
    assert {(event.call_id, event.node) for event in history_events} == {(each, 7) for each in calls * is_active}


def test_due_call_is_handed_to_its_worker(node):
    up = node.call(2)
    assert node.tick(59) == 1
    assert node.worker_messages() == []
    assert node.tick(60) == 1, "its ACK never arrived"
    assert node.worker_messages() == [bytes([InternalMessage.DIALOG_TIMER_EXPIRED]) + up.key]


@pytest.mark.parametrize(
    ("flag", "timeout_s", "is_urgent"),
    [
        (BYE_PENDING_FLAGS, DialogTimerSettings().reconnect_grace_s + BYE_RECHECK_INTERVAL_S, True),
        (FLAG_USES_MEDIA_RELAY, MEDIA_RELEASE_TIMEOUT_S, False),
    ],
)
def test_ended_call_waits_for_bye_and_media_relay_responses(node, flag, timeout_s, is_urgent):
    dialog = node.ended(flag)
    assert [node.tick(seconds) for seconds in (3, timeout_s - 1)] == [1, 1]
    urgent = bytes([InternalMessage.DIALOG_TIMER_EXPIRED]) + dialog.key
    routine = bytes([InternalMessage.ROUTINE_DIALOGS_DUE]) + encode_keys([dialog.key])
    assert node.worker_messages() == [urgent if is_urgent else routine] * 2
    assert node.tick(timeout_s) == 0


def test_leaks_of_crashed_writers_are_recovered_and_counted(node, tmp_path):
    """The leaks are locks and newly allocated slots."""
    tables = node.context.tables
    tables.script_tables = {"a": SharedKeyValueStore.create(str(tmp_path / "a.table"), 100, seed=7)}
    written = (tables.location, tables.dialogs, tables.script_tables["a"])
    for table in written:
        assert run(lambda table=table: [table.lock_stripe(3), table.slabs.allocate_slot(200, 3, 0)]) == 0
    node.tick(1), TableSweeper(node.context).tick(1.0, NOW)
    assert [(table.reclaimed_leaked_slot_count, table.lock_recovery_count) for table in written] == [(1, 1)] * 3
    columns = (counters.LEAKED_SHM_SLOTS_RECLAIMED, counters.LOCKS_RECOVERED_AFTER_CRASH)
    assert [tables.process_table.counter_total(column) for column in columns] == [3, 2]


def test_day_sample_counts_all_calls_and_each_aor_once(node, lines):
    ringing = node.tracker.create(invite(3), b"s:1")
    ringing.on_provisional(response(180, number=3), b"s:2", b"192.0.2.2:5060")
    node.call(1)
    put(node.context, b"alice@x", NOW + 60, NOW + 90)
    day = DailyMetricsSampler(node.context)
    for started_at, failed in ((NOW, 4), (NOW - 3_600, 0)):  # the clock was set back
        day.failure_events_since_update = failed
        day.tick(started_at), day.tick(started_at + 60)
        assert day._samples == [[started_at, 2, 1, failed]]
    (node.context.config.node.runtime_dir / DAILY_STATS_FILE).with_suffix(".new").mkdir()
    day.tick(NOW)
    assert 'cannot write console graphs reason="Is a directory"' in lines[-1]


def test_day_samples_are_checked_every_10_s_and_written_on_change(context):
    day, path, results = (DailyMetricsSampler(context), context.config.node.runtime_dir / DAILY_STATS_FILE, [])
    for seconds, failed in ((0, 0), (9, 2), (10, 1), (20, 0)):
        day.failure_events_since_update += failed
        day.tick(NOW + seconds)
        results.append(load_metric_samples(path))
        path.unlink(missing_ok=True)
    assert results == [[[NOW, 0, 0, 0]], [], [[NOW, 0, 0, 3]], []]


def test_five_minute_samples_are_kept_for_a_day_across_restarts(context):
    for seconds in (0, 299, 300, 86_400):
        DailyMetricsSampler(context).tick(NOW + seconds)
    samples = load_metric_samples(context.config.node.runtime_dir / DAILY_STATS_FILE)
    assert [started_at - NOW for started_at, *_ in samples] == [300, 86_400]


def test_new_revision_takes_effect_on_commit(node, tmp_path):
    node.ended()
    later = copy(node.context)
    later.config = configured(tmp_path, delete_delay=30)
    commit = node.timekeeper.prepare_reload(later)
    commit()
    assert [node.tick(seconds) for seconds in (29, 30)] == [1, 0]


def test_orphaned_profile_members_are_removed(node, lines):
    dialog = node.call()
    assert dialog.join_profile(b"all", b"", 0)
    node.tracker.store.remove_record(dialog.key, dialog.cas_token)
    for seconds, size in ((4, 1), (5, 0)):
        node.tick(seconds)
        assert node.tracker.store.profiles.count_dialogs(b"all", None, NOW) == size
    assert any("stale profile members removed" in line for line in lines)


def test_calls_of_failed_node_are_checked_shortly_after_failover(context):
    """The delay lets that node's last changes arrive first."""
    page = context.tables.cluster_state = SharedClusterState.create(None, 7, ("east",))
    node = Node(context)
    node.ended(tag=b"east")
    assert node.tick(10) == 1
    page.set_sharing_tag_state(b"east", 1, True)
    assert [node.tick(seconds) for seconds in (11, 12)] == [1, 0]


@pytest.mark.parametrize("mode", ["realtime", "delayed"])
def test_tombstone_is_removed_once_all_nodes_and_database_have_it(context, tmp_path, mode):
    pair = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}, "contents": ["dialogs"]}
    cluster = {"cluster": ClusterSettings.model_validate(pair)}
    context.config = configured(tmp_path, db_mode=mode).model_copy(update=cluster)
    page = context.tables.cluster_state = SharedClusterState.create(None, 7)
    node, late, left = Node(context), 1 << 62, []
    node.ended()
    assert node.tick(5) == 1
    for seconds, (nodes, database) in enumerate([(late, 0), (0, late), (late, late)], 6):
        page.set_expiry_cutoffs(*((nodes, 0) if mode == "realtime" else (0, nodes)), 0)
        context.tables.storage_status.write(
            orjson.dumps({JSON_KEY_FOR_WRITTEN_DELETION_VERSIONS: {str(DIALOGS_TABLE_ID): database}})
        )
        left.append(node.tick(seconds))
    assert left == [1, 1, 0]


@pytest.mark.parametrize(
    ("is_mutual", "seconds", "is_kept"), [(True, 20, True), (False, 20, False), (True, 620, False)]
)
def test_ended_call_is_kept_until_its_worker_has_ended_the_call_bridged_to_it(node, is_mutual, seconds, is_kept):
    """The record has ended by a merge, so no worker has seen the BYE."""

    def bridge(record, other):
        mark_party_as_having_left(record, record.callees[0].reference, other.callees[0].reference)
        return True

    ended, partner, third = map(node.call, (1, 2, 3))
    assert ended.update(bridge, partner)
    assert partner.update(bridge, ended if is_mutual else third)
    assert ended.end(DialogEvent.ENDED_BY_SERVER, EndReason.UPSTREAM_BYE, 0)
    assert node.tick(seconds) == 2 + is_kept
    assert any(ended.key in message for message in node.worker_messages()) == is_kept
    assert node.tracker.get_dialog(partner.key).update(add_flags, FLAG_END_REQUESTED)
    assert node.tick(seconds + 10) == 2
