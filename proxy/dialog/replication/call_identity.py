"""Decides whether two dialog records, or two CDRs, with the same identifiers describe one call.

Two nodes that both route an INVITE derive the same dialog ID from its Call-ID, branch and CSeq. The caller chooses all
three, and can repeat them in a later call. So equal identifiers mean one call only if the times agree too.

Replication, `sipherd cdr merge` and the CDR tables all use `is_same_call`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

_MAX_CLOCK_SKEW_MS: Final = 4_000  # between the nodes' wall clocks
# A caller retransmits its INVITE for at most 64*T1 (RFC 3261 §17.1.1.2).
MAX_START_DIFFERENCE_MS: Final = 32_000 + _MAX_CLOCK_SKEW_MS


class CallTimes(NamedTuple):
    """The Unix times that tell a call from another one with the same identifiers."""

    start_ms: int
    hang_up_ms: int  # the observed end of an answered call; 0 if the call is live or unanswered, or its end is inferred


def is_same_call(first: CallTimes, second: CallTimes) -> bool:
    """Return True if two calls with equal identifiers may have begun with transmissions of one INVITE."""
    if abs(first.start_ms - second.start_ms) > MAX_START_DIFFERENCE_MS:
        return False
    return not _starts_after_hang_up(first, second) and not _starts_after_hang_up(second, first)


def _starts_after_hang_up(later: CallTimes, earlier: CallTimes) -> bool:
    # The wall clock may have been set back during the earlier call.
    end_ms = max(earlier.hang_up_ms, earlier.start_ms)
    return earlier.hang_up_ms > 0 and later.start_ms > end_ms + _MAX_CLOCK_SKEW_MS
