"""Integer arithmetic for rate limits, as pure functions of counts and times."""

from __future__ import annotations

_GOLDEN_RATIO_32 = 2_654_435_769  # 2**32 divided by the golden ratio
_MASK32 = 0xFFFFFFFF


def sliding_window_count(previous_count: int, current_count: int, elapsed: int, period: int) -> int:
    """Estimate the number of events in a sliding window of length `period`.

    `previous_count` and `current_count` are the counts of the last two fixed periods, and `elapsed`
    is the time elapsed in the current one. The previous count is assumed to be evenly spread, so
    the estimate does not drop to zero at a period boundary. An event that may just have left the
    window is not counted, so a steady stream exactly at the limit is never rejected.
    """
    if previous_count == 0:
        return current_count
    return current_count + (previous_count * (period - elapsed) - 1) // period


def is_in_sample_fraction(sequence_number: int, numerator: int, denominator: int) -> bool:
    """Return True for a fixed fraction of sequence numbers, to select that share of events
    deterministically.

    Of any long run of consecutive numbers, the fraction `numerator`/`denominator` is selected,
    evenly spread. Multiples of the golden ratio achieve this for any fraction, even while the
    fraction changes.
    """
    return ((sequence_number * _GOLDEN_RATIO_32) & _MASK32) * denominator < numerator << 32
