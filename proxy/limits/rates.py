"""Integer arithmetic for rate limits, as pure functions of counts and times."""

from __future__ import annotations

_GOLDEN_RATIO_32 = 2_654_435_769  # 2**32 divided by the golden ratio
_MASK32 = 0xFFFFFFFF


def sliding_window_count(previous_count: int, current_count: int, elapsed: int, period: int) -> int:
    """Estimate the number of events in a sliding window of length `period`.

    `previous_count` and `current_count` are the counts of the last two fixed periods, and `elapsed`
    is the time elapsed in the current one. The previous period counts in proportion to its overlap
    with the window, so the estimate does not drop to zero at a period boundary.

    That share is rounded down, and an event exactly at the window's edge is left out. A steady
    stream exactly at the limit is therefore never rejected.
    """
    if previous_count == 0:
        return current_count
    return current_count + (previous_count * (period - elapsed) - 1) // period


def is_in_sampled_fraction(sequence_number: int, numerator: int, denominator: int) -> bool:
    """Return True for the fraction `numerator`/`denominator` of all sequence numbers.

    This samples events without randomness. The sequence number is multiplied by the golden ratio,
    and the fractional part of the product is compared with the wanted fraction. The selected
    numbers are therefore evenly spread over any long run of consecutive numbers, even while the
    fraction changes.
    """
    return ((sequence_number * _GOLDEN_RATIO_32) & _MASK32) * denominator < numerator << 32
