"""Circuit breaker and recovery probing for databases that can go down."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from typing import Final

from workers.runtime.logs import Log

FIRST_DELAY_S: Final = 0.25
LONGEST_DELAY_S: Final = 5.0
STREAK_S: Final = 60.0  # failures this close together extend one backoff, despite successes between


class Unavailable(Exception):
    """The database cannot be used now. Its circuit breaker schedules the next attempt."""


class Breaker:
    """A circuit breaker that decides whether a database may be used and when to retry it.

    Closed: the database is used. Open: it is left alone for a delay that grows with each failed
    attempt.
    """

    def __init__(self, uniform: Callable[[], float]) -> None:
        self._uniform = uniform  # jitter from 0 to 1, so that nodes do not all reconnect at once
        self.failures = 0
        self.streak = 0
        self.failed_at = 0.0
        self.retry_at = 0.0
        self.allowed = True  # set by the operator with db_set

    def may_try(self, now: float) -> bool:
        """Return True if the database is allowed and is either up or due for a retry."""
        return self.allowed and (self.failures == 0 or now >= self.retry_at)

    def succeeded(self) -> None:
        """Record a successful operation, which closes the breaker."""
        self.failures = 0

    def failed(self, now: float) -> None:
        """Record a failure and schedule the next attempt with exponential backoff."""
        self.streak = self.streak + 1 if now - self.failed_at < STREAK_S else 1
        delay = min(LONGEST_DELAY_S, FIRST_DELAY_S * 2.0 ** min(self.streak - 1, 10))
        self.failures += 1
        self.failed_at = now
        self.retry_at = now + delay * (0.5 + self._uniform() / 2)

    def try_again(self) -> None:
        """Allow an immediate retry (`db_set ... ignore_retries`)."""
        self.retry_at = 0.0


class Reachable:
    """Base class for a database of any kind, with a circuit breaker and recovery probe.

    `name` is safe to log. Subclasses implement `Reachable.knock`.
    """

    def __init__(self, name: str, log: Log) -> None:
        self.name = name
        self.log = log
        self.breaker = Breaker(random.random)
        self.last_error = ""
        self.repeated = 0  # operations retried after a conflict
        self._is_told = False  # whether the outage has been logged
        self._takes_no_changes = False  # whether a failed write caused the outage
        # None: no probe; False: probe running; True: probe succeeded
        self._probe: bool | None = None

    def knock(self) -> str:
        """Test the database on a separate connection. Return the error, or "" on success.

        This runs in a background thread.
        """
        raise NotImplementedError

    def drop_connection(self) -> None:
        """Close the connection. The next operation opens a new one."""
        raise NotImplementedError

    def is_well(self) -> bool:
        """Return True if the database may be used, starting a background probe if it was down."""
        if not self.breaker.failures or self._probe is True:
            return self.breaker.allowed
        if self._probe is None and self.breaker.may_try(time.monotonic()):
            self._probe = False
            threading.Thread(target=self._try_it, daemon=True).start()
        return False

    def _try_it(self) -> None:
        if error := self.knock():
            self.last_error = error
            self.breaker.failed(time.monotonic())
            self._probe = None
        else:
            self._probe = True

    def give_up(self, error: str) -> None:
        """Mark the database as down because it responds but is unusable."""
        self.last_error = error
        self.went_away(changing=True)

    def answered(self, changed: bool = False) -> None:
        """Record a successful operation. `changed` says whether it was a write.

        A database that rejects writes, such as a full or read-only one, is not reported as
        recovered after a mere read.
        """
        if self._is_told and (changed or not self._takes_no_changes):
            self.log.notice("database is up again", database=self.name)
            self._is_told = self._takes_no_changes = False
        self.breaker.succeeded()
        self._probe = None

    def went_away(self, changing: bool = False) -> None:
        """Record a failed operation, described by `last_error`, and open the breaker.

        `changing` says whether the operation was a write.
        """
        self._takes_no_changes |= changing
        if not self._is_told:
            self._is_told = True
            self.log.error("database is down", database=self.name, error=self.last_error)
        self.drop_connection()
        self._probe = None
        self.breaker.failed(time.monotonic())

    def close(self) -> None:
        """Close the connection and release all resources."""
        self.drop_connection()
