"""The database's clock, a common time base for all nodes regardless of their time zones.

The `last_modified` column is a DATETIME without a time zone. sipherd writes it in the database
server's time zone, like NOW(). If the table also has rows from OpenSIPS, sipherd uses this
machine's local time instead, as OpenSIPS does.

The order of changes does not depend on this column. It is decided by record versions, which are
independent of time zones and daylight saving time.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from typing import Any, Final

from sqlalchemy import Connection, Dialect, text

from workers.storage.row_writer import dialect_family

_MYSQL_TIME_QUERY: Final = (
    "SELECT UNIX_TIMESTAMP(), TIMESTAMPDIFF(SECOND, UTC_TIMESTAMP(), "
    "CONVERT_TZ(UTC_TIMESTAMP(), '+00:00', @@global.time_zone))"
)
_SQLITE_TIME_QUERY: Final = (
    "SELECT CAST(strftime('%s', 'now') AS INTEGER), "
    "CAST(strftime('%s', 'now', 'localtime') AS INTEGER) - CAST(strftime('%s', 'now') AS INTEGER)"
)
_POSTGRESQL_TIME_QUERY: Final = (
    "SELECT CAST(EXTRACT(EPOCH FROM now()) AS BIGINT), CAST(EXTRACT(TIMEZONE FROM now()) AS INTEGER)"
)
_CURRENT_TIME_SQL_BY_DIALECT: Final = {
    "mysql": _MYSQL_TIME_QUERY,
    "sqlite": _SQLITE_TIME_QUERY,
    "postgresql": _POSTGRESQL_TIME_QUERY,
}
# The UTC offset at a given UTC time.
_PAST_OFFSET_SQL_BY_DIALECT: Final = {
    "mysql": "SELECT TIMESTAMPDIFF(SECOND, :utc, CONVERT_TZ(:utc, '+00:00', @@global.time_zone))",
    "sqlite": "SELECT strftime('%s', :utc, 'localtime') - strftime('%s', :utc)",
    "postgresql": "SELECT CAST(EXTRACT(TIMEZONE FROM CAST(:utc AS TIMESTAMP) AT TIME ZONE 'UTC') AS INTEGER)",
}
_OFFSET_CHANGE_GRID_S: Final = 900  # time zones change their offset only at a full quarter of an hour


class DatabaseClock:
    """Converts between Unix time and DATETIME values, using one database's UTC offset."""

    def __init__(self, dialect: Dialect) -> None:
        self._time_query = text(_CURRENT_TIME_SQL_BY_DIALECT[dialect_family(dialect)])
        self._utc_offset_s = 0  # seconds east of UTC
        self.uses_local_time = False  # True: DATETIME values use this machine's local time

    def fetch_server_time(self, connection: Connection) -> int:
        """Return the database server's current time in Unix seconds, and store its UTC offset."""
        now, offset = connection.execute(self._time_query).one()
        self._utc_offset_s = offset or 0
        return int(now)

    def to_datetime_string(self, seconds: int) -> str:
        """Format a Unix time as a DATETIME string."""
        if self.uses_local_time:
            return _format_datetime(seconds + time.localtime(seconds).tm_gmtoff)
        return _format_datetime(seconds + self._utc_offset_s)

    def to_unix_time(self, value: Any) -> int:
        """Convert a DATETIME to Unix time. Return 0 if invalid, such as MySQL's 0000-00-00."""
        seconds = _parse_datetime(value)
        if seconds and self.uses_local_time:
            # inexact for some hours around a daylight saving change
            return seconds - time.localtime(seconds).tm_gmtoff
        return seconds - self._utc_offset_s if seconds else 0


def make_past_time_formatter(connection: Connection) -> Callable[[int], str]:
    """Return a function that formats a Unix time as a DATETIME, with the database's UTC offset of that time."""
    query = text(_PAST_OFFSET_SQL_BY_DIALECT[dialect_family(connection.dialect)])

    @cache
    def fetch_offset(seconds: int) -> int:
        return int(connection.execute(query, {"utc": _format_datetime(seconds)}).scalar() or 0)

    return lambda seconds: _format_datetime(seconds + fetch_offset(seconds - seconds % _OFFSET_CHANGE_GRID_S))


@lru_cache(maxsize=4_096)
def _format_datetime(seconds: int) -> str:
    timestamp = datetime(1970, 1, 1) + timedelta(seconds=seconds)
    return timestamp.isoformat(" ")


@lru_cache(maxsize=4_096)
def _parse_datetime(value: Any) -> int:
    try:
        if isinstance(value, str):
            value = datetime.fromisoformat(value)
        return int(value.replace(tzinfo=UTC).timestamp())
    except (ValueError, AttributeError, OverflowError, OSError, TypeError):
        return 0
