"""Circuit breaker and recovery probing for databases that can go down."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from typing import Final

from workers.runtime.logs import Log

INITIAL_BACKOFF_S: Final = 0.25
_MAX_BACKOFF_S: Final = 5.0
_MAX_PROBE_INTERVAL_S: Final = 1.0
# failures this close together extend one backoff, despite successes between
_BACKOFF_RESET_AFTER_S: Final = 60.0


class DatabaseUnavailable(Exception):
    """The database cannot be used now. Its circuit breaker schedules the next attempt."""

    is_expected = False  # True: routine work causes this, so the node is not impaired


class DatabaseReadOnlyError(DatabaseUnavailable):
    """A write failed because the database server is a standby or is set to read-only. Nothing was
    written; queries still work.
    """


class DatabaseLocked(DatabaseUnavailable):
    """A write failed because another program holds SQLite's write lock. Nothing was written; queries still work."""

    def __init__(self, is_overdue: bool) -> None:
        super().__init__("another program holds the database's write lock")
        self.is_expected = not is_overdue


class CircuitBreaker:
    """A circuit breaker that decides whether a database may be used and when to retry it.

    Closed: the database is used. Open: it is left alone for a delay that grows with each failed
    attempt.
    """

    def __init__(self, random_float: Callable[[], float]) -> None:
        # jitter from 0 to 1, so that nodes do not all reconnect at once
        self._random_jitter = random_float
        self.consecutive_failure_count = 0
        self.failure_count_for_backoff = 0
        self.failed_at = 0.0
        self.retry_at = 0.0
        self.is_enabled = True  # set by the operator with db_set

    def allows_attempt(self, now: float) -> bool:
        """Return True if the database may be contacted now.

        The operator must not have disabled it, and it must either be up or have reached its retry
        time.
        """
        return self.is_enabled and (self.consecutive_failure_count == 0 or now >= self.retry_at)

    def record_success(self) -> None:
        """Record a successful operation, which closes the breaker."""
        self.consecutive_failure_count = 0

    def record_failure(self, now: float) -> None:
        """Record a failure and schedule the next attempt with exponential backoff."""
        self.failure_count_for_backoff = (
            self.failure_count_for_backoff + 1 if now - self.failed_at < _BACKOFF_RESET_AFTER_S else 1
        )
        delay = min(_MAX_BACKOFF_S, INITIAL_BACKOFF_S * 2.0 ** min(self.failure_count_for_backoff - 1, 10))
        self._schedule_retry(now, delay)

    def record_failed_probe(self, now: float) -> None:
        """Schedule the next probe. Unlike an operation, a probe blocks nothing, so it does not extend the backoff."""
        self._schedule_retry(now, min(_MAX_PROBE_INTERVAL_S, INITIAL_BACKOFF_S * (self.consecutive_failure_count + 1)))

    def _schedule_retry(self, now: float, delay: float) -> None:
        self.consecutive_failure_count += 1
        self.failed_at = now
        self.retry_at = now + delay * (0.5 + self._random_jitter() / 2)

    def reset_backoff(self) -> None:
        """Allow a failed database to be retried at once, as the `db_set` command's `ignore_retries` option requests."""
        self.retry_at = 0.0


class MonitoredDatabase:
    """Base class for a database of any kind, with a circuit breaker and recovery probe.

    `name` is safe to log. Subclasses implement `MonitoredDatabase.probe`.
    """

    def __init__(self, name: str, log: Log) -> None:
        self.name = name
        self.log = log
        self.breaker = CircuitBreaker(random.random)
        self.last_error = ""
        self.was_reached = False  # an operation or a probe has succeeded
        self.is_read_only = False  # result of the last role check
        self.conflict_retry_count = 0  # operations retried after a conflict
        self._is_outage_logged = False  # whether the outage has been logged
        self._has_write_failed_in_outage = False  # whether a failed write caused the outage
        # None: no probe; False: probe running; True: probe succeeded
        self._has_probe_succeeded: bool | None = None

    def probe(self) -> str:
        """Test the database on a separate connection. Return the error, or "" on success.

        This runs in a background thread.
        """
        raise NotImplementedError

    def drop_connection(self) -> None:
        """Close the connection. The next operation opens a new one."""
        raise NotImplementedError

    def is_available(self) -> bool:
        """Return True if the database is up and the operator has not disabled it.

        If it is down and a retry is due, this starts a connection test in a background thread.
        Calls return True again once that test has succeeded.
        """
        if not self.breaker.consecutive_failure_count or self._has_probe_succeeded is True:
            return self.breaker.is_enabled
        if self._has_probe_succeeded is None and self.breaker.allows_attempt(time.monotonic()):
            self._has_probe_succeeded = False
            threading.Thread(target=self._run_probe, daemon=True).start()
        return False

    def is_writable(self) -> bool:
        """Return True if the database is available and accepts writes."""
        return self.is_available()

    def _run_probe(self) -> None:
        try:
            error = self.probe()
        except Exception as exception:  # noqa: BLE001 - or there would be no further probe
            error = repr(exception)
        if error:
            self.last_error = error
            self.breaker.record_failed_probe(time.monotonic())
            self._has_probe_succeeded = None
        else:
            self._has_probe_succeeded = self.was_reached = True

    def mark_unusable(self, error: str) -> None:
        """Treat the database as down although it responds, as when its schema is wrong."""
        self.last_error = error
        self.on_failure(is_write=True)

    def on_success(self, is_write: bool = False) -> None:
        """Record a successful database operation; `is_write` is True if it was a write.

        A database that rejects writes, such as a full or read-only one, is not reported as
        recovered after a mere read.
        """
        if self._is_outage_logged and (is_write or not self._has_write_failed_in_outage):
            self.log.notice("database is up again", database=self.name)
            self._is_outage_logged = self._has_write_failed_in_outage = False
        self.breaker.record_success()
        self.was_reached = True
        self._has_probe_succeeded = None

    def on_failure(self, is_write: bool = False) -> None:
        """Record a failed operation, described by `last_error`, and open the breaker.

        `is_write` says whether the operation was a write.
        """
        self._has_write_failed_in_outage |= is_write
        if not self._is_outage_logged:
            self._is_outage_logged = True
            self.log.error("database is down", database=self.name, error=self.last_error)
        self.drop_connection()
        self._has_probe_succeeded = None
        self.breaker.record_failure(time.monotonic())

    def close(self) -> None:
        """Close the connection and release all resources."""
        self.drop_connection()
