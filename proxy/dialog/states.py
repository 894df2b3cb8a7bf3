"""The dialog state machine as a table, with OpenSIPS' state names and numbers.

- Rule 1: only the transitions in this table change a state.
- Rule 2: every (state, event) pair is listed; impossible or irrelevant ones say IGNORE.
- Rule 3: the table describes one caller and one callee. A forked INVITE has a leg for each callee,
  each with its own state. The call follows the transitions of all its legs, but a BYE ends it only
  on the last confirmed leg.

docs/dialogs.md describes the states.
"""

from __future__ import annotations

from enum import IntEnum


class DialogState(IntEnum):
    """States of a dialog, or of one leg of it."""

    UNCONFIRMED = 1  # the INVITE has been forwarded
    EARLY = 2  # a provisional response was received
    CONFIRMED_NA = 3  # a 2xx was received, but no ACK yet
    CONFIRMED = 4
    DELETED = 5  # ended; the record is kept for a while


class DialogEvent(IntEnum):
    """Events that drive the dialog state machine."""

    INVITE_1XX = 0  # a response from 101 to 199 was forwarded upstream
    INVITE_2XX = 1  # a 2xx was forwarded upstream
    INVITE_2XX_AFTER_BYE = 2  # a 2xx was forwarded after a BYE
    ACK = 3
    BYE = 4  # from either party, with a response that ends the call (RFC 3261 §15)
    OTHER_IN_DIALOG_REQUEST = 5  # any other in-dialog request
    CANCEL = 6
    INVITE_FAILED = 7  # a final response of 300 or more was forwarded upstream
    INVITE_ABANDONED = 8  # the INVITE ended without a response, or its worker died
    LIFETIME_EXPIRED = 9  # the dialog's lifetime has expired
    ENDED_BY_SERVER = 10  # ended by this server: operator command or failed ping


class EndReason(IntEnum):
    """Reason why a dialog ended; `END_REASON_TEXTS` maps it to OpenSIPS' text."""

    NONE = 0
    UPSTREAM_BYE = 1
    DOWNSTREAM_BYE = 2
    LIFETIME_TIMEOUT = 3
    MI_TERMINATION = 4
    PING_TIMEOUT = 5
    REINVITE_PING_TIMEOUT = 6
    SIP_RACE_CONDITION = 7
    CANCELLED = 8
    FAILED = 9
    SETUP_TIMEOUT = 10


END_REASON_TEXTS: dict[EndReason, str] = {
    EndReason.NONE: "",
    EndReason.UPSTREAM_BYE: "Upstream BYE",
    EndReason.DOWNSTREAM_BYE: "Downstream BYE",
    EndReason.LIFETIME_TIMEOUT: "Lifetime Timeout",
    EndReason.MI_TERMINATION: "MI Termination",
    EndReason.PING_TIMEOUT: "Ping Timeout",
    EndReason.REINVITE_PING_TIMEOUT: "ReINVITE Ping Timeout",
    EndReason.SIP_RACE_CONDITION: "SIP Race Condition",
    EndReason.CANCELLED: "Cancelled",
    EndReason.FAILED: "Failed",
    EndReason.SETUP_TIMEOUT: "Setup Timeout",
}

NO_TRANSITION = None
_State, _Event = DialogState, DialogEvent

