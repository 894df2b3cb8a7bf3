"""SQLite's one write lock, which an import or another program may hold for long. Queries work meanwhile."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from math import inf
from typing import Any, Final

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import OperationalError

BUSY_TIMEOUT_MS: Final = 1_000
_BUSY_TIMEOUT_WHILE_HELD_MS: Final = 50  # so that writes do not keep queries waiting
_RETRIED_WITHIN_S: Final = 10.0  # a failure that is older says nothing about the lock
MAX_HARMLESS_HOLD_S: Final = 120.0  # more than the import of a million users needs
_BEGIN_KEY: Final = "sipherd_begin"
_TIMEOUT_KEY: Final = "sipherd_busy_timeout"


def begin_transaction(connection: Connection) -> None:
    """Begin a transaction of a writing connection, with the write lock unless `WriteLockWatch` has deferred that."""
    connection.exec_driver_sql(connection.info.get(_BEGIN_KEY, "BEGIN IMMEDIATE"))


def wait_for_write_lock(engine: Engine, on_wait: Callable[[], None]) -> None:
    """Make an SQLite engine's transactions wait for the lock as long as an import can hold it.

    `on_wait` is called once if a transaction has to wait. SQLite's own wait stays short, because Ctrl-C cannot end it.
    """

    def begin(connection: Connection) -> None:
        deadline, is_waiting = time.monotonic() + MAX_HARMLESS_HOLD_S, False
        while True:
            try:
                begin_transaction(connection)
            except OperationalError as error:
                is_busy = getattr(error.orig, "sqlite_errorcode", 0) == sqlite3.SQLITE_BUSY
                if not is_busy or time.monotonic() > deadline:
                    raise
            else:
                return
            if not is_waiting:
                is_waiting = True
                on_wait()

    event.remove(engine, "begin", begin_transaction)
    event.listen(engine, "begin", begin)


class WriteLockWatch:
    """One connection's record of another program's hold on the write lock."""

    def __init__(self) -> None:
        self._first_failure_at = self._last_failure_at = -inf

    def prepare(self, connection: Connection, is_retry: bool, now: float) -> None:
        """Set how the next transaction gets the lock.

        A first attempt takes it only at its first write. That fails at once if the data that it has read is outdated,
        so a retry takes it at the start.
        """
        connection.info[_BEGIN_KEY] = "BEGIN IMMEDIATE" if is_retry else "BEGIN"
        timeout_ms = _BUSY_TIMEOUT_WHILE_HELD_MS if self.is_held(now) else BUSY_TIMEOUT_MS
        if timeout_ms != connection.info.get(_TIMEOUT_KEY, BUSY_TIMEOUT_MS):
            driver: Any = connection.connection.driver_connection
            driver.execute(f"PRAGMA busy_timeout={timeout_ms}")
            connection.info[_TIMEOUT_KEY] = timeout_ms

    def is_held(self, now: float) -> bool:
        """Return True if the last write has failed for the lock, and only just."""
        return now < self._last_failure_at + _RETRIED_WITHIN_S

    def is_overdue(self, now: float) -> bool:
        """Return True if the lock has been held for so long that its holder has probably forgotten it."""
        return self.is_held(now) and now > self._first_failure_at + MAX_HARMLESS_HOLD_S

    def on_write_failed(self, now: float) -> bool:
        """Record that a write has not got the lock. Return True for the first such write in a row."""
        is_first = not self.is_held(now)
        if is_first:
            self._first_failure_at = now
        self._last_failure_at = now
        return is_first

    def on_written(self) -> None:
        """Record that a write has been committed."""
        self._last_failure_at = -inf
