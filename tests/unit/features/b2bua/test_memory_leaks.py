"""Tests that transfers leak no memory, because workers run without garbage collection."""

import gc

import pytest

from tests.support.b2bua.blind_transfer import TARGET_SDP
from tests.support.b2bua.random_transfer import RandomAttendedTransfer, RandomTransfer
from tests.support.calls import policies
from tests.support.calls.reference_cycles import leaked_cycle_types


class SelfReplacingTransfer(RandomAttendedTransfer):
    """An attended transfer whose Replaces names the dialog that carries the REFER."""

    def consult(self, **options: str):
        return self.carrier.final_response()


def test_call_is_not_bridged_to_itself(tmp_path):
    """The Replaces is passed to the transfer target, as for an unknown dialog."""
    harness = SelfReplacingTransfer(tmp_path, policies.transfer_cancel_on_leave)
    (replaces,) = harness.target.last("INVITE").named(b"Replaces")
    assert replaces.startswith(harness.carrier.call_id.encode() + b";")
    harness.respond("103", 481)
    assert harness.transferor.last("NOTIFY").body.startswith(b"SIP/2.0 481 ")


@pytest.mark.parametrize("status", [0, 487, 200])
def test_target_response_after_call_is_removed_leaks_nothing(tmp_path, status):
    """The target may also never respond. A late 2xx still gets a BYE."""
    harness = RandomTransfer(tmp_path, policies.transfer_cancel_on_leave)
    harness.hang_up("carrier")
    harness.respond("102")
    harness.advance(10)
    harness.sweep_three_times()
    harness.advance(15)
    harness.answer(harness.target, status=180)
    harness.advance(20)
    if status:
        harness.answer(harness.target, TARGET_SDP if status == 200 else "", status)
    assert ("BYE" in harness.pending_methods("103")) == (status == 200)
    harness.world.wait(100)
    harness.assert_nothing_is_left()


def test_hold_by_replacement_worker_leaves_no_reference_cycle(tmp_path):
    harness = RandomAttendedTransfer(tmp_path, policies.transfer_cancel_on_leave)
    harness.answer(harness.target, TARGET_SDP)
    harness.world.worker.hand_over_to_call_id_owner = lambda *notice: True
    harness.answer(harness.carrier, status=488)
    harness.world.start_worker()
    harness.advance(3)
    gc.collect()
    gc.disable()
    try:
        harness.sweep_three_times()
        harness.world.wait(100)
        assert leaked_cycle_types() == []
    finally:
        gc.enable()
    assert b"a=inactive" in harness.target.last("ACK").body
