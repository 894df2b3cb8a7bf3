"""Converts a library's own variant of a standard value, such as asyncpg's UUID or pydantic's time zone."""

from __future__ import annotations

from datetime import date, datetime, time, timedelta, timezone, tzinfo
from typing import Any, Final

# The modules whose values can be rebuilt from their text. They are named, so that workers need not import them.
_TEXT_MODULES: Final = ("decimal", "fractions", "ipaddress", "uuid")


def reduce_to_standard_type(value: Any) -> tuple[Any, ...] | None:
    """Return the constructor and arguments of the equal standard value, or None if there is nothing to convert."""
    if isinstance(value, datetime | time):
        zone = _to_standard_zone(value.tzinfo, value if isinstance(value, datetime) else None)
        clock = time(value.hour, value.minute, value.second, value.microsecond, zone, fold=value.fold)
        return tuple((datetime.combine(value, clock) if isinstance(value, datetime) else clock).__reduce_ex__(4))
    if isinstance(value, date):
        return date, (value.year, value.month, value.day)
    if isinstance(value, timedelta):
        return timedelta, timedelta.__reduce__(value)[1]
    if isinstance(value, tzinfo):
        zone = _to_standard_zone(value, None)
        return None if zone is None else tuple(zone.__reduce__())
    base: Any = next((each for each in type(value).__mro__ if each.__module__ in _TEXT_MODULES), None)
    return None if base in (None, type(value)) else (base, (base.__str__(value),))


def _to_standard_zone(zone: tzinfo | None, moment: datetime | None) -> tzinfo | None:
    """Return a zone of the standard library as it is, and any other as its offset at `moment`; None if it has none."""
    if zone is None or type(zone).__module__ in ("datetime", "zoneinfo"):
        return zone
    offset = zone.utcoffset(moment)
    return None if offset is None else timezone(offset)
