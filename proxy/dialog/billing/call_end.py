"""Decides when and why a call has ended, from what the nodes have observed (rule R24).

Each observation is a `CallEnd`. The observations are totally ordered, and the highest one is the call's end. So a
record stores only the highest so far, in the header fields that every version reads, and the order in which the
observations arrive does not matter. `transitions.py` stores a call's first end, and `observe_end` every later one.
`sipherd cdr merge` orders CDRs by the same `rank_end`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from proxy.dialog.billing.clock_steps import encode_clock_step, read_system_clock_jump_ms
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.optional_fields import CLOCK_ADJUSTMENT_AT_CALL_END_FIELD
from proxy.dialog.replication.outcome_certainty import EndEvidence, rate_end
from proxy.dialog.states import EndReason
from proxy.dialog.view import DialogView, Party

# The CDR tables store ranks, so these widths are fixed.
END_RANK_BITS: Final = 49
_TIME_BITS: Final = 46
_MAX_TIME_MS: Final = (1 << _TIME_BITS) - 1
# The values of a CDR's `end_basis`. If a record has both flags, the first applies.
FLAG_BY_END_BASIS: Final = {
    "isolated": layout.FLAG_TIMED_OUT_WHILE_NODE_ISOLATED,
    "last_seen": layout.FLAG_END_AT_LAST_SEEN,
}


def rank_end(evidence: int, time_ms: int) -> int:
    """Return a number that is higher for the better of two observations of a call's end.

    The stronger `EndEvidence` is better. Then the earlier time is, because whatever ends a call again comes too late.
    But of two last recorded activities, the later one is better.
    """
    time_ms = min(max(time_ms, 0), _MAX_TIME_MS)
    return evidence << _TIME_BITS | (time_ms if evidence == EndEvidence.LAST_SEEN else _MAX_TIME_MS - time_ms)


def read_ranked_end(rank: int) -> tuple[int, int]:
    """Return the arguments from which `rank_end` has computed the low `END_RANK_BITS` of this number."""
    evidence, time_part = divmod(rank % (1 << END_RANK_BITS), 1 << _TIME_BITS)
    return evidence, time_part if evidence == EndEvidence.LAST_SEEN else _MAX_TIME_MS - time_part


class CallEnd(NamedTuple):
    """One observation of when and why a call has ended."""

    time_ms: int
    clock_step_ms: int  # the adjustment of the system clock at that time
    reason: int
    flags: int = 0  # those of `ENDED_ONLY_BY_TIMEOUT_FLAGS`; none if a message proves the end

    @classmethod
    def from_record(cls, call: DialogView) -> CallEnd:
        """Return the end that an ended call's record has."""
        step_ms = read_system_clock_jump_ms(call.encoded_record, CLOCK_ADJUSTMENT_AT_CALL_END_FIELD)
        return cls(call.ended_ms, step_ms, call.end_reason, call.flags & layout.ENDED_ONLY_BY_TIMEOUT_FLAGS)

    @classmethod
    def from_bye(cls, time_ms: int, clock_step_ms: int, is_from_caller: bool, has_response: bool) -> CallEnd:
        """Return the end that a party's BYE shows."""
        reason = EndReason.DOWNSTREAM_BYE if is_from_caller else EndReason.UPSTREAM_BYE
        return cls(time_ms, clock_step_ms, reason, 0 if has_response else layout.FLAG_END_INFERRED_FROM_TIMEOUT)

    @property
    def steady_time_ms(self) -> int:
        """The time without the steps of the system clock."""
        return self.time_ms - self.clock_step_ms

    @property
    def rank(self) -> tuple[int, int]:
        """The sort key. The reason decides only between observations that bill the same."""
        return rank_end(rate_end(self.reason, self.flags), self.steady_time_ms), -self.reason


def observe_end(call: DialogView, end: CallEnd, legs: Iterable[Party]) -> bool:
    """Make an observation the end of an ended call and of these legs, if it ranks above the recorded end.

    This is a change for `Dialog.update`. Return False if the recorded end stays.
    """
    if call.is_live or call.has_flag(layout.FLAG_CDR_WRITE_STARTED) or end.rank <= CallEnd.from_record(call).rank:
        return False
    call.ended_ms = end.time_ms
    call.end_reason = end.reason
    call.flags = call.flags & ~layout.ENDED_ONLY_BY_TIMEOUT_FLAGS | end.flags
    step = encode_clock_step(end.clock_step_ms) if end.clock_step_ms else b""
    call.put_optional_field(CLOCK_ADJUSTMENT_AT_CALL_END_FIELD, step)
    for leg in legs:
        leg.ended_at_ms = end.time_ms
        leg.end_reason = end.reason
    return True


def observe_earlier_end(call: DialogView, time_ms: int, legs: Iterable[Party]) -> bool:
    """Record that an ended call was already over at this time, for the same reason. See `observe_end`."""
    end = CallEnd.from_record(call)._replace(time_ms=max(time_ms, call.answered_ms))
    return end.time_ms < call.ended_ms and observe_end(call, end, legs)
