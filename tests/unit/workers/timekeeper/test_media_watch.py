"""Tests for the timekeeper's choice of the anchored calls to check."""

import pytest

from proxy.dialog.encoding.layout import FLAG_USES_MEDIA_RELAY
from proxy.limits.counters import MEDIA_RELAYS_MARKED_DOWN
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import WALL_MS, invite, response
from tests.support.calls.dialog_views import add_flags
from workers.runtime.dialogs import create_dialog_tracker
from workers.settings.sections import Config
from workers.timekeeper.media_watch import MediaWatch


@pytest.fixture
def config(tmp_path):
    tables = {"location": {"capacity": 100}, "dialog": {"enabled": True, "capacity": 100}}
    return Config.model_validate({"node": {"id": 1, "runtime_dir": tmp_path}, **tables})


@pytest.mark.parametrize("is_marked_down", [True, False])
def test_calls_that_no_sample_has_are_checked_when_a_relay_is_marked_down(context, is_marked_down):
    tracker = create_dialog_tracker(context, HybridClock())
    tracker.store.set_time(WALL_MS)
    watch = MediaWatch(context, tracker)
    watch.tick(10.0, WALL_MS)
    watch.tick(13.0, WALL_MS)
    call = tracker.create(invite(1), b"s:1")
    call.on_answer(response(200, number=1), b"s:2", b"192.0.2.2:5060")
    assert call.update(add_flags, FLAG_USES_MEDIA_RELAY)
    tracker.store.counters.add(MEDIA_RELAYS_MARKED_DOWN, is_marked_down)
    watch.tick(13.1, WALL_MS)
    inboxes = map(context.tables.inbox, context.tables.worker_table.active_slots())
    assert [row[3].endswith(call.key) for inbox in inboxes for row in inbox.pop_batch(10)] == [True] * is_marked_down
