"""The state machine of a call transfer, as a table.

The step is stored in the dialog record before anything is sent, so another worker can resume a
transfer at any step. A blind transfer starts at CALLING and an attended one at ASKING. A
click-to-dial call stays at STARTING until its first party answers, and the consultation call of
an attended transfer stays at OFFERING; both are then replaced, not advanced.

An event that the table does not list for a step is ignored. It is a late response or timer.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from proxy.dialog.bridge import (
    STEP_AWAITING_OFFER,
    STEP_BRIDGED,
    STEP_BRIDGING,
    STEP_CALLING_TARGET,
    STEP_FAILED,
    STEP_MOVING_TRANSFEREE,
    STEP_OFFERING,
    STEP_STARTING,
    STEP_UPDATING_TARGET,
)


class TransferEvent(Enum):
    """An event in the state machine of a call transfer."""

    TARGET_SDP = 1  # the target's offer or answer has arrived
    GLARE = 2  # a re-INVITE got 491, and is sent again after a pause (RFC 3261 §14.1)
    TRANSFEREE_CHANGED_SDP = 3  # its answer differs from the SDP that the target was offered
    TARGET_OFFER_NEEDED = 4  # the same in an attended transfer: the target must offer again
    TARGET_CHANGED_SDP = 5  # the target answered that update with another media address
    SDP_AGREED = 6  # both parties have each other's current SDP
    LEGS_BRIDGED = 7  # both dialog records name each other
    FAILURE = 8  # the target or the transferee rejected a request, hung up or timed out
    RECALL = 9  # the transferor has hung up, and becomes the target of a new transfer


_Event = TransferEvent
TRANSITIONS: Final[dict[bytes, dict[TransferEvent, bytes]]] = {
    STEP_STARTING: {_Event.FAILURE: STEP_FAILED},
    STEP_OFFERING: {_Event.FAILURE: STEP_FAILED},
    STEP_CALLING_TARGET: {_Event.TARGET_SDP: STEP_MOVING_TRANSFEREE, _Event.FAILURE: STEP_FAILED},
    STEP_AWAITING_OFFER: {_Event.TARGET_SDP: STEP_MOVING_TRANSFEREE, _Event.FAILURE: STEP_FAILED},
    STEP_MOVING_TRANSFEREE: {
        _Event.TARGET_SDP: STEP_MOVING_TRANSFEREE,  # a new worker resumes the step
        _Event.GLARE: STEP_MOVING_TRANSFEREE,
        _Event.TRANSFEREE_CHANGED_SDP: STEP_UPDATING_TARGET,
        _Event.TARGET_OFFER_NEEDED: STEP_AWAITING_OFFER,
        _Event.SDP_AGREED: STEP_BRIDGING,
        _Event.FAILURE: STEP_FAILED,
    },
    STEP_UPDATING_TARGET: {
        _Event.GLARE: STEP_MOVING_TRANSFEREE,
        _Event.TARGET_CHANGED_SDP: STEP_MOVING_TRANSFEREE,
        _Event.SDP_AGREED: STEP_BRIDGING,
        _Event.FAILURE: STEP_FAILED,
    },
    STEP_BRIDGING: {
        _Event.SDP_AGREED: STEP_BRIDGING,
        _Event.LEGS_BRIDGED: STEP_BRIDGED,
        _Event.FAILURE: STEP_FAILED,
    },
    STEP_BRIDGED: {},
    STEP_FAILED: {
        _Event.FAILURE: STEP_FAILED,  # the later reason is reported
        _Event.RECALL: STEP_CALLING_TARGET,
    },
}


def next_transfer_step(step: bytes, event: TransferEvent) -> bytes | None:
    """Return the state of a call transfer that follows `event` in the state `step`; None if the
    event is ignored there.
    """
    return TRANSITIONS.get(step, {}).get(event)
