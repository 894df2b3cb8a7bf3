"""Tests for `[routing] ring_timeout_restart`."""

import pytest

from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.failover.setup_state import load_pending_invite_state
from proxy.sip.header_ids import VIA
from proxy.sip.headers import parse_via
from sipherd.testing import PolicyKit

POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    await request.relay(timeout=20)
"""


def start_call(directory, restart):
    (directory / "routing.py").write_text(POLICY)
    (directory / "sipherd.toml").write_text(
        "[node]\nprotected_mode = false\n"
        f'[routing]\nscript = "routing.py"\nring_timeout_restart = "{restart}"\n[dialog]\nenabled = true\n'
    )
    kit = PolicyKit(settings=directory / "sipherd.toml")
    invite = kit.request("INVITE", "sip:100@192.0.2.50")[-1]
    kit.answer(invite, 100)
    return kit, invite


@pytest.mark.parametrize(
    ("restart", "status_by_second", "cancelled_at"),
    [
        ("never", {5: 180, 15: 180}, 20),
        ("first_18x", {5: 180, 15: 180}, 25),
        ("first_18x", {}, 20),
        ("every_1xx", {5: 180, 15: 180, 34: 183}, 54),
        ("every_1xx", {15: 100}, 20),
        ("every_1xx", dict.fromkeys(range(10, 400, 19), 182), 410),
    ],
)
def test_call_is_cancelled_after_last_restart(tmp_path, restart, status_by_second, cancelled_at):
    kit, invite = start_call(tmp_path, restart)
    elapsed = 0
    for second, status in status_by_second.items():
        assert not kit.advance(second - elapsed)
        kit.answer(invite, status)
        elapsed = second
    assert not kit.advance(cancelled_at - elapsed - 0.3)
    lines = sorted(sent.line for sent in kit.advance(0.6))
    assert [line.split()[0] for line in lines] == ["408", "CANCEL"]


def test_extended_deadline_is_stored_for_failover(tmp_path):
    kit, invite = start_call(tmp_path, "every_1xx")
    worker = kit.world.worker
    started_ms = worker.wall_ms
    kit.advance(15)
    kit.answer(invite, 180)
    kit.advance(6)
    tracker = worker.features[CallTracker].dialog_tracker
    caller_via = parse_via(invite.message.values(VIA)[1])
    dialog = tracker.find_dialog_created_by_invite(invite.message, caller_via.branch)
    (branch,) = load_pending_invite_state(dialog).branches
    assert branch.ring_deadline_ms - started_ms == 35_000
