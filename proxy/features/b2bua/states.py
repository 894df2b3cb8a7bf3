"""The state machine of a call transfer, as a table.

The step is stored in the dialog record before anything is sent, so another worker can resume a
transfer at any step. A blind transfer starts at `STEP_CALLING_TARGET`, and an attended transfer at
`STEP_AWAITING_TARGET_OFFER`.

A click-to-dial call stays at `STEP_TRANSFEREE_NOT_YET_CALLED` until its first party answers. The
consultation call of an attended transfer stays at `STEP_REQUESTING_SDP_OFFER`. Only a failure leads
out of these two steps in the table. On success, the stored state is replaced directly.

An event that the table does not list for a step is ignored. It is a late response or timer.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from proxy.dialog.feature_state.bridge import (
    STEP_AWAITING_TARGET_OFFER,
    STEP_BRIDGING_CALLS,
    STEP_CALLING_TARGET,
    STEP_CALLS_BRIDGED,
    STEP_REINVITING_TARGET,
    STEP_REINVITING_TRANSFEREE,
    STEP_REQUESTING_SDP_OFFER,
    STEP_TRANSFER_FAILED,
    STEP_TRANSFEREE_NOT_YET_CALLED,
)


class TransferEvent(Enum):
    """An event in the state machine of a call transfer."""

    TARGET_SDP_RECEIVED = 1  # the target's offer or answer has arrived
    TARGET_BUSY = 2  # the target has responded 491 to the transferee's offer, and the glare is over
    TRANSFEREE_CHANGED_SDP = 3  # its answer differs from the SDP that the target was offered
    # like TRANSFEREE_CHANGED_SDP in an attended transfer: the target must offer again
    TARGET_OFFER_NEEDED = 4
    TARGET_CHANGED_SDP = 5  # the target answered that update with another media address
    SDP_AGREED = 6  # both parties have each other's current SDP
    LEGS_BRIDGED = 7  # both dialog records name each other
    TRANSFER_FAILED = 8  # the target or the transferee rejected a request, hung up or timed out
    RECALL_TRANSFEROR = 9  # the transferor has hung up, and becomes the target of a new transfer


_Event = TransferEvent
TRANSFER_TRANSITIONS: Final[dict[bytes, dict[TransferEvent, bytes]]] = {
    STEP_TRANSFEREE_NOT_YET_CALLED: {_Event.TRANSFER_FAILED: STEP_TRANSFER_FAILED},
    STEP_REQUESTING_SDP_OFFER: {_Event.TRANSFER_FAILED: STEP_TRANSFER_FAILED},
    STEP_CALLING_TARGET: {
        _Event.TARGET_SDP_RECEIVED: STEP_REINVITING_TRANSFEREE,
        _Event.TRANSFER_FAILED: STEP_TRANSFER_FAILED,
    },
    STEP_AWAITING_TARGET_OFFER: {
        _Event.TARGET_SDP_RECEIVED: STEP_REINVITING_TRANSFEREE,
        _Event.TRANSFER_FAILED: STEP_TRANSFER_FAILED,
    },
    STEP_REINVITING_TRANSFEREE: {
        _Event.TARGET_SDP_RECEIVED: STEP_REINVITING_TRANSFEREE,  # a new worker resumes the step
        _Event.TRANSFEREE_CHANGED_SDP: STEP_REINVITING_TARGET,
        _Event.TARGET_OFFER_NEEDED: STEP_AWAITING_TARGET_OFFER,
        _Event.SDP_AGREED: STEP_BRIDGING_CALLS,
        _Event.TRANSFER_FAILED: STEP_TRANSFER_FAILED,
    },
    STEP_REINVITING_TARGET: {
        _Event.TARGET_BUSY: STEP_REINVITING_TRANSFEREE,
        _Event.TARGET_CHANGED_SDP: STEP_REINVITING_TRANSFEREE,
        _Event.SDP_AGREED: STEP_BRIDGING_CALLS,
        _Event.TRANSFER_FAILED: STEP_TRANSFER_FAILED,
    },
    STEP_BRIDGING_CALLS: {
        _Event.SDP_AGREED: STEP_BRIDGING_CALLS,
        _Event.LEGS_BRIDGED: STEP_CALLS_BRIDGED,
        _Event.TRANSFER_FAILED: STEP_TRANSFER_FAILED,
    },
    STEP_CALLS_BRIDGED: {},
    STEP_TRANSFER_FAILED: {
        _Event.TRANSFER_FAILED: STEP_TRANSFER_FAILED,  # the later reason is reported
        _Event.RECALL_TRANSFEROR: STEP_CALLING_TARGET,
    },
}


def next_transfer_step(step: bytes, event: TransferEvent) -> bytes | None:
    """Return the state of a call transfer that follows `event` in the state `step`; None if the
    event is ignored there.
    """
    return TRANSFER_TRANSITIONS.get(step, {}).get(event)
