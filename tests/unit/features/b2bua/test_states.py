"""Properties of the transfer state machine."""

from proxy.dialog.feature_state.bridge import (
    STEP_AWAITING_TARGET_OFFER,
    STEP_CALLING_TARGET,
    STEP_CALLS_BRIDGED,
    STEP_TRANSFER_FAILED,
)
from proxy.features.b2bua.states import TRANSFER_TRANSITIONS, TransferEvent, next_transfer_step


def reachable_from(start):
    reachable, pending = set(), [start]
    while pending:
        new = set(TRANSFER_TRANSITIONS[pending.pop()].values()) - reachable
        reachable |= new
        pending += new
    return reachable


def test_blind_and_attended_transfers_can_complete():
    assert STEP_CALLS_BRIDGED in reachable_from(STEP_CALLING_TARGET)
    assert STEP_CALLS_BRIDGED in reachable_from(STEP_AWAITING_TARGET_OFFER)


def test_transfer_can_fail_at_every_step_until_the_legs_are_bridged():
    failing = {
        step
        for step in TRANSFER_TRANSITIONS
        if next_transfer_step(step, TransferEvent.TRANSFER_FAILED) == STEP_TRANSFER_FAILED
    }
    assert failing == set(TRANSFER_TRANSITIONS) - {STEP_CALLS_BRIDGED}


def test_only_a_recall_follows_a_finished_transfer():
    assert reachable_from(STEP_CALLS_BRIDGED) == set()
    leaving = {
        event for event, step in TRANSFER_TRANSITIONS[STEP_TRANSFER_FAILED].items() if step != STEP_TRANSFER_FAILED
    }
    assert leaving == {TransferEvent.RECALL_TRANSFEROR}


def test_step_of_a_later_version_ignores_events():
    assert next_transfer_step(b"conferencing", TransferEvent.TRANSFER_FAILED) is None
