"""Time recurrences of routing rules: `dr_rules.timerec`, OpenSIPS' form of RFC 2445.

`timezone|dtstart|dtend|duration|freq|until|interval|byday|bymonthday|byyearday|byweekno|bymonth`

The time zone and empty trailing fields may be omitted. Recurrences can be combined with & (and), /
(or), ! (not) and parentheses.

Omitted fields mean what they mean in OpenSIPS: without a start, a recurrence covers whole days;
without an end, it lasts to the end of its day, week, month or year.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Any, Final, Protocol
from zoneinfo import ZoneInfo

from dateutil.relativedelta import MO, SU, relativedelta
from dateutil.rrule import DAILY, MONTHLY, WEEKLY, YEARLY, rrule, weekday
from dateutil.tz import tzlocal

from proxy.gateways.route_table import RouteTable

TimePredicate = Callable[[datetime], bool]

_RRULE_FREQUENCIES: Final[dict[str, Any]] = {"DAILY": DAILY, "WEEKLY": WEEKLY, "MONTHLY": MONTHLY, "YEARLY": YEARLY}
_WEEKDAY_NUMBERS: Final = {name: number for number, name in enumerate(("MO", "TU", "WE", "TH", "FR", "SA", "SU"))}
_DURATION_PATTERN: Final = re.compile(r"(?:P(?:(\d+)W)?(?:(\d+)D)?T?)?(?:(\d+)H)?(?:(\d+)M)?(?:(\d+)S)?", re.IGNORECASE)
_MIDNIGHT: Final[dict[str, Any]] = {"hour": 0, "minute": 0, "second": 0}
# Offsets to the start and the end of a period, and its maximum length in days.
_CALENDAR_PERIOD_BOUNDS: Final = {
    DAILY: (relativedelta(**_MIDNIGHT), relativedelta(days=1, **_MIDNIGHT), 1),
    WEEKLY: (relativedelta(weekday=MO(-1), **_MIDNIGHT), relativedelta(days=1, weekday=SU, **_MIDNIGHT), 7),
    MONTHLY: (relativedelta(day=1, **_MIDNIGHT), relativedelta(months=1, day=1, **_MIDNIGHT), 31),
    YEARLY: (relativedelta(month=1, day=1, **_MIDNIGHT), relativedelta(years=1, month=1, day=1, **_MIDNIGHT), 366),
}
_PERIOD_LENGTH_BY_FREQUENCY: Final = {DAILY: timedelta(days=1), WEEKLY: timedelta(days=7)}
# Ordinal of the day, week, month or year that contains a time. Day 1 was a Monday.
_PERIOD_NUMBER_FUNC_BY_FREQUENCY: Final[dict[Any, Callable[[datetime], int]]] = {
    DAILY: datetime.toordinal,
    WEEKLY: lambda moment: (moment.toordinal() - 1) // 7,
    MONTHLY: lambda moment: 12 * moment.year + moment.month,
    YEARLY: lambda moment: moment.year,
}
_MAX_BYDAY_ORDINAL_BY_PERIOD: Final = {"month": 5, "year": 53}  # maximum occurrences of a weekday in each
_FAR_FUTURE_LEAP_YEAR: Final = 9968  # a leap year, after which every kind of year still comes
_DEFAULT_DTSTART: Final = datetime(1970, 1, 1)
_BYDAY_PATTERN: Final = re.compile(r"([+-]?\d+)?([A-Z]{2})")
_DATETIME_PATTERN: Final = re.compile(r"\d{8}(T\d{6}Z?)?", re.IGNORECASE)


class RoutingRuleProvider(Protocol):
    """The interface of an object that provides the routing rules loaded from the database, together
    with their time conditions (the `timerec` column of `dr_rules`).
    """

    route_snapshot: RouteTable | None
    data_from_database: dict[str, list[str]]


class RoutingScheduleEvaluator:
    """Keeps track of which time conditions of routing rules (`dr_rules.timerec`) apply now.

    It stores one flag per condition in the shared route table, where the workers read it.
    """

    def __init__(self) -> None:
        self._last_seen_route_table: RouteTable | None = None
        self._time_condition_predicates: list[TimePredicate] = []

    def update_active_time_conditions(self, rule_provider: RoutingRuleProvider, wall_time: int) -> None:
        """Recompute which time conditions (`timerec`) of the routing rules apply now. Call this once a second."""
        if rule_provider.route_snapshot is None:
            return
        if rule_provider.route_snapshot is not self._last_seen_route_table:
            self._last_seen_route_table = rule_provider.route_snapshot
            self._time_condition_predicates = [
                parse_timerec(item) for item in rule_provider.data_from_database["times"]
            ]
        now = datetime.fromtimestamp(wall_time, UTC)
        for index, is_active_at in enumerate(self._time_condition_predicates):
            if rule_provider.route_snapshot.is_time_window_active(index) != is_active_at(now):
                rule_provider.route_snapshot.set_time_window_active(index, is_active_at(now))


def parse_timerec(text: str) -> TimePredicate:
    """Parse a recurrence expression into a predicate on datetimes; ValueError if invalid."""
    tokens = [item.strip() for item in _tokenize_timerec(text)]
    try:
        predicate, rest = _parse_or_expression(tokens)
    except OverflowError:
        raise ValueError("it extends beyond the year 9999") from None
    if rest:
        raise ValueError(f"unexpected {rest[0]!r}")
    return predicate


def _tokenize_timerec(text: str) -> list[str]:
    """Split a recurrence expression into operators and recurrences.

    A / inside a time zone name, such as Europe/Berlin, is not an operator.
    """
    tokens: list[str] = []
    token = ""
    for index, character in enumerate(text):
        is_in_zone_name = character == "/" and "|" not in token and token.strip()[:1].isalpha()
        if character in "&/!()" and not is_in_zone_name:
            tokens += [token, character] if token.strip() else [character]
            token = ""
        else:
            token += text[index]
    return [*tokens, token] if token.strip() else tokens


def _parse_or_expression(tokens: list[str]) -> tuple[TimePredicate, list[str]]:
    left, rest = _parse_and_expression(tokens)
    while rest and rest[0] == "/":
        right, rest = _parse_and_expression(rest[1:])
        left = _combine_predicates(left, right, any)
    return left, rest


def _parse_and_expression(tokens: list[str]) -> tuple[TimePredicate, list[str]]:
    left, rest = _parse_operand(tokens)
    while rest and rest[0] == "&":
        right, rest = _parse_operand(rest[1:])
        left = _combine_predicates(left, right, all)
    return left, rest


def _combine_predicates(
    left: TimePredicate, right: TimePredicate, any_or_all: Callable[[list[bool]], bool]
) -> TimePredicate:
    return lambda now: any_or_all([left(now), right(now)])


def _parse_operand(tokens: list[str]) -> tuple[TimePredicate, list[str]]:
    if not tokens:
        raise ValueError("the expression is incomplete")
    first, *rest = tokens
    if first == "!":
        inner, rest = _parse_operand(rest)
        return lambda now: not inner(now), rest
    if first == "(":
        inner, rest = _parse_or_expression(rest)
        if not rest or rest[0] != ")":
            raise ValueError("a closing bracket is missing")
        return inner, rest[1:]
    return _parse_recurrence(first), rest


def _parse_recurrence(text: str) -> TimePredicate:
    """Parse a single recurrence into a predicate on datetimes."""
    parts = [part.strip() for part in text.split("|")]
    zone: tzinfo = tzlocal()  # one shared tzinfo, so that date arithmetic uses wall-clock time
    if parts[0] and not _DATETIME_PATTERN.fullmatch(parts[0]):
        zone = _parse_time_zone(parts.pop(0))
    elif not parts[0]:
        parts.pop(0)
    parts += [""] * (11 - len(parts))
    parsed_start, end = _parse_datetime(parts[0], zone), _parse_datetime(parts[1], zone)
    start = parsed_start or _DEFAULT_DTSTART.replace(tzinfo=zone)
    length = _parse_duration(parts[2]) if parts[2] else None
    if not parts[3]:
        if parsed_start is None and parts[2]:
            raise ValueError("it has no dtstart")
        if any(parts[4:]):
            raise ValueError("it has no freq: DAILY, WEEKLY, MONTHLY or YEARLY")
        first_end = end if length is None else start + length
        return lambda now: start <= now and (first_end is None or now < first_end)
    if length is None and end is not None:
        length = end - start
    period = _enclosing_calendar_period(parts[3:])
    start_offset, end_offset, days = _CALENDAR_PERIOD_BOUNDS[period]
    rule_start = start
    covers_period = length >= timedelta(days=days) if length else parsed_start is None
    if covers_period or (parsed_start is None and period == DAILY):
        rule_start, length = start + start_offset, timedelta(days=7) if period == WEEKLY else None
    latest_occurrence = _make_latest_occurrence_finder(
        _build_rrule(rule_start, parts[3:]), rule_start, _parse_frequency(parts[3]), _parse_interval(parts[5])
    )

    def is_active_at(now: datetime) -> bool:
        occurrence_start = latest_occurrence(int(now.timestamp()) // 60)
        if occurrence_start is None or not max(occurrence_start, start) <= now:
            return False
        return now < occurrence_start + (end_offset if length is None else length)

    return is_active_at


def _enclosing_calendar_period(parts: list[str]) -> Any:
    """Return the calendar period at whose end a recurring time window without an end time closes.

    The result is a dateutil frequency constant, normally the recurrence's own frequency. It is
    DAILY if the recurrence selects particular days or weeks. It is MONTHLY if a yearly recurrence
    selects only months.

    `parts` holds the fields of the `timerec` value, starting with the frequency.
    """
    frequency, _, _, byday, bymonthday, byyearday, byweekno, bymonth = parts[:8]
    rrule_frequency = _parse_frequency(frequency)
    if byday or bymonthday or byyearday or byweekno:
        return DAILY
    return max(rrule_frequency, MONTHLY) if bymonth else rrule_frequency


def _make_latest_occurrence_finder(
    rule: rrule, start: datetime, frequency: Any, interval: int
) -> Callable[[int], datetime | None]:
    """Return a function that finds when a recurring time window most recently started.

    The function takes a Unix time in minutes. It returns the latest start up to the end of that
    minute, or None if there is none. For daily and weekly rules, it searches only the last two days
    or weeks.

    Args:
        rule: The recurrence, without its interval.
        start: The time at which the recurrence begins.
        frequency: The period of the recurrence, as a dateutil constant such as DAILY.
        interval: N if the window occurs only in every Nth period. It is not part of `rule`, because
            dateutil would keep searching for a day that the interval always skips.
    """
    # For a date such as 30 February, rrule searches until the year 9999, so start close to it.
    far_future_start = start.replace(year=_FAR_FUTURE_LEAP_YEAR, tzinfo=None)
    if next(iter(rule.replace(dtstart=far_future_start, until=None)), None) is None:
        return lambda _: None
    step = _PERIOD_LENGTH_BY_FREQUENCY.get(frequency)
    period_number = _PERIOD_NUMBER_FUNC_BY_FREQUENCY[frequency]

    @lru_cache(maxsize=1)
    def latest_occurrence(minute: int) -> datetime | None:
        now = datetime.fromtimestamp(60 * minute + 59, UTC).astimezone(start.tzinfo)
        nearby_rule = rule
        if step is not None and now - start > step:
            nearby_rule = rule.replace(dtstart=start + ((now - start) // step - 1) * step)
        occurrences: list[datetime] = nearby_rule.between(start, now, inc=True)
        matching = (
            occurrence
            for occurrence in reversed(occurrences)
            if (period_number(occurrence) - period_number(start)) % interval == 0
        )
        return next(matching, None)

    return latest_occurrence


def _parse_frequency(name: str) -> Any:
    if name.upper() not in _RRULE_FREQUENCIES:
        raise ValueError(f"{name!r} is not a valid frequency: use DAILY, WEEKLY, MONTHLY or YEARLY")
    return _RRULE_FREQUENCIES[name.upper()]


def _build_rrule(start: datetime, parts: list[str]) -> rrule:
    frequency, until, _, byday, bymonthday, byyearday, byweekno, bymonth = parts[:8]
    rrule_frequency = _parse_frequency(frequency)
    period_name = "year" if rrule_frequency == YEARLY and not bymonth else "month"
    return rrule(
        rrule_frequency,
        dtstart=start,
        until=_parse_datetime(until, start.tzinfo),
        byweekday=[_parse_weekday(part, period_name) for part in byday.split(",")] if byday else None,
        bymonthday=_parse_int_list(bymonthday),
        byyearday=_parse_int_list(byyearday),
        byweekno=_parse_int_list(byweekno),
        bymonth=_parse_int_list(bymonth),
        cache=True,
    )


def _parse_interval(text: str) -> int:
    """Parse the interval field; as in OpenSIPS, values below 1 count as 1."""
    return max(int(text or 1), 1)


def _parse_int_list(text: str) -> list[int] | None:
    return [int(part) for part in text.split(",")] if text else None


def _parse_weekday(text: str, period_name: str) -> weekday:
    match = _BYDAY_PATTERN.fullmatch(text.strip().upper())
    if match is None or match[2] not in _WEEKDAY_NUMBERS:
        raise ValueError(f"{text!r} is not a day of the week: use MO, TU, ... or 1MO, -1FR")
    if abs(int(match[1] or 0)) > _MAX_BYDAY_ORDINAL_BY_PERIOD[period_name]:
        raise ValueError(f"no {period_name} has a {match[0]}")
    return weekday(_WEEKDAY_NUMBERS[match[2]], int(match[1]) if match[1] else None)


def _parse_time_zone(name: str) -> tzinfo:
    try:
        return ZoneInfo(name)
    except (KeyError, OSError, ValueError):
        raise ValueError(f"unknown time zone {name!r}") from None


def _parse_datetime(text: str, zone: tzinfo | None) -> datetime | None:
    if not text:
        return None
    if not _DATETIME_PATTERN.fullmatch(text):
        raise ValueError(f"{text!r} is not a valid time: write 20270131T080000")
    time_format = "%Y%m%dT%H%M%S" if "T" in text.upper() else "%Y%m%d"
    parsed = datetime.strptime(text.upper().rstrip("Z"), time_format)
    if text[-1:].upper() == "Z":
        return parsed.replace(tzinfo=UTC)
    return parsed.replace(tzinfo=zone)


def _parse_duration(text: str) -> timedelta:
    match = _DURATION_PATTERN.fullmatch(text)
    if match is None or not any(match.groups()):
        raise ValueError(f"{text!r} is not a valid duration: write P1DT2H30M or 8H")
    weeks, days, hours, minutes, seconds = (int(group or 0) for group in match.groups())
    return timedelta(weeks=weeks, days=days, hours=hours, minutes=minutes, seconds=seconds)
