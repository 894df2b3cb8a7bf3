"""Tests for the BLF and presence notifier on real tables, including crashes and reloads."""

from __future__ import annotations

import os
import time

import pytest

from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.shm.changes import MAX_RING_READERS, ChangeLogRingBuffer
from proxy.shm.database_table_cache import SharedDatabaseTableCache
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.table_ids import (
    CHANGE_LOG_READER_ID_FOR_NOTIFIER,
    DIALOGS_TABLE_ID,
    LOCATION_TABLE_ID,
    SCRIPT_TABLES_TABLE_ID,
)
from proxy.sip.message import parse
from proxy.sip.scanner import hash_call_id
from proxy.subscriptions.notification import Notification
from proxy.subscriptions.subscriptions import (
    EVENT_FIELD,
    LOCAL_TAG_FIELD,
    WATCHED_URI_FIELD,
    WATCHER_AOR_FIELD,
    WATCHER_URI_FIELD,
    subscription_id,
)
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import invite, response
from workers.notifier.process import IDLE_SLEEP_MS, TABLE_CHANGES_POLL_INTERVAL_MS, NotifierProcess
from workers.runtime.child import ChildProcessContext
from workers.runtime.dialogs import create_dialog_tracker, create_subscription_store
from workers.runtime.internal_messages import InternalMessage, worker_index_for_call
from workers.settings.sections import Config
from workers.tables.shared_files import CHANGE_RING_CAPACITY_UNITS
from workers.tables.users import DOMAIN_CACHED_TABLE_ID, TABLE_COUNT_IN_DOMAIN_ADDRESS_FILE

BOB = b"bob@example.com"


@pytest.fixture
def config(config: Config) -> Config:
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    return Config.model_validate({**sections, "dialog": {"enabled": True, "capacity": 100}})


