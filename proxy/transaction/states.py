"""The four transaction state machines of RFC 3261 §17 and RFC 6026, as tables.

Rule 1: every state change is decided in this file.

Rule 2: every (state, stimulus) pair is listed. Irrelevant pairs are NO_TRANSITION.

Rule 3: timers are never cancelled. A timer that fires in a state that no longer needs it is
ignored, and the transaction is freed after its last timer.

Rule 4: PASS_TO_TU and the actions that report a timeout or error come last in a transition. They
run the code of the transaction user (TU), so the timer that ends the transaction must already be
running.

The tables assume an unreliable transport: over UDP, timers D, I, J and K are not zero (§17.1.1.2).
"""

from __future__ import annotations

from enum import IntEnum


class TransactionState(IntEnum):
    """The states of a SIP transaction. Each state machine uses a subset."""

    CALLING = 0
    TRYING = 1
    PROCEEDING = 2
    COMPLETED = 3
    CONFIRMED = 4
    ACCEPTED = 5
    TERMINATED = 6


class TransactionEvent(IntEnum):
    """An input to a transaction: a message, a response from the transaction user, or a timer."""

    REQUEST_RECEIVED_AGAIN = 0  # a retransmitted request (server)
    ACK_RECEIVED = 1  # (server)
    TU_SENDS_1XX = 2  # the transaction user's response (server)
    TU_SENDS_2XX = 3
    TU_SENDS_300_699 = 4
    RECEIVED_1XX = 5  # a response from the network (client)
    RECEIVED_2XX = 6
    RECEIVED_300_699 = 7
    TRANSPORT_ERROR = 8
    RETRANSMIT_TIMER_FIRED = 9  # timer A, E or G
    TIMEOUT_TIMER_FIRED = 10  # timer B, F or H
    CLEANUP_TIMER_FIRED = 11  # timer D, I, J, K, L or M: the wait for late messages is over


class TransactionAction(IntEnum):
    """An action that the transaction layer performs on a state transition."""

    SEND_RESPONSE = 0  # send and store the transaction user's response
    RESEND_RESPONSE = 1  # retransmit the stored response
    SEND_REQUEST = 2
    SEND_ACK = 3  # to a non-2xx final response, hop by hop (§17.1.1.3)
    PASS_TO_TU = 4  # pass the message to the transaction user
    REPORT_TIMEOUT = 5
    REPORT_TRANSPORT_ERROR = 6
    START_RETRANSMIT_TIMER = 7  # A, E, G: T1 first, then doubled (E and G: at most T2)
    START_RETRANSMIT_TIMER_T2 = 8  # E in PROCEEDING: T2 at once (§17.1.2.2)
    START_TIMEOUT_TIMER = 9  # B, F, H: 64*T1
    START_CLEANUP_TIMER = 10  # D, J, L, M: 64*T1 (D: at least 32 s)
    START_CLEANUP_TIMER_T4 = 11  # I, K: T4


class TransactionMatchResult(IntEnum):
    """The result of matching a received message to a transaction."""

    ABSORBED_BY_TRANSACTION = 0  # handled by a transaction, or a retransmission
    NEW_REQUEST = 1
    STRAY_ACK = 2  # ACK for a 2xx, or its transaction was lost with a worker
    STRAY_RESPONSE = 3
    RESPONSE_AFTER_FINAL = 4  # for a non-INVITE request that already has a final response


class TransactionCounterId(IntEnum):
    """The statistics of the transaction layer, as indexes into `TransactionLayer.get_stats`."""

    # + class (2 to 6) of the final response that a server transaction sent
    FINAL_RESPONSES_BY_CLASS = 0
    # request retransmitted after T1; the next two columns: 2*T1 and 4*T1
    FIRST_REQUEST_RETRANSMISSIONS = 7
    LATER_REQUEST_RETRANSMISSIONS = 10  # any later retransmission
    RESPONSE_RESENT = 11  # final response retransmitted by timer G
    CLIENT_TIMEOUTS = 12  # client transaction ended by timer B or F


