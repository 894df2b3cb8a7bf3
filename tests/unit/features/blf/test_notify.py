"""Tests for how a worker sends a NOTIFY to a watcher, and how long it retransmits."""

from __future__ import annotations

import pytest

from proxy.features.blf.notify import MAX_CSEQ_WITH_SHORT_TIMEOUT, NotifySender
from proxy.registrar.binding import Binding
from proxy.subscriptions.notification import Notification
from proxy.subscriptions.subscriptions import EVENT_FIELD, LOCAL_TAG_FIELD, WATCHED_URI_FIELD, WATCHER_URI_FIELD
from tests.support.calls.flow import Flow


@pytest.fixture
def flow(tmp_path):
    scenario = Flow(tmp_path)
    scenario.run(["world dialogs=16 streams=tcp:192.0.2.100:5060", "phone alice 192.0.2.1:5060"])
    return scenario


def send_notify(flow: Flow, number: int, left: int = 60, received: bytes = b"") -> list[str]:
    """Send Alice a NOTIFY about Bob and return the messages sent."""
    watcher, worker = Binding(b"sip:alice@192.0.2.1:5060", b"w", 1), flow.world.worker
    watcher.instance, watcher.received = b"w 1", received
    names = {WATCHER_URI_FIELD: b"sip:alice@example.com", WATCHED_URI_FIELD: b"sip:bob@example.com"}
    watcher.optional_fields = {EVENT_FIELD: b"dialog", LOCAL_TAG_FIELD: b"2", **names}
    notice = Notification(b"bob@example.com", watcher, number, left, b"x")
    NotifySender(worker, worker.dialog_tracker.subscriptions).send_or_queue_notify(notice.encode())
    return flow.describe(flow.world.collect_sent_messages())


def test_notify_uses_current_connection_of_watcher(flow):
    flow.run(["connect alice"])
    before = flow.phones["alice"].at.hostport_with_uri_params
    flow.run(["connect alice", 'register alice headers="Allow: NOTIFY"'])
    assert send_notify(flow, 1, received=before)[0].startswith("alice <- NOTIFY")


def test_each_notify_is_a_new_transaction(flow):
    flow.run(["show branch"])
    assert [send_notify(flow, number)[0][-2:] for number in (1, 2)] == ["#1", "#2"]


@pytest.mark.parametrize(
    ("number", "left"),
    [(MAX_CSEQ_WITH_SHORT_TIMEOUT, 60), (MAX_CSEQ_WITH_SHORT_TIMEOUT + 1, 60), (MAX_CSEQ_WITH_SHORT_TIMEOUT + 1, 0)],
)
def test_first_notify_times_out_early_and_final_timeout_is_not_logged(flow, number, left):
    send_notify(flow, number, left)
    flow.run(["wait 10.1"])
    assert bool(flow.run(["wait 30"])) == (number > MAX_CSEQ_WITH_SHORT_TIMEOUT)
    assert [event for _, event, _ in flow.world.log.events] == ["NOTIFY to subscriber timed out"] * bool(left)
