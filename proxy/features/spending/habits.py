"""Compares an account's spending and destinations with its own past, which is one text in the table `spent`."""

from __future__ import annotations

from typing import NamedTuple

from proxy.core.context import WorkerContext
from proxy.dialog.billing.charge import Charge
from proxy.dialog.billing.rate import MICROS_PER_UNIT, format_amount
from proxy.dialog.view import DialogView
from proxy.errors import TableError
from proxy.features.spending.alerts import UNUSUAL_DESTINATIONS, UNUSUAL_SPENDING, raise_alert
from proxy.features.spending.totals import Totals

_MIN_PAST_DAYS = 3  # with calls; until then, only the cap protects the account
_SPENDING_FACTOR = 3
_DAILY_DECAY_PERCENT = 97  # of the highest total, so that a monthly peak is still usual
_NOTABLE_SHARES_PER_CAP = 4  # less than a quarter of the cap is never unusual
_MAX_NOTABLE_AMOUNT = 20 * MICROS_PER_UNIT  # unless the cap is very high
_NEW_COUNTRIES_FOR_ALERT = 3
_MAX_COUNTRIES = 100
_MEMORY_S = 90 * 86_400
_DAY_S = 86_400


class Habits(NamedTuple):
    """What an account has done. Amounts are in millionths."""

    day: int = 0  # of the latest call
    usual_total: int = 0  # the highest before that day, with decay
    countries: tuple[bytes, ...] = ()  # those called before that day
    new_countries: tuple[bytes, ...] = ()  # of that day
    peak_total: int = 0  # of that day
    past_days: int = 0

    def encode(self) -> bytes:
        """Return the stored text. `check_habits` reads its first four words."""
        countries, new_countries = b",".join(self.countries), b",".join(self.new_countries)
        return b"%d %d ,%b, ,%b, %d %d" % (*self[:2], countries, new_countries, self.peak_total, self.past_days)

    def begin_day(self, day: int) -> Habits:
        """Return the habits with the latest day as part of the past."""
        if not self.day:
            return Habits(day)
        days = min(day - self.day, 365)
        usual = max(self.usual_total, self.peak_total) * _DAILY_DECAY_PERCENT**days // 100**days
        countries = (self.countries + self.new_countries)[-_MAX_COUNTRIES:]
        return Habits(day, usual, countries, past_days=self.past_days + 1)


def check_habits(
    worker: WorkerContext, call: DialogView, totals: Totals, charge: Charge, total: int, renewed: int
) -> None:
    """Learn from a reservation, and raise an alert if it is unusual.

    `total` is the payer's with that reservation. `renewed` is its amount if the call is answered, and otherwise 0.
    """
    day, stored = totals.period // 2, totals.table.get(b"habits " + charge.account)
    stored = stored if isinstance(stored, bytes) else b""
    words = stored.split(b" ")
    if len(words) > 3 and words[0] == b"%d" % day and words[1].isdigit():
        country = b"," + charge.destination + b","
        is_known = not charge.destination or country in words[2] or (not renewed and country in words[3])
        if is_known and total <= max(int(words[1]), _find_notable_amount(charge) // _SPENDING_FACTOR):
            return
    try:
        before = _decode_habits(stored)
        habits = _learn(before.begin_day(day) if day > before.day else before, charge, total)
        if habits != before:
            totals.table.set(b"habits " + charge.account, habits.encode(), _MEMORY_S)
        if habits.past_days >= _MIN_PAST_DAYS:
            if text := _describe_unusual_spending(habits, charge, total):
                raise_alert(worker, call, charge, charge.account, UNUSUAL_SPENDING, text)
            elif text := _describe_unusual_destinations(totals, habits, before, charge, renewed):
                raise_alert(worker, call, charge, charge.account, UNUSUAL_DESTINATIONS, text)
    except TableError:  # the call is paid for, and the full table has its own warning
        return


def make_new_countries_key(account: bytes) -> bytes:
    """Return the key of what an account has spent on new countries within a day."""
    return b"new countries " + account


def _find_notable_amount(charge: Charge) -> int:
    return min(charge.cap // _NOTABLE_SHARES_PER_CAP, _MAX_NOTABLE_AMOUNT)


def _decode_habits(stored: bytes) -> Habits:
    try:
        day, usual, countries, new_countries, peak, past_days = stored.split(b" ")[:6]
        return Habits(int(day), int(usual), _split(countries), _split(new_countries), int(peak), int(past_days))
    except ValueError:
        return Habits()


def _split(countries: bytes) -> tuple[bytes, ...]:
    return tuple([each for each in countries.split(b",") if each])


def _learn(habits: Habits, charge: Charge, total: int) -> Habits:
    country = charge.destination
    if country and country not in habits.countries + habits.new_countries:
        habits = habits._replace(new_countries=(*habits.new_countries, country)[-_MAX_COUNTRIES:])
    # The peak rises in steps of a quarter, so that few calls write it.
    if total > max(habits.usual_total, _find_notable_amount(charge) // _SPENDING_FACTOR, habits.peak_total * 5 // 4):
        habits = habits._replace(peak_total=total)
    return habits


def _describe_unusual_spending(habits: Habits, charge: Charge, total: int) -> str:
    if total <= max(_SPENDING_FACTOR * habits.usual_total, _find_notable_amount(charge)):
        return ""
    return f"has spent or reserved {format_amount(total)}, which is several times as much as on its other days"


def _describe_unusual_destinations(totals: Totals, habits: Habits, before: Habits, charge: Charge, renewed: int) -> str:
    """Describe calls to several new countries, or long ones to any; "" for others. Only answered calls are renewed."""
    if charge.destination not in habits.new_countries:
        return ""
    is_unusual = habits.new_countries != before.new_countries and len(habits.new_countries) >= _NEW_COUNTRIES_FOR_ALERT
    if renewed and not is_unusual:
        key = make_new_countries_key(charge.account)
        totals.table.setdefault(key, 0, _DAY_S)
        is_unusual = totals.table.increment(key, renewed) > _find_notable_amount(charge)
    countries = b", ".join(habits.new_countries).decode("ascii", "replace")
    return f"calls countries that it has not called before ({countries})" if is_unusual else ""
