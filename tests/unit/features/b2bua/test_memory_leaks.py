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
    office = SelfReplacingTransfer(tmp_path, policies.cancels)
    (replaces,) = office.third.last("INVITE").named(b"Replaces")
    assert replaces.startswith(office.carrier.call_id.encode() + b";")
    office.react("103", 481)
    assert office.second.last("NOTIFY").body.startswith(b"SIP/2.0 481 ")


@pytest.mark.parametrize("status", [0, 487, 200])
def test_target_response_after_call_is_removed_leaks_nothing(tmp_path, status):
    """The target may also never respond. A late 2xx still gets a BYE."""
    office = Mixture(tmp_path, policies.cancels)
    office.hang_up("carrier")
    office.react("102")
    office.turn(10)
    office.look()
    office.turn(15)
    office.answer(office.third, status=180)
    office.turn(20)
    if status:
        office.answer(office.third, THIRD if status == 200 else "", status)
    assert ("BYE" in office.wanted("103")) == (status == 200)
    office.world.wait(100)
    office.assert_nothing_is_left()


def test_hold_by_replacement_worker_leaves_no_reference_cycle(tmp_path):
    office = Consulting(tmp_path, policies.cancels)
    office.answer(office.third, THIRD)
    office.world.worker.hand_over = lambda *told: True
    office.answer(office.carrier, status=488)
    office.world.start_worker()
    office.turn(3)
    gc.collect()
    gc.disable()
    try:
        office.look()
        office.world.wait(100)
        assert leaked_cycle_types() == []
    finally:
        gc.enable()
    assert b"a=inactive" in office.third.last("ACK").body