class TransactionKind(IntEnum):
    """The four kinds of transaction state machine in RFC 3261 §17."""

    CLIENT_INVITE = 0
    CLIENT_NON_INVITE = 1
    SERVER_INVITE = 2
    SERVER_NON_INVITE = 3


TransitionsByStimulus = dict[TransactionEvent, tuple[TransactionState, tuple[TransactionAction, ...]] | None]
NO_TRANSITION = None

_State, _Stimulus, _Action = TransactionState, TransactionEvent, TransactionAction

# RFC 3261 figure 5, RFC 6026 §7.2 (ACCEPTED, timer M)
_CLIENT_INVITE_TRANSITIONS: dict[TransactionState, TransitionsByStimulus] = {
    _State.CALLING: {
        _Stimulus.RETRANSMIT_TIMER_FIRED: (_State.CALLING, (_Action.SEND_REQUEST, _Action.START_RETRANSMIT_TIMER)),
        _Stimulus.TIMEOUT_TIMER_FIRED: (_State.TERMINATED, (_Action.REPORT_TIMEOUT,)),
        _Stimulus.TRANSPORT_ERROR: (_State.TERMINATED, (_Action.REPORT_TRANSPORT_ERROR,)),
        _Stimulus.RECEIVED_1XX: (_State.PROCEEDING, (_Action.PASS_TO_TU,)),
        _Stimulus.RECEIVED_2XX: (_State.ACCEPTED, (_Action.START_CLEANUP_TIMER, _Action.PASS_TO_TU)),
        _Stimulus.RECEIVED_300_699: (
            _State.COMPLETED,
            (_Action.SEND_ACK, _Action.START_CLEANUP_TIMER, _Action.PASS_TO_TU),
        ),
        _Stimulus.CLEANUP_TIMER_FIRED: NO_TRANSITION,
    },
    _State.PROCEEDING: {
        _Stimulus.RETRANSMIT_TIMER_FIRED: NO_TRANSITION,
        # from here on, the proxy's timer C applies (§16.6 step 11)
        _Stimulus.TIMEOUT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TRANSPORT_ERROR: NO_TRANSITION,
        _Stimulus.RECEIVED_1XX: (_State.PROCEEDING, (_Action.PASS_TO_TU,)),
        _Stimulus.RECEIVED_2XX: (_State.ACCEPTED, (_Action.START_CLEANUP_TIMER, _Action.PASS_TO_TU)),
        _Stimulus.RECEIVED_300_699: (
            _State.COMPLETED,
            (_Action.SEND_ACK, _Action.START_CLEANUP_TIMER, _Action.PASS_TO_TU),
        ),
        _Stimulus.CLEANUP_TIMER_FIRED: NO_TRANSITION,
    },
    _State.COMPLETED: {
        _Stimulus.RETRANSMIT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TIMEOUT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TRANSPORT_ERROR: (_State.TERMINATED, (_Action.REPORT_TRANSPORT_ERROR,)),
        _Stimulus.RECEIVED_1XX: NO_TRANSITION,
        _Stimulus.RECEIVED_2XX: NO_TRANSITION,
        _Stimulus.RECEIVED_300_699: (_State.COMPLETED, (_Action.SEND_ACK,)),
        _Stimulus.CLEANUP_TIMER_FIRED: (_State.TERMINATED, ()),
    },
    _State.ACCEPTED: {
        _Stimulus.RETRANSMIT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TIMEOUT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TRANSPORT_ERROR: NO_TRANSITION,
        _Stimulus.RECEIVED_1XX: NO_TRANSITION,
        # every 2xx of every fork is passed up
        _Stimulus.RECEIVED_2XX: (_State.ACCEPTED, (_Action.PASS_TO_TU,)),
        _Stimulus.RECEIVED_300_699: NO_TRANSITION,
        _Stimulus.CLEANUP_TIMER_FIRED: (_State.TERMINATED, ()),
    },
}

