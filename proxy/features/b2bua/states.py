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
    AGREEING,
    ASKING,
    CALLING,
    FAILED,
    JOINED,
    JOINING,
    MOVING,
    OFFERING,
    STARTING,
)


class TransferEvent(Enum):
    """An event that moves a transfer to another step."""

    TARGET_SDP = 1  # the target's offer or answer has arrived
    GLARE = 2  # a re-INVITE got 491, and is sent again after a pause (RFC 3261 §14.1)
    TRANSFEREE_CHANGED_SDP = 3  # its answer differs from the SDP that the target was offered
    TARGET_OFFER_NEEDED = 4  # the same in an attended transfer: the target must offer again
    TARGET_CHANGED_SDP = 5  # the target answered that update with another media address
    SDP_AGREED = 6  # both parties have each other's current SDP
    LEGS_BRIDGED = 7  # both dialog records name each other
    FAILURE = 8  # the target or the transferee rejected a request, hung up or timed out


_E = TransferEvent
TRANSITIONS: Final[dict[bytes, dict[TransferEvent, bytes]]] = {
    STARTING: {_E.FAILURE: FAILED},
    OFFERING: {_E.FAILURE: FAILED},
    CALLING: {_E.TARGET_SDP: MOVING, _E.FAILURE: FAILED},
    ASKING: {_E.TARGET_SDP: MOVING, _E.FAILURE: FAILED},
    MOVING: {
        _E.TARGET_SDP: MOVING,  # a new worker resumes the step
        _E.GLARE: MOVING,
        _E.TRANSFEREE_CHANGED_SDP: AGREEING,
        _E.TARGET_OFFER_NEEDED: ASKING,
        _E.SDP_AGREED: JOINING,
        _E.FAILURE: FAILED,
    },
    AGREEING: {
        _E.GLARE: MOVING,
        _E.TARGET_CHANGED_SDP: MOVING,
        _E.SDP_AGREED: JOINING,
        _E.FAILURE: FAILED,
    },
    JOINING: {_E.SDP_AGREED: JOINING, _E.LEGS_BRIDGED: JOINED, _E.FAILURE: FAILED},
    JOINED: {},
    FAILED: {_E.FAILURE: FAILED},  # the later reason is reported
}


def next_step(step: bytes, event: TransferEvent) -> bytes | None:
    """Return the step that follows an event; None if the event is ignored at this step."""
    return TRANSITIONS.get(step, {}).get(event)