class Harness:
    """Notifier with a watcher of bob; collects the NOTIFYs that workers are told to send."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.context, self.now, self.wall_ms = context, 100.0, time.time_ns() // 1_000_000
        self.start()
        self.tracker = create_dialog_tracker(context, HybridClock())

    def start(self) -> None:
        tables = self.context.tables
        subscriptions = create_subscription_store(self.context, HybridClock())
        self.blf_states = NotifierProcess(self.context, subscriptions, tables.dialogs)
        self.subscriptions = subscriptions

    def watch(self, event: bytes = b"dialog", user: bytes = BOB, watcher_name: bytes = b"104") -> None:
        watcher = Binding(b"sip:104@192.0.2.4", b"watching", 1)
        watcher.instance, watcher.origin_node = subscription_id(b"watching", b"t"), 7
        watcher.modified_at = self.wall_ms // 1_000
        watcher.expires_at = watcher.modified_at + 600
        fields = {
            WATCHER_URI_FIELD: b"sip:%b@x" % watcher_name,
            EVENT_FIELD: event,
            WATCHED_URI_FIELD: b"sip:" + user,
            LOCAL_TAG_FIELD: b"u",
        }
        watcher.optional_fields = {**fields, WATCHER_AOR_FIELD: watcher_name + b"@x"}
        assert self.subscriptions.save_subscription(user, watcher, self.wall_ms)

    def ring(self, user: bytes = BOB, number: int = 1) -> None:
        self.tracker.store.set_time(self.wall_ms)
        self.call = self.tracker.create(parse(invite(number).data.replace(BOB, user)), b"s:1")
        self.call.on_answer(response(200), b"s:2", b"192.0.2.2:5060")

    def run_notifier(self, seconds: float = 2.0) -> dict[int, list[bytes]]:
        """Run the notifier for `seconds` and return the internal messages it sent, by kind."""
        for _ in range(int(10 * seconds)):
            self.now += 0.1
            self.wall_ms += 100
            self.wait_ms = self.blf_states.run_iteration(self.now, self.wall_ms)
        messages: dict[int, list[bytes]] = {}
        # the worker that receives the watcher's responses
        owner = worker_index_for_call(self.context, hash_call_id(b"watching"))
        for slot in self.context.tables.worker_table.active_slots():
            for *_, data in self.context.tables.inbox(slot).pop_batch(100):
                assert data[0] != InternalMessage.SEND_DIALOG_NOTIFY or slot == owner
                messages.setdefault(data[0], []).append(data[1:])
        return messages

    def notified_bodies(self) -> list[bytes]:
        notices = self.run_notifier().get(InternalMessage.SEND_DIALOG_NOTIFY, [])
        return [Notification.decode(notice).body for notice in notices]


@pytest.fixture
def harness(context: ChildProcessContext) -> Harness:
    instance = Harness(context)
    instance.run_notifier()
    return instance


def test_notifier_is_idle_until_there_is_a_subscription(harness):
    assert harness.wait_ms == IDLE_SLEEP_MS
    harness.context.waker_for_table_change_readers.reader_eventfds.extend(
        [eventfd := os.eventfd(0, os.EFD_NONBLOCK)] * MAX_RING_READERS
    )
    (
        harness.context.tables.change_ring.append_change(LOCATION_TABLE_ID, b"somebody"),
        harness.context.waker_for_table_change_readers.wake_readers(),
    )
    assert os.eventfd_read(eventfd) == 1, "a change wakes the notifier"
    os.close(eventfd), harness.run_notifier(0.1)
    assert harness.wait_ms == TABLE_CHANGES_POLL_INTERVAL_MS, "it polls, because more changes may follow"
    harness.run_notifier(0.1), harness.watch()
    (idle,) = harness.notified_bodies()
    assert harness.wait_ms == TABLE_CHANGES_POLL_INTERVAL_MS
    assert not harness.context.tables.change_ring.is_reader_sleeping(CHANGE_LOG_READER_ID_FOR_NOTIFIER), (
        "it needs no wakeup while polling"
    )
    assert b"confirmed" not in idle
    harness.ring()
    (active,) = harness.notified_bodies()
    assert b"confirmed" in active
    assert harness.notified_bodies() == []


def test_registration_sets_presence_to_open(harness):
    harness.watch(b"presence")
    assert b"closed" in harness.notified_bodies()[-1]
    phone = Binding(b"sip:bob@192.0.2.2", b"c", 1)
    assert commit_bindings(harness.context.tables.location, BOB, 0, [phone])
    assert b"open" in harness.notified_bodies()[-1]


@pytest.mark.parametrize(("event", "word"), [(b"dialog", b"confirmed"), (b"presence", b"open")])
def test_all_changes_of_one_iteration_are_notified(harness, event, word):
    users = b"carol@example.com", b"dave@example.com"
    harness.watch(), harness.notified_bodies()
    for user in users:
        harness.watch(event, user)
    assert [word in body for body in harness.notified_bodies()] == [False, False]
    phone = Binding(b"sip:phone@192.0.2.2", b"c", 1)
    phone.expires_at = harness.wall_ms // 1_000 + 600
    for number, user in enumerate(users):
        if event == b"dialog":
            harness.ring(user, number)
        else:
            assert commit_bindings(harness.context.tables.location, user, 0, [phone])
    assert [word in body for body in harness.notified_bodies()] == [True, True]


def test_notifications_are_resent_after_process_crash(harness):
    harness.watch(), harness.ring(), harness.notified_bodies()
    harness.context.tables.process_table.release_row(3)
    (active,) = harness.notified_bodies()
    assert b"confirmed" in active
    assert InternalMessage.SEND_DIALOG_NOTIFY not in harness.run_notifier(70)
    harness.context.tables.process_table.release_row(0)
    assert InternalMessage.SEND_DIALOG_NOTIFY not in harness.run_notifier(61), (
        "a NOTIFY that was delivered long ago is not resent"
    )


def test_new_worker_learns_which_watchers_exceed_blf_limit(harness, monkeypatch):
    monkeypatch.setattr("proxy.limits.bounds.MAX_WATCHED_USERS", 1)
    harness.watch(), harness.watch(user=b"carol@example.com", watcher_name=b"105")
    names = harness.run_notifier()[InternalMessage.WATCHERS_AT_SUBSCRIPTION_LIMIT][-1]
    assert (b"104" in names, b"105" in names) == (True, True)
    assert InternalMessage.WATCHERS_AT_SUBSCRIPTION_LIMIT not in harness.run_notifier()
    harness.context.tables.process_table.claim_row(4, 4_243, "udp worker 2", 1_001)
    assert harness.run_notifier()[InternalMessage.WATCHERS_AT_SUBSCRIPTION_LIMIT]


def test_notifier_restart_clears_list_of_watchers_over_limit(harness):
    assert InternalMessage.WATCHERS_AT_SUBSCRIPTION_LIMIT not in harness.run_notifier()
    harness.start()
    assert harness.run_notifier().keys() == {InternalMessage.WATCHERS_AT_SUBSCRIPTION_LIMIT}


@pytest.mark.parametrize("cause", ["writer crash", "ring overrun", "normal change"])
def test_removed_dialog_clears_blf_state(harness, cause):
    harness.watch(), harness.ring()
    assert b"confirmed" in harness.notified_bodies()[-1]
    harness.run_notifier(70)
    tables, key = harness.context.tables, harness.call.key
    if cause != "normal change":
        tables.dialogs.enable_change_log(ChangeLogRingBuffer.create(None, 4_096), DIALOGS_TABLE_ID)
    assert tables.dialogs.commit(key, tables.dialogs.read_with_cas_token(key)[1], None, 0, 0)
    if cause == "writer crash":
        tables.change_ring.mark_lock_stripe_dirty(DIALOGS_TABLE_ID, 0)
    elif cause == "ring overrun":
        for _ in range(CHANGE_RING_CAPACITY_UNITS + 1):
            tables.change_ring.append_change(LOCATION_TABLE_ID, b"somebody")
    assert b"confirmed" not in harness.notified_bodies()[-1]


def test_restarted_notifier_loads_dialogs_before_notifying(harness):
    harness.watch(), harness.run_notifier(70)
    harness.ring()
    for number in range(2, 30):
        harness.tracker.create(parse(invite(number).data.replace(BOB, b"eve@example.com")), b"s:1")
    harness.start()
    assert b"confirmed" in harness.notified_bodies()[-1]


def test_notifier_sends_heartbeats_while_scanning_dialogs(harness, pauses, monkeypatch):
    monkeypatch.setattr("workers.notifier.process.RECORDS_PER_TABLE_SCAN_BATCH", 1)
    for number in range(40):
        harness.tracker.create(invite(number), b"s:1")
    harness.watch(), harness.run_notifier(0.1)
    assert len(pauses) > 20
    # two writer crashes are reported for each table
    for table, reads in ((SCRIPT_TABLES_TABLE_ID, 0), (DIALOGS_TABLE_ID, 1)):
        pauses.clear()
        for _ in range(2):
            harness.context.tables.change_ring.mark_lock_stripe_dirty(table, 0)
        harness.run_notifier(0.1)
        assert bool(pauses) == reads
        pauses.clear(), harness.run_notifier(0.1)
        assert not pauses, "the dialogs are scanned only once"


def test_locked_subscription_is_retried_a_minute_later(harness):
    harness.watch(), harness.notified_bodies()
    harness.subscriptions.terminate_silently(BOB, subscription_id(b"watching", b"t"), harness.wall_ms)
    table, counters = harness.subscriptions.table, harness.context.tables.process_table
    table.lock_stripe(table.hash_key(BOB) & table.lock_stripe_mask)
    harness.run_notifier(0.2)
    assert (table.count, counters.counter_total(LOCK_TIMEOUTS)) == (1, 1)
    table.arena.unlock(table.stripe_lock_offset(table.hash_key(BOB)))
    harness.run_notifier(61)
    assert (table.count, harness.wait_ms) == (0, IDLE_SLEEP_MS)


def test_reload_enables_caller_identity_in_blf(harness):
    harness.watch(), harness.ring()
    (plain,) = harness.notified_bodies()
    config = harness.context.config
    shows = config.dialog.model_copy(update={"lamps_show_callers": True})
    harness.context.config = config.model_copy(update={"dialog": shows})
    (body,) = harness.notified_bodies()
    assert b"alice" in body
    assert b"alice" not in plain


def test_domain_added_by_reload_is_recognized(harness):
    harness.watch(), harness.notified_bodies()
    harness.ring(b"bob@198.51.100.7")
    assert harness.notified_bodies() == []
    config = harness.context.config
    node = config.node.model_copy(update={"domains": (*config.node.domains, "198.51.100.7")})
    harness.context.config = config.model_copy(update={"node": node})
    assert b"confirmed" in harness.notified_bodies()[-1]


def test_address_in_domain_table_maps_to_first_domain(context):
    context.tables.domain_and_address_rows = lists = SharedDatabaseTableCache.create(
        None, TABLE_COUNT_IN_DOMAIN_ADDRESS_FILE, 9_000
    )
    harness = Harness(context)
    harness.watch(), harness.notified_bodies()
    harness.ring(b"bob@198.51.100.7")
    assert harness.notified_bodies() == []
    lists.publish_rows(DOMAIN_CACHED_TABLE_ID, [[b"198.51.100.7", None, b"0"]])
    (active,) = harness.notified_bodies()
    assert b"confirmed" in active


@pytest.mark.parametrize("dead", [False, True])
def test_calls_are_probed_when_their_end_may_have_been_missed(dead, harness):
    harness.watch(), harness.ring(), harness.notified_bodies()
    harness.context.predecessor_last_heartbeat_at = float(dead)
    harness.start()
    harness.blf_states.run_iteration(harness.now, harness.wall_ms)
    owner = worker_index_for_call(harness.context, hash_call_id(harness.call.key.partition(b"\0")[0]))
    probes = [data for *_, data in harness.context.tables.inbox(owner).pop_batch(9)]
    assert (bytes((InternalMessage.PING_DIALOG,)) + harness.call.key in probes) != dead


def test_backup_node_sends_no_notify_until_it_becomes_active(context):
    context.tables.cluster_state = page = SharedClusterState.create(None, 7, ("vip",))
    harness = Harness(context)
    harness.watch(), harness.ring()
    assert len(harness.run_notifier()[InternalMessage.SEND_DIALOG_NOTIFY]) == 1, "the subscription belongs to this node"
    harness.subscriptions.sharing_tag = b"vip"
    harness.watch()
    assert InternalMessage.SEND_DIALOG_NOTIFY not in harness.run_notifier()
    page.set_sharing_tag_state(b"vip", 1 << 16 | 7, is_active=True)
    messages = harness.run_notifier()
    assert len(messages[InternalMessage.SEND_DIALOG_NOTIFY]) == 1
    # the call may have ended unnoticed
    assert messages[InternalMessage.PING_DIALOG] == [harness.call.key]
    harness.run_notifier(70)
    page.set_sharing_tag_state(b"vip", 2 << 16 | 7, is_active=True)
    assert len(harness.run_notifier(61)[InternalMessage.SEND_DIALOG_NOTIFY]) == 1, (
        "states that were notified long ago are resent too"
    )
    page.set_expiry_cutoffs(77, 88, 5)
    assert harness.blf_states._get_subscription_expiry_cutoffs(99) == (7, 99, 0, 77), (
        "expired subscriptions are removed at once"
    )
    harness.subscriptions.sharing_tag = b""
    assert harness.blf_states._get_subscription_expiry_cutoffs(99) == (7, 99, 5, 77), (
        "another node's subscriptions are kept for longer"
    )


@pytest.mark.parametrize("takes_over", [False, True])
def test_calls_taken_over_without_watchers_are_probed_later(takes_over, context):
    context.tables.cluster_state = page = SharedClusterState.create(None, 7, ("vip",))
    page.set_sharing_tag_state(b"vip", 1 << 16 | 7, is_active=False)
    context.predecessor_last_heartbeat_at = 1.0
    harness = Harness(context)
    harness.ring()
    if takes_over:
        page.set_sharing_tag_state(b"vip", 2 << 16 | 7, is_active=True)
    harness.run_notifier(), harness.watch()
    assert harness.run_notifier().get(InternalMessage.PING_DIALOG, []) == [harness.call.key] * takes_over