# RFC 3261 figure 6
_CLIENT_NON_INVITE_TRANSITIONS: dict[TransactionState, TransitionsByStimulus] = {
    _State.TRYING: {
        _Stimulus.RETRANSMIT_TIMER_FIRED: (_State.TRYING, (_Action.SEND_REQUEST, _Action.START_RETRANSMIT_TIMER)),
        _Stimulus.TIMEOUT_TIMER_FIRED: (_State.TERMINATED, (_Action.REPORT_TIMEOUT,)),
        _Stimulus.TRANSPORT_ERROR: (_State.TERMINATED, (_Action.REPORT_TRANSPORT_ERROR,)),
        _Stimulus.RECEIVED_1XX: (_State.PROCEEDING, (_Action.PASS_TO_TU,)),
        _Stimulus.RECEIVED_2XX: (_State.COMPLETED, (_Action.START_CLEANUP_TIMER_T4, _Action.PASS_TO_TU)),
        _Stimulus.RECEIVED_300_699: (_State.COMPLETED, (_Action.START_CLEANUP_TIMER_T4, _Action.PASS_TO_TU)),
        _Stimulus.CLEANUP_TIMER_FIRED: NO_TRANSITION,
    },
    _State.PROCEEDING: {
        _Stimulus.RETRANSMIT_TIMER_FIRED: (
            _State.PROCEEDING,
            (_Action.SEND_REQUEST, _Action.START_RETRANSMIT_TIMER_T2),
        ),
        _Stimulus.TIMEOUT_TIMER_FIRED: (_State.TERMINATED, (_Action.REPORT_TIMEOUT,)),
        _Stimulus.TRANSPORT_ERROR: (_State.TERMINATED, (_Action.REPORT_TRANSPORT_ERROR,)),
        _Stimulus.RECEIVED_1XX: (_State.PROCEEDING, (_Action.PASS_TO_TU,)),
        _Stimulus.RECEIVED_2XX: (_State.COMPLETED, (_Action.START_CLEANUP_TIMER_T4, _Action.PASS_TO_TU)),
        _Stimulus.RECEIVED_300_699: (_State.COMPLETED, (_Action.START_CLEANUP_TIMER_T4, _Action.PASS_TO_TU)),
        _Stimulus.CLEANUP_TIMER_FIRED: NO_TRANSITION,
    },
    _State.COMPLETED: {
        _Stimulus.RETRANSMIT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TIMEOUT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TRANSPORT_ERROR: NO_TRANSITION,
        _Stimulus.RECEIVED_1XX: NO_TRANSITION,
        _Stimulus.RECEIVED_2XX: NO_TRANSITION,
        _Stimulus.RECEIVED_300_699: NO_TRANSITION,
        _Stimulus.CLEANUP_TIMER_FIRED: (_State.TERMINATED, ()),
    },
}

