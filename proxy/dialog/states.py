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

    PROVISIONAL = 0  # a response from 101 to 199 was forwarded upstream
    SUCCESS = 1  # a 2xx was forwarded upstream
    SUCCESS_AFTER_BYE = 2  # a 2xx was forwarded after a BYE
    ACK = 3
    BYE = 4  # from either party, with a response that ends the call (RFC 3261 §15)
    REQUEST = 5  # any other in-dialog request
    CANCEL = 6
    FAILURE = 7  # a final response of 300 or more was forwarded upstream
    GONE = 8  # the INVITE ended without a response, or its worker died
    TIMEOUT = 9  # the dialog's lifetime has expired
    TERMINATE = 10  # ended by this server: operator command or failed ping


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

IGNORE = None
_S, _E = DialogState, DialogEvent

TABLE: dict[DialogState, dict[DialogEvent, DialogState | None]] = {
    _S.UNCONFIRMED: {
        _E.PROVISIONAL: _S.EARLY,
        _E.SUCCESS: _S.CONFIRMED_NA,
        _E.SUCCESS_AFTER_BYE: _S.CONFIRMED_NA,  # the callee answered despite the BYE
        _E.ACK: IGNORE,
        _E.BYE: IGNORE,  # recorded as a leg flag
        _E.REQUEST: IGNORE,
        _E.CANCEL: IGNORE,  # the 487 ends the dialog, not the CANCEL
        _E.FAILURE: _S.DELETED,
        _E.GONE: _S.DELETED,
        _E.TIMEOUT: IGNORE,  # the lifetime starts with the answer
        _E.TERMINATE: _S.DELETED,
    },
    _S.EARLY: {
        _E.PROVISIONAL: _S.EARLY,
        _E.SUCCESS: _S.CONFIRMED_NA,
        _E.SUCCESS_AFTER_BYE: _S.CONFIRMED_NA,
        _E.ACK: IGNORE,
        _E.BYE: IGNORE,  # allowed by RFC 3261 §15; recorded as a leg flag
        _E.REQUEST: IGNORE,
        _E.CANCEL: IGNORE,
        _E.FAILURE: _S.DELETED,
        _E.GONE: _S.DELETED,
        _E.TIMEOUT: IGNORE,
        _E.TERMINATE: _S.DELETED,
    },
    _S.CONFIRMED_NA: {
        _E.PROVISIONAL: IGNORE,
        _E.SUCCESS: IGNORE,  # retransmitted until the ACK arrives
        _E.SUCCESS_AFTER_BYE: IGNORE,
        _E.ACK: _S.CONFIRMED,
        _E.BYE: _S.DELETED,
        _E.REQUEST: IGNORE,
        _E.CANCEL: IGNORE,  # too late
        _E.FAILURE: IGNORE,
        _E.GONE: IGNORE,
        _E.TIMEOUT: _S.DELETED,
        _E.TERMINATE: _S.DELETED,
    },
    _S.CONFIRMED: {
        _E.PROVISIONAL: IGNORE,
        _E.SUCCESS: IGNORE,
        _E.SUCCESS_AFTER_BYE: IGNORE,
        _E.ACK: IGNORE,
        _E.BYE: _S.DELETED,
        _E.REQUEST: IGNORE,
        _E.CANCEL: IGNORE,
        _E.FAILURE: IGNORE,
        _E.GONE: IGNORE,
        _E.TIMEOUT: _S.DELETED,
        _E.TERMINATE: _S.DELETED,
    },
    _S.DELETED: {
        _E.PROVISIONAL: IGNORE,
        # a 2xx crossed the event that ended the dialog, so the call exists
        _E.SUCCESS: _S.CONFIRMED_NA,
        _E.SUCCESS_AFTER_BYE: IGNORE,
        _E.ACK: IGNORE,
        _E.BYE: IGNORE,
        _E.REQUEST: IGNORE,
        _E.CANCEL: IGNORE,
        _E.FAILURE: IGNORE,
        _E.GONE: IGNORE,
        _E.TIMEOUT: IGNORE,
        _E.TERMINATE: IGNORE,
    },
}
EVENT_COUNT = len(DialogEvent)


def flatten_transitions() -> bytes:
    """Return the dialog state machine's transition table as a flat byte string.

    The byte at `state * EVENT_COUNT + event` is the next state, or 0 if the event is ignored.
    """
    flat = bytearray((max(DialogState) + 1) * EVENT_COUNT)
    for state, row in TABLE.items():
        for event, to in row.items():
            flat[state * EVENT_COUNT + event] = to or 0
    return bytes(flat)
