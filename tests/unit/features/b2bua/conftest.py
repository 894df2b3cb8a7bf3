"""Judges every test in this directory by the offer/answer rules, the dialog rules, and what it leaves behind."""

from __future__ import annotations

from collections import defaultdict

import pytest

from tests.support.b2bua.blind_transfer import assert_sessions_continue
from tests.support.b2bua.dialog_checker import DialogChecker
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.features.blf_harness import Harness
from tests.support.media.fixtures import checked_sdp, unchecked_sdp, watch_simulated_phones  # noqa: F401


def assert_transfers_end(world) -> None:
    """Let all timers expire while no phone responds, and assert that no call is left in the middle of a transfer."""
    for seconds in (3, 3, 40, 40, 200, 40, 40):
        world.wait(seconds)
        NotifyingSweep(world.bridged_calls).process_due_dialogs()
    world.collect_sent_messages()
    dialogs = [world.bridged_calls.load_dialog(key) for key, _ in world.dialog_table.scan(0, 99)[0]]
    assert [dialog.transfer.step for dialog in dialogs if dialog and dialog.is_live and dialog.transfer] == []


@pytest.fixture(autouse=True)
def _checked_dialogs(monkeypatch):
    """Judge the test's last `Harness`, unless the test has reset `Harness.last`."""
    checkers = defaultdict(DialogChecker)
    watch_simulated_phones(monkeypatch, checkers)
    Harness.last = None
    yield
    harness, Harness.last = Harness.last, None
    if harness is None:
        return
    judged = {phone: checkers[harness.world.log, phone.at.hostport] for phone in harness.phones.values()}
    for phone, checker in judged.items():
        for answer in [*checker.unacknowledged.values()]:  # a real phone retransmits it
            harness.send(phone, answer.data)
    for checker in judged.values():
        checker.are_peers_silent = True
    assert_transfers_end(harness.world)
    for phone, checker in judged.items():
        assert_sessions_continue(phone.received)
        assert not checker.violations, checker.violations[0]
        assert not checker.unacknowledged
