"""A rate's cost agrees with a bill that counts the increments one by one."""

from fractions import Fraction
from math import ceil

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.dialog.billing.rate import MAX_PRICE, UNLIMITED_S, Rate, format_amount

PRICES = st.integers(0, 9_000_000) | st.sampled_from([0, 1, MAX_PRICE])
INCREMENTS = st.sampled_from([1, 6, 30, 60, 90])
RATES = st.builds(Rate, PRICES, PRICES, INCREMENTS, INCREMENTS)


@given(RATES, st.integers(0, 400_000))
def test_cost_counts_each_increment_that_has_begun(rate, duration_ms):
    seconds = rate.first_increment_s
    while 1_000 * seconds < duration_ms:
        seconds += rate.increment_s
    assert rate.cost(duration_ms) == rate.connection_fee + ceil(Fraction(rate.per_minute * seconds, 60))


@given(RATES, st.integers(0, 10**8) | st.integers(0, 10**18))
def test_longest_duration_is_paid_for_and_no_longer_one(rate, amount):
    seconds = rate.longest_duration_s(amount)
    assert seconds == 0 or rate.cost(1_000 * seconds) <= amount
    assert seconds == UNLIMITED_S or rate.cost(1_000 * seconds + 1) > amount


@pytest.mark.parametrize("values", [(-1,), (MAX_PRICE + 1,), (1, -1), (1, 0, 0), (1, 0, 60, 0), (1, 0, 60, 3_601)])
def test_impossible_rate_is_rejected(values):
    with pytest.raises(ValueError, match="must be from"):
        Rate(*values)


def test_amount_is_written_exactly():
    assert [format_amount(each) for each in (0, 1, 12_500, 20_100_000)] == ["0.00", "0.000001", "0.0125", "20.10"]
