"""Parses the ISO 8601 times that operators type."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Final

# `datetime.fromisoformat` takes any character after a date for the separator, so it reads +01:00 as one o'clock.
_DATE_BEFORE_OFFSET: Final = re.compile(r"^([0-9]{4}-[0-9]{2}-[0-9]{2}|[0-9]{8}) ?(?=[Z+-])")


def parse_iso_time(text: str) -> datetime:
    """Return the time of a date, or of a date and time, either of which may end in an offset. May raise ValueError."""
    return datetime.fromisoformat(_DATE_BEFORE_OFFSET.sub(r"\1T00:00", text.strip()))