DIALOG_TRANSITIONS: dict[DialogState, dict[DialogEvent, DialogState | None]] = {
    _State.UNCONFIRMED: {
        _Event.INVITE_1XX: _State.EARLY,
        _Event.INVITE_2XX: _State.CONFIRMED_NA,
        _Event.INVITE_2XX_AFTER_BYE: _State.CONFIRMED_NA,  # the callee answered despite the BYE
        _Event.ACK: NO_TRANSITION,
        _Event.BYE: NO_TRANSITION,  # recorded as a leg flag
        _Event.OTHER_IN_DIALOG_REQUEST: NO_TRANSITION,
        _Event.CANCEL: NO_TRANSITION,  # the 487 ends the dialog, not the CANCEL
        _Event.INVITE_FAILED: _State.DELETED,
        _Event.INVITE_ABANDONED: _State.DELETED,
        _Event.LIFETIME_EXPIRED: NO_TRANSITION,  # the lifetime starts with the answer
        _Event.ENDED_BY_SERVER: _State.DELETED,
    },
    _State.EARLY: {
        _Event.INVITE_1XX: _State.EARLY,
        _Event.INVITE_2XX: _State.CONFIRMED_NA,
        _Event.INVITE_2XX_AFTER_BYE: _State.CONFIRMED_NA,
        _Event.ACK: NO_TRANSITION,
        _Event.BYE: NO_TRANSITION,  # allowed by RFC 3261 §15; recorded as a leg flag
        _Event.OTHER_IN_DIALOG_REQUEST: NO_TRANSITION,
        _Event.CANCEL: NO_TRANSITION,
        _Event.INVITE_FAILED: _State.DELETED,
        _Event.INVITE_ABANDONED: _State.DELETED,
        _Event.LIFETIME_EXPIRED: NO_TRANSITION,
        _Event.ENDED_BY_SERVER: _State.DELETED,
    },
    _State.CONFIRMED_NA: {
        _Event.INVITE_1XX: NO_TRANSITION,
        _Event.INVITE_2XX: NO_TRANSITION,  # retransmitted until the ACK arrives
        _Event.INVITE_2XX_AFTER_BYE: NO_TRANSITION,
        _Event.ACK: _State.CONFIRMED,
        _Event.BYE: _State.DELETED,
        _Event.OTHER_IN_DIALOG_REQUEST: NO_TRANSITION,
        _Event.CANCEL: NO_TRANSITION,  # too late
        _Event.INVITE_FAILED: NO_TRANSITION,
        _Event.INVITE_ABANDONED: NO_TRANSITION,
        _Event.LIFETIME_EXPIRED: _State.DELETED,
        _Event.ENDED_BY_SERVER: _State.DELETED,
    },
    _State.CONFIRMED: {
        _Event.INVITE_1XX: NO_TRANSITION,
        _Event.INVITE_2XX: NO_TRANSITION,
        _Event.INVITE_2XX_AFTER_BYE: NO_TRANSITION,
        _Event.ACK: NO_TRANSITION,
        _Event.BYE: _State.DELETED,
        _Event.OTHER_IN_DIALOG_REQUEST: NO_TRANSITION,
        _Event.CANCEL: NO_TRANSITION,
        _Event.INVITE_FAILED: NO_TRANSITION,
        _Event.INVITE_ABANDONED: NO_TRANSITION,
        _Event.LIFETIME_EXPIRED: _State.DELETED,
        _Event.ENDED_BY_SERVER: _State.DELETED,
    },
    _State.DELETED: {
        _Event.INVITE_1XX: NO_TRANSITION,
        # a 2xx crossed the event that ended the dialog, so the call exists
        _Event.INVITE_2XX: _State.CONFIRMED_NA,
        _Event.INVITE_2XX_AFTER_BYE: NO_TRANSITION,
        _Event.ACK: NO_TRANSITION,
        _Event.BYE: NO_TRANSITION,
        _Event.OTHER_IN_DIALOG_REQUEST: NO_TRANSITION,
        _Event.CANCEL: NO_TRANSITION,
        _Event.INVITE_FAILED: NO_TRANSITION,
        _Event.INVITE_ABANDONED: NO_TRANSITION,
        _Event.LIFETIME_EXPIRED: NO_TRANSITION,
        _Event.ENDED_BY_SERVER: NO_TRANSITION,
    },
}
DIALOG_EVENT_COUNT = len(DialogEvent)


def transition_table_as_bytes() -> bytes:
    """Return the dialog state machine's transition table as a flat byte string.

    The byte at `state * DIALOG_EVENT_COUNT + event` is the next state; 0 ignores the event.
    """
    table = bytearray((max(DialogState) + 1) * DIALOG_EVENT_COUNT)
    for state, row in DIALOG_TRANSITIONS.items():
        for event, next_state in row.items():
            table[state * DIALOG_EVENT_COUNT + event] = next_state or 0
    return bytes(table)


PING_END_REASONS = (EndReason.PING_TIMEOUT, EndReason.REINVITE_PING_TIMEOUT)
