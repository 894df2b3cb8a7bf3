"""Decides which of two cluster nodes knows a call's answer and end more reliably.

A node has *observed* an event if it received the SIP message for it. A node has *inferred* an event
if it concluded it without that message. For example, it infers a failure when no response arrives,
and an answer when a BYE arrives without a 2xx. An inference is less reliable, because the peer may
have received the missing message.

The functions here read only a record's header, so they work on tombstones too.
"""

from __future__ import annotations

import cython

from proxy.dialog.layout import (
    ANSWERED_MS_OFFSET,
    END_REASON_OFFSET,
    END_STATUS_CODE_OFFSET,
    FLAG_ANSWER_INFERRED,
    FLAG_END_INFERRED,
    FLAG_ENDED_DURING_OUTAGE,
    FLAG_INVITE_REROUTED,
    FLAGS_OFFSET,
    STATE_OFFSET,
)
from proxy.dialog.states import DialogState, EndReason

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64

STATE_DELETED = int(DialogState.DELETED)
STATUS_REQUEST_TIMEOUT = 408
BYE_END_REASONS = (EndReason.UPSTREAM_BYE, EndReason.DOWNSTREAM_BYE)
# How certain an answer or an end is, in ascending order.
CERTAINTY_NONE = 0  # no answer, or an end that a node inferred while it received no traffic
CERTAINTY_INFERRED = 1  # also the rank of a call that has not ended
CERTAINTY_OBSERVED = 2


def answer_certainty_rank(payload: bytes) -> int:
    """Return how certain it is that a call was answered.

    The result is `CERTAINTY_OBSERVED` if a node saw the 2xx or ACK, `CERTAINTY_INFERRED` if the
    answer was only deduced from a BYE, and `CERTAINTY_NONE` if no answer is recorded.
    """
    p = payload
    if not get_u64(p, ANSWERED_MS_OFFSET):
        return CERTAINTY_NONE
    return (
        CERTAINTY_INFERRED
        if get_u32(p, FLAGS_OFFSET) & FLAG_ANSWER_INFERRED
        else CERTAINTY_OBSERVED
    )


def end_certainty_rank(payload: bytes) -> int:
    """Return how reliably a dialog record tells how its call ended. When two nodes' records of a
    call differ, the one with the higher result is preferred.

    An end that a SIP message proves ranks above one inferred from a timeout. A call that has not
    ended ranks as `CERTAINTY_INFERRED`.
    """
    p = payload
    if p[STATE_OFFSET] != STATE_DELETED:
        return CERTAINTY_INFERRED
    flags = get_u32(p, FLAGS_OFFSET)
    if flags & FLAG_END_INFERRED:
        return CERTAINTY_NONE if flags & FLAG_ENDED_DURING_OUTAGE else CERTAINTY_INFERRED
    # Earlier versions set no flag for their timeouts.
    is_timeout = get_u16(p, END_STATUS_CODE_OFFSET) == STATUS_REQUEST_TIMEOUT and not get_u64(
        p, ANSWERED_MS_OFFSET
    )
    return CERTAINTY_INFERRED if is_timeout else CERTAINTY_OBSERVED


def is_outcome_inferred(payload: bytes) -> bool:
    """Return True if an ended call's answer or end was deduced rather than seen in a SIP message.

    A peer node may then have more accurate data.
    """
    return (
        answer_certainty_rank(payload) == CERTAINTY_INFERRED
        or end_certainty_rank(payload) != CERTAINTY_OBSERVED
    )


def compare_outcome_certainty(first: bytes, second: bytes) -> int:
    """Compare two nodes' records of one call by how certain their answer and end are.

    The result is positive if `first` is more certain, negative if `second` is, and otherwise 0. The
    certainty of the answer is compared first, and then the certainty of the end.

    The result is also 0 if the call was answered and has ended in only one of the records. In that
    case the merge ends the call leg by leg.
    """
    answer_rank = answer_certainty_rank(first)
    if answer_rank != answer_certainty_rank(second):
        return answer_rank - answer_certainty_rank(second)
    first_rank, second_rank = end_certainty_rank(first), end_certainty_rank(second)
    if answer_rank == CERTAINTY_NONE:
        is_rerouted = get_u32(first, FLAGS_OFFSET) & FLAG_INVITE_REROUTED
        if is_rerouted != get_u32(second, FLAGS_OFFSET) & FLAG_INVITE_REROUTED:
            return 1 if is_rerouted else -1
    elif (
        first[STATE_OFFSET] != second[STATE_OFFSET]
        and first_rank != CERTAINTY_NONE
        and second_rank != CERTAINTY_NONE
    ):
        return 0
    elif first_rank == second_rank and first[STATE_OFFSET] == STATE_DELETED:
        return _is_ended_by_party(first) - _is_ended_by_party(second)
    return first_rank - second_rank


def _is_ended_by_party(payload: bytes) -> bool:
    """Return True if the caller or callee sent the BYE that ended the call.

    A node that has missed that BYE generates its own later.
    """
    return get_u16(payload, END_REASON_OFFSET) in BYE_END_REASONS
