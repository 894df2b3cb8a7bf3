"""Reads the dates from which and until which a price applies. Errors are ValueErrors with the reason."""

from __future__ import annotations

import re
from datetime import datetime, time, timedelta, timezone, tzinfo
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from dateutil import parser

_NOW_PATTERN: Final = re.compile(r"(?i)(ab )?(immediate(ly)?|now|current|sofort|no change|unchanged|n/?a|-+)?")
_YEAR_FIRST_PATTERN: Final = re.compile(r"[0-9]{4}")
_DOTTED_PATTERN: Final = re.compile(r"[0-9]{1,2}\.\s?[0-9]{1,2}\.")
_SERIAL_PATTERN: Final = re.compile(r"[3-7][0-9]{4}(\.[0-9]+)?")  # a spreadsheet's date without its format
_SERIAL_EPOCH: Final = datetime(1899, 12, 30)
_OFFSET_LABEL_PATTERN: Final = re.compile(r"(?:GMT|UTC)\s*(?=[-+][0-9])")  # dateutil would invert the sign after it
_HOURS_BY_ZONE: Final = {"UTC": 0, "GMT": 0, "Z": 0, "CET": 1, "CEST": 2, "EST": -5, "EDT": -4, "PST": -8, "PDT": -7}
_ZONE_PATTERN: Final = re.compile(r"\b(?:GMT|UTC) ?([-+])([01]?[0-9])(?::?([0-5][0-9]))?\b")
# A title that says CET means the local time there, also in summer.
_PLACE_BY_ZONE: Final = {
    **dict.fromkeys(("CET", "CEST", "MEZ", "MESZ"), "Europe/Berlin"),
    **dict.fromkeys(("EST", "EDT"), "America/New_York"),
    **dict.fromkeys(("PST", "PDT"), "America/Los_Angeles"),
}
_ZONE_NAME_PATTERN: Final = re.compile(rf"\b(?:{'|'.join(_PLACE_BY_ZONE)}|[A-Z][a-z]+/[A-Z][A-Za-z_]+)\b")
_MAX_CHARS: Final = 64
_LAST_YEAR: Final = 2200  # a later date stands for never


class DateReadings(NamedTuple):
    """A cell's time in Unix seconds, if the day or the month comes first. They are equal if only one is possible."""

    day_first: int
    month_first: int
    proven_order: str  # "dmy" or "mdy" if the cell's numbers allow only that; else ""
    is_dotted: bool  # as in 01.02.2027, where the day comes first by convention


def parse_date(cell: str, zone: tzinfo, is_end: bool = False) -> DateReadings:
    """Return the time in a cell; 0 for a cell that names none. A last day without a time lasts until its end."""
    if _NOW_PATTERN.fullmatch(cell):
        return DateReadings(0, 0, "", False)
    if _SERIAL_PATTERN.fullmatch(cell):
        cell = str(_SERIAL_EPOCH + timedelta(seconds=round(86_400 * float(cell))))
    text = _OFFSET_LABEL_PATTERN.sub(" ", cell)
    is_year_first = _YEAR_FIRST_PATTERN.match(text) is not None
    try:
        day_first = _parse(text, not is_year_first, datetime(2000, 1, 1))
        month_first = _parse(text, False, datetime(2000, 1, 1))
        if len(text) > _MAX_CHARS or month_first != _parse(text, False, datetime(2004, 3, 3)):
            raise ValueError("incomplete")
    except (ValueError, OverflowError):
        raise ValueError("is not a date such as 2027-01-31") from None
    leading = re.match(r"([0-9]{1,2})[-./] ?([0-9]{1,2})[-./]", text)
    order = "" if leading is None or day_first.day <= 12 else "dmy" if int(leading[1]) == day_first.day else "mdy"
    times = (_to_unix_time(each, zone, is_end) for each in (day_first, month_first))
    return DateReadings(next(times), next(times), order, _DOTTED_PATTERN.match(text) is not None)


def find_time_zone(text: str) -> tzinfo | None:
    """Return the first offset such as GMT+2 in a heading or a title, or else the first zone's name, or None."""
    if (match := _ZONE_PATTERN.search(text)) is None:
        return next(filter(None, map(_find_named_zone, _ZONE_NAME_PATTERN.findall(text))), None)
    offset = timedelta(hours=int(match[2]), minutes=int(match[3] or 0))
    return timezone(-offset if match[1] == "-" else offset)


def _find_named_zone(name: str) -> tzinfo | None:
    try:
        return ZoneInfo(_PLACE_BY_ZONE.get(name, name))
    except (KeyError, ValueError, OSError):  # such as Europe/Mobile
        return None


def _parse(text: str, is_day_first: bool, default: datetime) -> datetime:
    moment: datetime = parser.parse(text[:_MAX_CHARS], default=default, dayfirst=is_day_first, tzinfos=_find_zone)
    return moment


def _find_zone(name: str | None, offset_s: int | None) -> tzinfo | None:
    if offset_s is not None:
        return timezone(timedelta(seconds=offset_s))
    if name is not None and name not in _HOURS_BY_ZONE:
        raise ValueError("unknown time zone")
    return None if name is None else timezone(timedelta(hours=_HOURS_BY_ZONE[name]))


def _to_unix_time(moment: datetime, zone: tzinfo, is_end: bool) -> int:
    if moment.year > _LAST_YEAR:
        return 0 if is_end else int(datetime(_LAST_YEAR, 1, 1, tzinfo=zone).timestamp())
    if is_end:
        moment += {time(0): timedelta(days=1), time(23, 59, 59): timedelta(seconds=1)}.get(moment.time(), timedelta())
    return max(int(moment.replace(tzinfo=moment.tzinfo or zone).timestamp()), 1) if moment.year > 1970 else 1
