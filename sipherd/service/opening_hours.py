"""Opening hours, such as `mon-fri 09:00-12:00, 13:00-17:00, sat 09:00-13:00`."""

from __future__ import annotations

import re
from collections.abc import Collection
from datetime import datetime
from functools import lru_cache
from typing import Final, Literal, NamedTuple

Day = Literal["mon", "tue", "wed", "thu", "fri", "sat", "sun"]
DAYS: Final[tuple[Day, ...]] = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
ALL_DAY: Final = "00:00-24:00"
_DAY: Final = f"(?:{'|'.join(DAYS)})"
_DAY_RANGE: Final = re.compile(f"({_DAY})(?:-({_DAY}))?")
_TIME: Final = "(?:[01][0-9]|2[0-3]):[0-5][0-9]"
_PERIOD: Final = re.compile(f"(?:({_DAY}(?:-{_DAY})?) +)?({_TIME})-({_TIME}|24:00)")


class Period(NamedTuple):
    """A range of local times that begins on some days, and may run past midnight."""

    days: tuple[Day, ...]
    start: str
    end: str


def expand_days(text: str) -> tuple[Day, ...]:
    """Return the days of a text such as `sat` or `fri-mon`; none if it is neither a day nor a range."""
    if (match := _DAY_RANGE.fullmatch(text)) is None:
        return ()
    first, last = DAYS.index(match[1]), DAYS.index(match[2] or match[1])
    return (DAYS * 2)[first : first + (last - first) % len(DAYS) + 1]


@lru_cache(maxsize=1_024)
def parse_hours(text: str) -> tuple[Period, ...]:
    """Return the periods of `open_hours`, or raise ValueError. One without days has those of the one before."""
    periods, days = [], DAYS
    for part in text.split(","):
        if (match := _PERIOD.fullmatch(part.strip())) is None:
            raise ValueError("write it as in 08:00-18:00, or as in mon-fri 09:00-12:00,13:00-17:00,sat 09:00-13:00")
        days = expand_days(match[1]) if match[1] else days
        periods.append(Period(days, match[2], match[3]))
    return tuple(periods)


def is_within_hours(now: datetime, open_days: Collection[str], open_hours: str) -> bool:
    """Return True if a local time is within a period that has begun on an open day."""
    time = f"{now:%H:%M}"
    for days, start, end in parse_hours(open_hours):
        began_yesterday = start >= end > time
        day = DAYS[now.weekday() - 1] if began_yesterday else DAYS[now.weekday()]
        if day in days and day in open_days and (began_yesterday or (start <= time and (time < end or end <= start))):
            return True
    return False
