"""Workers run for months without a garbage collector: nothing of a transfer stays in them."""

import gc

import pytest

from tests.scenarios import policies
from tests.scenarios.test_scenarios import ours_in_garbage
from tests.unit.routing.joints.test_mixtures import Consulting, Mixture
from tests.unit.routing.joints.test_offering import THIRD


class Confused(Consulting):
    """Who transfers names the very call in which he asks for it."""

    def consult(self, **options: str):
        return self.carrier.final_response()


def test_a_call_is_not_joined_with_itself(tmp_path):
    """It is named to the new party, as one that is not known here."""
    office = Confused(tmp_path, policies.cancels)
    (replaces,) = office.third.last("INVITE").named(b"Replaces")
    assert replaces.startswith(office.carrier.call_id.encode() + b";")
    office.react("103", 481)
    assert office.second.last("NOTIFY").body.startswith(b"SIP/2.0 481 ")


@pytest.mark.parametrize("status", [0, 487, 200])
def test_the_new_party_answers_when_the_call_is_long_forgotten(tmp_path, status):
    """Or never. If it takes the call, it still hears that nobody is there."""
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


def test_who_is_put_on_hold_by_the_next_worker_leaves_no_cycle(tmp_path):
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
        assert ours_in_garbage() == []
    finally:
        gc.enable()
    assert b"a=inactive" in office.third.last("ACK").body
