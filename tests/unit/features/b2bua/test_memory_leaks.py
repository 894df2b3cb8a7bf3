"""Tests that transfers leak no memory, because workers run without garbage collection."""

import gc

import pytest

from tests.support.b2bua.blind_transfer import THIRD
from tests.support.b2bua.random_transfer import Consulting, Mixture
from tests.support.calls import policies
from tests.support.calls.reference_cycles import leaked_cycle_types


class SelfReplacingTransfer(Consulting):
    """An attended transfer whose Replaces names the dialog that carries the REFER."""

    def consult(self, **options: str):
        return self.carrier.final_response()


def test_call_is_not_bridged_to_itself(tmp_path):
    """The Replaces is passed to the transfer target, as for an unknown dialog."""
    harness = SelfReplacingTransfer(tmp_path, policies.cancels)
    (replaces,) = harness.third.last("INVITE").named(b"Replaces")
    assert replaces.startswith(harness.carrier.call_id.encode() + b";")
    harness.react("103", 481)
    assert harness.second.last("NOTIFY").body.startswith(b"SIP/2.0 481 ")


@pytest.mark.parametrize("status", [0, 487, 200])
def test_target_response_after_call_is_removed_leaks_nothing(tmp_path, status):
    """The target may also never respond. A late 2xx still gets a BYE."""
    harness = Mixture(tmp_path, policies.cancels)
    harness.hang_up("carrier")
    harness.react("102")
    harness.turn(10)
    harness.look()
    harness.turn(15)
    harness.answer(harness.third, status=180)
    harness.turn(20)
    if status:
        harness.answer(harness.third, THIRD if status == 200 else "", status)
    assert ("BYE" in harness.wanted("103")) == (status == 200)
    harness.world.wait(100)
    harness.assert_nothing_is_left()


def test_hold_by_replacement_worker_leaves_no_reference_cycle(tmp_path):
    harness = Consulting(tmp_path, policies.cancels)
    harness.answer(harness.third, THIRD)
    harness.world.worker.hand_over_to_call_id_owner = lambda *told: True
    harness.answer(harness.carrier, status=488)
    harness.world.start_worker()
    harness.turn(3)
    gc.collect()
    gc.disable()
    try:
        harness.look()
        harness.world.wait(100)
        assert leaked_cycle_types() == []
    finally:
        gc.enable()
    assert b"a=inactive" in harness.third.last("ACK").body
