"""Ranking of what two nodes know about one call: an observation outranks an inference.

A message that a node has received is an observation. An inference is what a node concludes from
silence: that a call has failed because no response came, or that it was answered because a BYE
came. The peer may have received the missing message. The functions here read only a record's
header, so they work on tombstones too.
"""

from __future__ import annotations

import cython

from proxy.dialog.layout import (
    ANSWER_INFERRED,
    AT_ANSWERED,
    AT_END_CODE,
    AT_END_REASON,
    AT_FLAGS,
    AT_STATE,
    END_INFERRED,
    ENDED_CUT_OFF,
    RESTARTED,
)
from proxy.dialog.states import DialogState, EndReason

if not cython.compiled:
    from proxy.shm.words import get_u16, get_u32, get_u64

DELETED = int(DialogState.DELETED)
REQUEST_TIMEOUT = 408
BYE_REASONS = (EndReason.UPSTREAM_BYE, EndReason.DOWNSTREAM_BYE)
# ranks of an answer or an end
UNKNOWN = 0  # no answer; an end that a node concluded while it received nothing at all
INFERRED = 1  # also the rank of a call that has not ended
OBSERVED = 2


def answer_rank(payload: bytes) -> int:
    """Return `OBSERVED` or `INFERRED` for a call's answer, or `UNKNOWN` if it has none."""
    p = payload
    if not get_u64(p, AT_ANSWERED):
        return UNKNOWN
    return INFERRED if get_u32(p, AT_FLAGS) & ANSWER_INFERRED else OBSERVED


def end_rank(payload: bytes) -> int:
    """Return how certain a call's end is. A call that has not ended ranks as `INFERRED`."""
    p = payload
    if p[AT_STATE] != DELETED:
        return INFERRED
    flags = get_u32(p, AT_FLAGS)
    if flags & END_INFERRED:
        return UNKNOWN if flags & ENDED_CUT_OFF else INFERRED
    # Earlier versions set no flag for their timeouts.
    is_timeout = get_u16(p, AT_END_CODE) == REQUEST_TIMEOUT and not get_u64(p, AT_ANSWERED)
    return INFERRED if is_timeout else OBSERVED


def is_outcome_inferred(payload: bytes) -> bool:
    """Return True if a peer could know better when or how an ended call was answered or ended."""
    return answer_rank(payload) == INFERRED or end_rank(payload) != OBSERVED


def compare_outcomes(one: bytes, other: bytes) -> int:
    """Compare two records of one call: positive if `one` is better, negative if `other` is, or 0.

    The better answer decides, and then the better end. An answered call that has ended in only one
    of the records gives 0, because the merge then ends it leg by leg.
    """
    answer = answer_rank(one)
    if answer != answer_rank(other):
        return answer - answer_rank(other)
    ours, theirs = end_rank(one), end_rank(other)
    if answer == UNKNOWN:
        restarted = get_u32(one, AT_FLAGS) & RESTARTED
        if restarted != get_u32(other, AT_FLAGS) & RESTARTED:
            return 1 if restarted else -1
    elif one[AT_STATE] != other[AT_STATE] and ours != UNKNOWN and theirs != UNKNOWN:
        return 0
    elif ours == theirs and one[AT_STATE] == DELETED:
        return _is_ended_by_party(one) - _is_ended_by_party(other)
    return ours - theirs


def _is_ended_by_party(payload: bytes) -> bool:
    """Return True if a party has sent the BYE. A node that has missed it sends its own later."""
    return get_u16(payload, AT_END_REASON) in BYE_REASONS
