"""Converts the stored times of a ringing call, so that a difference between clocks does not shift its ring timeout."""

from __future__ import annotations

from proxy.dialog.billing.clock_steps import decode_clock_step
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import CLOCK_ADJUSTMENT_AT_CALL_START_FIELD
from proxy.features.dialog_tracking.failover.setup_state import CallSetupState, load_pending_invite_state


def load_setup_in_local_time(dialog: Dialog) -> CallSetupState | None:
    """Return what `load_pending_invite_state` does, with the branches' times converted to this node's wall clock.

    They were read from a clock that may differ, or may have been stepped since. The record has the clock step only for
    the start of the call, so it is applied to the branches for which the result is a possible time.
    """
    state, store = load_pending_invite_state(dialog), dialog.store
    shift_ms = store.clock_step_ms() - decode_clock_step(dialog.get(CLOCK_ADJUSTMENT_AT_CALL_START_FIELD))
    started_ms = dialog.created_ms + shift_ms
    if state is None or not state.branches or not shift_ms:
        return state
    first_sent_ms = state.branches[0].sent_ms
    if abs(first_sent_ms - started_ms) <= abs(first_sent_ms - dialog.created_ms):
        return state  # an earlier takeover has converted them
    for branch in state.branches:
        if started_ms <= branch.sent_ms + shift_ms <= store.wall_ms:
            branch.sent_ms += shift_ms
            branch.ring_deadline_ms += shift_ms if branch.ring_deadline_ms else 0
    return state
