"""Decides which of two cluster nodes knows a call's answer and end more reliably.

A node has *observed* an event if it received the SIP message for it. A node has *inferred* an event
if it concluded it without that message. For example, it infers a failure when no response arrives,
and an answer when a BYE arrives without a 2xx. An inference is less reliable, because the peer may
have received the missing message.

The functions here read only a record's header, so they work on tombstones too.
"""

from __future__ import annotations

from enum import IntEnum

from proxy.dialog.encoding.header import (
    has_flag,
    read_answered_ms,
    read_end_code,
    read_end_reason,
    read_flags,
    read_state,
)
from proxy.dialog.encoding.layout import (
    FLAG_ANSWER_INFERRED_FROM_BYE,
    FLAG_END_AT_LAST_SEEN,
    FLAG_END_INFERRED_FROM_TIMEOUT,
    FLAG_INVITE_REROUTED,
    FLAG_TIMED_OUT_WHILE_NODE_ISOLATED,
)
from proxy.dialog.states import PING_END_REASONS, DialogState, EndReason

DIALOG_STATE_DELETED = int(DialogState.DELETED)
STATUS_REQUEST_TIMEOUT = 408
_BYE_END_REASONS = (EndReason.UPSTREAM_BYE, EndReason.DOWNSTREAM_BYE)
# How certain an answer is, in ascending order.
_ANSWER_NONE = 0
_ANSWER_INFERRED = 1
_ANSWER_OBSERVED = 2


class EndEvidence(IntEnum):
    """The kinds of evidence that a call has ended, in ascending strength. The CDR tables store these numbers."""

    ISOLATED = 0  # a timeout on a node that received no traffic
    TIMEOUT = 1  # this server has given the call up, and no party has confirmed that it lasted until then
    LAST_SEEN = 2  # the party that bills the call had lost it, so its last recorded activity counts as the end
    UNCONFIRMED_BYE = 3  # a party has hung up, but the other one has not accepted a BYE
    OBSERVED = 7  # a message proves the end


_END_ISOLATED = int(EndEvidence.ISOLATED)
_END_TIMEOUT = int(EndEvidence.TIMEOUT)
_END_OBSERVED = int(EndEvidence.OBSERVED)


def rate_end(reason: int, flags: int) -> int:
    """Return the `EndEvidence` of an end with this `EndReason` and these flags of a dialog record."""
    if not flags & FLAG_END_INFERRED_FROM_TIMEOUT:
        return _END_TIMEOUT if reason in PING_END_REASONS else _END_OBSERVED  # a single server sets no flag for pings
    if flags & FLAG_TIMED_OUT_WHILE_NODE_ISOLATED:
        return _END_ISOLATED
    if reason in _BYE_END_REASONS:
        return EndEvidence.UNCONFIRMED_BYE
    return EndEvidence.LAST_SEEN if flags & FLAG_END_AT_LAST_SEEN else _END_TIMEOUT


def confidence_that_call_was_answered(encoded_dialog: bytes) -> int:
    """Return how certain it is that a call was answered.

    The result is `_ANSWER_OBSERVED` if a node saw the 2xx or ACK,
    `_ANSWER_INFERRED` if the answer was only deduced from a BYE, and
    `_ANSWER_NONE` if no answer is recorded.
    """
    p = encoded_dialog
    if not read_answered_ms(p):
        return _ANSWER_NONE
    return _ANSWER_INFERRED if has_flag(p, FLAG_ANSWER_INFERRED_FROM_BYE) else _ANSWER_OBSERVED


def confidence_that_call_ended(encoded_dialog: bytes) -> int:
    """Return the `EndEvidence` of a dialog record. A call that has not ended ranks like a timeout."""
    p = encoded_dialog
    if read_state(p) != DIALOG_STATE_DELETED:
        return _END_TIMEOUT
    evidence = rate_end(read_end_reason(p), read_flags(p))
    # Earlier versions set no flag for their timeouts.
    is_timeout = read_end_code(p) == STATUS_REQUEST_TIMEOUT and not read_answered_ms(p)
    return min(evidence, _END_TIMEOUT) if is_timeout else evidence


def is_answer_or_hang_up_inferred(encoded_dialog: bytes) -> bool:
    """Return True if an ended call's answer or end was deduced rather than seen in a SIP message.

    A peer node may then have more accurate data.
    """
    return (
        confidence_that_call_was_answered(encoded_dialog) == _ANSWER_INFERRED
        or confidence_that_call_ended(encoded_dialog) != _END_OBSERVED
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
    if answer_rank == _ANSWER_NONE:
        is_rerouted = has_flag(first, FLAG_INVITE_REROUTED)
        if is_rerouted != has_flag(second, FLAG_INVITE_REROUTED):
            return 1 if is_rerouted else -1
    elif read_state(first) != read_state(second) and min(first_rank, second_rank) != _END_ISOLATED:
        return 0
    return first_rank - second_rank
