"""Properties of the transfer state machine."""

from proxy.dialog.bridge import STEP_AWAITING_OFFER, STEP_BRIDGED, STEP_CALLING_TARGET, STEP_FAILED
from proxy.features.b2bua.states import TRANSITIONS, TransferEvent, next_transfer_step


def reachable_from(start):
    found, pending = set(), [start]
    while pending:
        new = set(TRANSITIONS[pending.pop()].values()) - found
        found |= new
        pending += new
    return found


def test_blind_and_attended_transfers_can_complete():
    assert STEP_BRIDGED in reachable_from(STEP_CALLING_TARGET)
    assert STEP_BRIDGED in reachable_from(STEP_AWAITING_OFFER)


def test_transfer_can_fail_at_every_step_until_the_legs_are_bridged():
    failing = {
        step
        for step in TRANSITIONS
        if next_transfer_step(step, TransferEvent.FAILURE) == STEP_FAILED
    }
    assert failing == set(TRANSITIONS) - {STEP_BRIDGED}


def test_only_a_recall_follows_a_finished_transfer():
    assert reachable_from(STEP_BRIDGED) == set()
    leaving = {event for event, step in TRANSITIONS[STEP_FAILED].items() if step != STEP_FAILED}
    assert leaving == {TransferEvent.RECALL}


def test_step_of_a_later_version_ignores_events():
    assert next_transfer_step(b"conferencing", TransferEvent.FAILURE) is None
