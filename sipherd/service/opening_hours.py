"""A user's opening hours."""

from __future__ import annotations

from datetime import datetime

from sipherd.service.user_settings import DAYS, UserSettings


def is_within_hours(now: datetime, settings: UserSettings) -> bool:
    """Return True if a local time is within a user's opening hours, which may run past midnight."""
    time, (start, end) = f"{now:%H:%M}", settings.open_hours.split("-")
    if start >= end > time:  # the hours that began yesterday
        return DAYS[now.weekday() - 1] in settings.open_days
    return DAYS[now.weekday()] in settings.open_days and start <= time and (time < end or end <= start)
