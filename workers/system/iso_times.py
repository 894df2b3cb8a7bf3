"""Parses the ISO 8601 times that operators type."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from datetime import datetime
from typing import Final

# `datetime.fromisoformat` takes any character after a date for the separator, so it reads +01:00 as one o'clock.
_DATE_BEFORE_OFFSET: Final = re.compile(r"^([0-9]{4}-[0-9]{2}-[0-9]{2}|[0-9]{8}) ?(?=[Z+-])")
# The values of TZ that need no file: UTC, and the rules of POSIX, such as CET-1CEST or <+03>-3.
_ZONE_WITHOUT_FILE: Final = re.compile(r"(UTC|GMT|Etc/UTC|)$|([A-Za-z]{3,}|<[^>]+>)[+-]?[0-9]")
_ZONE_DIR: Final = "/usr/share/zoneinfo"


def parse_iso_time(text: str) -> datetime:
    """Return the time of a date, or of a date and time, either of which may end in an offset. May raise ValueError."""
    return datetime.fromisoformat(_DATE_BEFORE_OFFSET.sub(r"\1T00:00", text.strip()))


def parse_time_ms(text: str) -> int:
    """Return the Unix time in ms of a Unix time, or of an ISO 8601 date or time, which by default is local.

    Raise ValueError with advice for the user.
    """
    if re.fullmatch(r"[0-9]{9,10}(\.[0-9]+)?", text):
        return round(float(text) * 1_000)
    try:
        moment = parse_iso_time(text)
        time_ms = max(round(moment.timestamp() * 1_000), 0)
    except (ValueError, OverflowError):
        raise ValueError("write 2026-12-01, 2026-12-01T08:30, 2026-12-01T08:30Z or a Unix time") from None
    if moment.tzinfo is None and (error := find_time_zone_error()):
        raise ValueError(error)
    return time_ms


def find_time_zone_error(environment: Mapping[str, str] = os.environ) -> str:
    """Return why local times would be wrong, or "". The C library takes a time zone that it cannot find for UTC."""
    zone = environment.get("TZ", "").removeprefix(":")
    if _ZONE_WITHOUT_FILE.match(zone) or os.path.isfile(os.path.join(environment.get("TZDIR") or _ZONE_DIR, zone)):
        return ""
    return f"TZ names the unknown time zone {zone!r}: write it as in Europe/Berlin, and check that tzdata is installed"