# RFC 3261 figure 7, RFC 6026 §7.1 (ACCEPTED, timer L; a transport error does not change the state)
_SERVER_INVITE_TRANSITIONS: dict[TransactionState, TransitionsByStimulus] = {
    _State.PROCEEDING: {
        _Stimulus.REQUEST_RECEIVED_AGAIN: (_State.PROCEEDING, (_Action.RESEND_RESPONSE,)),
        _Stimulus.ACK_RECEIVED: NO_TRANSITION,
        _Stimulus.TU_SENDS_1XX: (_State.PROCEEDING, (_Action.SEND_RESPONSE,)),
        _Stimulus.TU_SENDS_2XX: (_State.ACCEPTED, (_Action.SEND_RESPONSE, _Action.START_CLEANUP_TIMER)),
        _Stimulus.TU_SENDS_300_699: (
            _State.COMPLETED,
            (_Action.SEND_RESPONSE, _Action.START_RETRANSMIT_TIMER, _Action.START_TIMEOUT_TIMER),
        ),
        _Stimulus.TRANSPORT_ERROR: (_State.PROCEEDING, (_Action.REPORT_TRANSPORT_ERROR,)),
        _Stimulus.RETRANSMIT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TIMEOUT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.CLEANUP_TIMER_FIRED: NO_TRANSITION,
    },
    _State.COMPLETED: {
        _Stimulus.REQUEST_RECEIVED_AGAIN: (_State.COMPLETED, (_Action.RESEND_RESPONSE,)),
        _Stimulus.ACK_RECEIVED: (_State.CONFIRMED, (_Action.START_CLEANUP_TIMER_T4,)),
        _Stimulus.TU_SENDS_1XX: NO_TRANSITION,
        _Stimulus.TU_SENDS_2XX: NO_TRANSITION,
        _Stimulus.TU_SENDS_300_699: NO_TRANSITION,
        _Stimulus.TRANSPORT_ERROR: (_State.COMPLETED, (_Action.REPORT_TRANSPORT_ERROR,)),
        _Stimulus.RETRANSMIT_TIMER_FIRED: (_State.COMPLETED, (_Action.RESEND_RESPONSE, _Action.START_RETRANSMIT_TIMER)),
        _Stimulus.TIMEOUT_TIMER_FIRED: (_State.TERMINATED, (_Action.REPORT_TIMEOUT,)),
        _Stimulus.CLEANUP_TIMER_FIRED: NO_TRANSITION,
    },
    _State.CONFIRMED: {
        _Stimulus.REQUEST_RECEIVED_AGAIN: NO_TRANSITION,
        _Stimulus.ACK_RECEIVED: NO_TRANSITION,
        _Stimulus.TU_SENDS_1XX: NO_TRANSITION,
        _Stimulus.TU_SENDS_2XX: NO_TRANSITION,
        _Stimulus.TU_SENDS_300_699: NO_TRANSITION,
        _Stimulus.TRANSPORT_ERROR: NO_TRANSITION,
        _Stimulus.RETRANSMIT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TIMEOUT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.CLEANUP_TIMER_FIRED: (_State.TERMINATED, ()),
    },
    _State.ACCEPTED: {
        # absorbed: the callee retransmits its 2xx itself
        _Stimulus.REQUEST_RECEIVED_AGAIN: NO_TRANSITION,
        _Stimulus.ACK_RECEIVED: (_State.ACCEPTED, (_Action.PASS_TO_TU,)),
        _Stimulus.TU_SENDS_1XX: NO_TRANSITION,
        _Stimulus.TU_SENDS_2XX: (_State.ACCEPTED, (_Action.SEND_RESPONSE,)),
        _Stimulus.TU_SENDS_300_699: NO_TRANSITION,
        _Stimulus.TRANSPORT_ERROR: (_State.ACCEPTED, (_Action.REPORT_TRANSPORT_ERROR,)),
        _Stimulus.RETRANSMIT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TIMEOUT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.CLEANUP_TIMER_FIRED: (_State.TERMINATED, ()),
    },
}

