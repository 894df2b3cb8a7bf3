"""What may be away: whether it may be asked now, and how it is found out that it is back."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from typing import Final

from workers.runtime.logs import Log

FIRST_DELAY_S: Final = 0.25
LONGEST_DELAY_S: Final = 5.0
STREAK_S: Final = 60.0  # failures this near to each other are one trouble, whatever was between


class Unavailable(Exception):
    """The database cannot be asked now; the breaker knows until when."""


class Breaker:
    """Whether a database may be asked, and when one that failed is tried again.

    Closed: asked. Open: left alone until a moment that moves away with every failed try.
    """

    def __init__(self, uniform: Callable[[], float]) -> None:
        self._uniform = uniform  # 0 to 1: nodes that lost one database must not come back as one
        self.failures = 0
        self.streak = 0
        self.failed_at = 0.0
        self.retry_at = 0.0
        self.allowed = True  # what the operator says (db_set)

    def may_try(self, now: float) -> bool:
        """Whether the database may be asked at all now."""
        return self.allowed and (self.failures == 0 or now >= self.retry_at)

    def succeeded(self) -> None:
        """It answered."""
        self.failures = 0

    def failed(self, now: float) -> None:
        """It could not be reached, or could not serve anybody."""
        self.streak = self.streak + 1 if now - self.failed_at < STREAK_S else 1
        delay = min(LONGEST_DELAY_S, FIRST_DELAY_S * 2.0 ** min(self.streak - 1, 10))
        self.failures += 1
        self.failed_at = now
        self.retry_at = now + delay * (0.5 + self._uniform() / 2)

    def try_again(self) -> None:
        """Forget when it failed last (`db_set ... ignore_retries`)."""
        self.retry_at = 0.0


class Reachable:
    """A database of any kind, by the name that may be shown. The kinds say how to `knock`."""

    def __init__(self, name: str, log: Log) -> None:
        self.name = name
        self.log = log
        self.breaker = Breaker(random.random)
        self.last_error = ""
        self.repeated = 0  # what lost against somebody else, and was done again
        self._is_told = False  # that it is away
        self._takes_no_changes = False  # which is why it is
        self._probe: bool | None = None  # None: not under way; False: it is; True: it succeeded

    def knock(self) -> str:
        """Try it on a connection of its own, in a thread; what went wrong, if anything."""
        raise NotImplementedError

    def drop_connection(self) -> None:
        """Let go of the connection: the next work makes another."""
        raise NotImplementedError

    def is_well(self) -> bool:
        """Whether it may be asked: one that was away is first tried by a thread beside us."""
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
        """It answers, and cannot be worked with all the same."""
        self.last_error = error
        self.went_away(changing=True)

    def answered(self, changed: bool = False) -> None:
        """It has done what it was asked, or `changed` something.

        One that refuses changes, such as a full or read-only one, is not back when it can be read.
        """
        if self._is_told and (changed or not self._takes_no_changes):
            self.log.notice("database is back", database=self.name)
            self._is_told = self._takes_no_changes = False
        self.breaker.succeeded()
        self._probe = None

    def went_away(self, changing: bool = False) -> None:
        """It could not: `last_error` says why. It was `changing` something, or only asked."""
        self._takes_no_changes |= changing
        if not self._is_told:
            self._is_told = True
            self.log.error("database is away", database=self.name, error=self.last_error)
        self.drop_connection()
        self._probe = None
        self.breaker.failed(time.monotonic())

    def close(self) -> None:
        """Let go of everything."""
        self.drop_connection()
