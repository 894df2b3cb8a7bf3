"""Tests that the notifier skips the writes of pings, and nothing else."""

from __future__ import annotations

import pytest

from proxy.dialog.billing.last_seen import store_last_seen
from proxy.dialog.encoding.change_filter import CallChangeFilter
from proxy.dialog.legs.cseq_shift import allocate_cseq
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import WALL_MS, in_dialog_request, invite, response
from workers.runtime.dialogs import create_dialog_tracker
from workers.settings.sections import Config


@pytest.fixture
def config(config: Config) -> Config:
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    return Config.model_validate({**sections, "dialog": {"enabled": True, "capacity": 100}})


def ping(call):
    for party in (call.callees[0], call.callees[0].other):
        assert party.update(allocate_cseq)
    call.update(lambda each: setattr(each, "next_check_at", each.next_check_at + 30) or True)
    store_last_seen(call)


def change_contact(call):
    call.update(lambda each: setattr(each.callees[0], "contact", b"sip:moved@192.0.2.9") or True)


def answer_on_other_leg(call):
    call.on_answer(response(200, b"other"), b"s:2", b"192.0.2.3:5060")


def hang_up(call):
    call.on_bye_response(2, 200)


@pytest.mark.parametrize("change", [ping, change_contact, answer_on_other_leg, hang_up])
def test_only_pings_are_skipped(context, change):
    tracker, changes = create_dialog_tracker(context, HybridClock()), CallChangeFilter()
    tracker.store.set_time(WALL_MS)
    tracker.create(invite(), b"s:1").on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    ack = in_dialog_request(b"ACK", 1)
    call = tracker.match_dialog(ack)
    call.on_ack(True)
    before = context.tables.dialogs.read(call.key)
    assert changes.has_changed(call.key, before)
    change(call)
    after = context.tables.dialogs.read(call.key)
    assert after != before
    assert changes.has_changed(call.key, after) == (change is not ping)
    assert changes.has_changed(call.key, None)
    assert changes.has_changed(call.key, before)
