"""Decides which of two cluster nodes knows a call's answer and end more reliably.

A node has *observed* an event if it received the SIP message for it. A node has *inferred* an event
if it concluded it without that message. For example, it infers a failure when no response arrives,
and an answer when a BYE arrives without a 2xx. An inference is less reliable, because the peer may
have received the missing message.

The functions here read only a record's header, so they work on tombstones too.
"""

from __future__ import annotations

import cython

from proxy.dialog.encoding.layout import (
    ANSWERED_MS_OFFSET,
    END_REASON_OFFSET,
    END_STATUS_CODE_OFFSET,
    FLAG_ANSWER_INFERRED_FROM_BYE,
    FLAG_END_INFERRED_FROM_TIMEOUT,
    FLAG_INVITE_REROUTED,
    FLAG_TIMED_OUT_WHILE_NODE_ISOLATED,
    FLAGS_OFFSET,
    STATE_OFFSET,
)
from proxy.dialog.states import DialogState, EndReason

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64

DIALOG_STATE_DELETED = int(DialogState.DELETED)
STATUS_REQUEST_TIMEOUT = 408
_BYE_END_REASONS = (EndReason.UPSTREAM_BYE, EndReason.DOWNSTREAM_BYE)
# How certain an answer or an end is, in ascending order.
_OUTCOME_CERTAINTY_NONE = 0  # no answer, or an end inferred by a node that received no traffic
_OUTCOME_CERTAINTY_INFERRED = 1  # also the rank of a call that has not ended
_OUTCOME_CERTAINTY_OBSERVED = 2


def confidence_that_call_was_answered(encoded_dialog: bytes) -> int:
    """Return how certain it is that a call was answered.

    The result is `_OUTCOME_CERTAINTY_OBSERVED` if a node saw the 2xx or ACK,
    `_OUTCOME_CERTAINTY_INFERRED` if the answer was only deduced from a BYE, and
    `_OUTCOME_CERTAINTY_NONE` if no answer is recorded.
    """
    p = encoded_dialog
    if not get_u64(p, ANSWERED_MS_OFFSET):
        return _OUTCOME_CERTAINTY_NONE
    return (
        _OUTCOME_CERTAINTY_INFERRED
        if get_u32(p, FLAGS_OFFSET) & FLAG_ANSWER_INFERRED_FROM_BYE
        else _OUTCOME_CERTAINTY_OBSERVED
    )


def confidence_that_call_ended(encoded_dialog: bytes) -> int:
    """Return how reliably a dialog record tells how its call ended. When two nodes' records of a
    call differ, the one with the higher result is preferred.

    An end that a SIP message proves ranks above one inferred from a timeout. A call that has not
    ended ranks as `_OUTCOME_CERTAINTY_INFERRED`.
    """
    p = encoded_dialog
    if p[STATE_OFFSET] != DIALOG_STATE_DELETED:
        return _OUTCOME_CERTAINTY_INFERRED
    flags = get_u32(p, FLAGS_OFFSET)
    if flags & FLAG_END_INFERRED_FROM_TIMEOUT:
        return _OUTCOME_CERTAINTY_NONE if flags & FLAG_TIMED_OUT_WHILE_NODE_ISOLATED else _OUTCOME_CERTAINTY_INFERRED
    # Earlier versions set no flag for their timeouts.
    is_timeout = get_u16(p, END_STATUS_CODE_OFFSET) == STATUS_REQUEST_TIMEOUT and not get_u64(p, ANSWERED_MS_OFFSET)
    return _OUTCOME_CERTAINTY_INFERRED if is_timeout else _OUTCOME_CERTAINTY_OBSERVED


def is_answer_or_hang_up_inferred(encoded_dialog: bytes) -> bool:
    """Return True if an ended call's answer or end was deduced rather than seen in a SIP message.

    A peer node may then have more accurate data.
    """
    return (
        confidence_that_call_was_answered(encoded_dialog) == _OUTCOME_CERTAINTY_INFERRED
        or confidence_that_call_ended(encoded_dialog) != _OUTCOME_CERTAINTY_OBSERVED
    )


def compare_dialog_copies_by_reliability(first: bytes, second: bytes) -> int:
    """Compare two nodes' dialog records of one call, to find the more reliable one.

    Return a positive number if `first` is more reliable, a negative one if `second` is, and
    otherwise 0. An event seen in a SIP message is more reliable than an inferred one. The call's
    answer is compared first, and then its end.

    The result is also 0 for an answered call that has ended in only one of the records. Replication
    then merges the two records leg by leg.
    """
    answer_rank = confidence_that_call_was_answered(first)
    if answer_rank != confidence_that_call_was_answered(second):
        return answer_rank - confidence_that_call_was_answered(second)
    first_rank, second_rank = (confidence_that_call_ended(first), confidence_that_call_ended(second))
    if answer_rank == _OUTCOME_CERTAINTY_NONE:
        is_rerouted = get_u32(first, FLAGS_OFFSET) & FLAG_INVITE_REROUTED
        if is_rerouted != get_u32(second, FLAGS_OFFSET) & FLAG_INVITE_REROUTED:
            return 1 if is_rerouted else -1
    elif (
        first[STATE_OFFSET] != second[STATE_OFFSET]
        and first_rank != _OUTCOME_CERTAINTY_NONE
        and second_rank != _OUTCOME_CERTAINTY_NONE
    ):
        return 0
    elif first_rank == second_rank and first[STATE_OFFSET] == DIALOG_STATE_DELETED:
        return _is_ended_by_party(first) - _is_ended_by_party(second)
    return first_rank - second_rank


def _is_ended_by_party(encoded_dialog: bytes) -> bool:
    """Return True if a BYE from the caller or the callee ended the call.

    Such a record is preferred to that of a node which missed the BYE and later ended the call with
    a BYE of its own.
    """
    return get_u16(encoded_dialog, END_REASON_OFFSET) in _BYE_END_REASONS