# RFC 3261 figure 8
_SERVER_NON_INVITE_TRANSITIONS: dict[TransactionState, TransitionsByStimulus] = {
    _State.TRYING: {
        _Stimulus.REQUEST_RECEIVED_AGAIN: NO_TRANSITION,
        _Stimulus.ACK_RECEIVED: NO_TRANSITION,
        _Stimulus.TU_SENDS_1XX: (_State.PROCEEDING, (_Action.SEND_RESPONSE,)),
        _Stimulus.TU_SENDS_2XX: (_State.COMPLETED, (_Action.SEND_RESPONSE, _Action.START_CLEANUP_TIMER)),
        _Stimulus.TU_SENDS_300_699: (_State.COMPLETED, (_Action.SEND_RESPONSE, _Action.START_CLEANUP_TIMER)),
        _Stimulus.TRANSPORT_ERROR: NO_TRANSITION,
        _Stimulus.RETRANSMIT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TIMEOUT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.CLEANUP_TIMER_FIRED: NO_TRANSITION,
    },
    _State.PROCEEDING: {
        _Stimulus.REQUEST_RECEIVED_AGAIN: (_State.PROCEEDING, (_Action.RESEND_RESPONSE,)),
        _Stimulus.ACK_RECEIVED: NO_TRANSITION,
        _Stimulus.TU_SENDS_1XX: (_State.PROCEEDING, (_Action.SEND_RESPONSE,)),
        _Stimulus.TU_SENDS_2XX: (_State.COMPLETED, (_Action.SEND_RESPONSE, _Action.START_CLEANUP_TIMER)),
        _Stimulus.TU_SENDS_300_699: (_State.COMPLETED, (_Action.SEND_RESPONSE, _Action.START_CLEANUP_TIMER)),
        _Stimulus.TRANSPORT_ERROR: (_State.TERMINATED, (_Action.REPORT_TRANSPORT_ERROR,)),
        _Stimulus.RETRANSMIT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TIMEOUT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.CLEANUP_TIMER_FIRED: NO_TRANSITION,
    },
    _State.COMPLETED: {
        _Stimulus.REQUEST_RECEIVED_AGAIN: (_State.COMPLETED, (_Action.RESEND_RESPONSE,)),
        _Stimulus.ACK_RECEIVED: NO_TRANSITION,
        _Stimulus.TU_SENDS_1XX: NO_TRANSITION,
        _Stimulus.TU_SENDS_2XX: NO_TRANSITION,
        _Stimulus.TU_SENDS_300_699: NO_TRANSITION,
        _Stimulus.TRANSPORT_ERROR: (_State.TERMINATED, (_Action.REPORT_TRANSPORT_ERROR,)),
        _Stimulus.RETRANSMIT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.TIMEOUT_TIMER_FIRED: NO_TRANSITION,
        _Stimulus.CLEANUP_TIMER_FIRED: (_State.TERMINATED, ()),
    },
}

TRANSITION_TABLES: dict[TransactionKind, dict[TransactionState, TransitionsByStimulus]] = {
    TransactionKind.CLIENT_INVITE: _CLIENT_INVITE_TRANSITIONS,
    TransactionKind.CLIENT_NON_INVITE: _CLIENT_NON_INVITE_TRANSITIONS,
    TransactionKind.SERVER_INVITE: _SERVER_INVITE_TRANSITIONS,
    TransactionKind.SERVER_NON_INVITE: _SERVER_NON_INVITE_TRANSITIONS,
}
# The initial state and actions. A server transaction waits for its user's response.
INITIAL_TRANSITIONS: dict[TransactionKind, tuple[TransactionState, tuple[TransactionAction, ...]]] = {
    TransactionKind.CLIENT_INVITE: (
        _State.CALLING,
        (_Action.SEND_REQUEST, _Action.START_RETRANSMIT_TIMER, _Action.START_TIMEOUT_TIMER),
    ),
    TransactionKind.CLIENT_NON_INVITE: (
        _State.TRYING,
        (_Action.SEND_REQUEST, _Action.START_RETRANSMIT_TIMER, _Action.START_TIMEOUT_TIMER),
    ),
    TransactionKind.SERVER_INVITE: (_State.PROCEEDING, ()),
    TransactionKind.SERVER_NON_INVITE: (_State.TRYING, ()),
}


def flatten_transition_table(machine: TransactionKind) -> tuple[tuple[int, tuple[int, ...]] | None, ...]:
    """Flatten a state machine's table, indexed by state * len(TransactionEvent) + stimulus."""
    table = TRANSITION_TABLES[machine]
    flat: list[tuple[int, tuple[int, ...]] | None] = []
    for state in TransactionState:
        row = table.get(state, {})
        for stimulus in TransactionEvent:
            entry = row.get(stimulus)
            flat.append(entry and (int(entry[0]), tuple(int(action) for action in entry[1])))
    return tuple(flat)
