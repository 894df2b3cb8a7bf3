"""Futures for policies: a `Pending` completes once, at the latest at its deadline.

A worker never blocks; only the policy coroutine is suspended by `await`. Calling `finish` resumes
it immediately. A `Pending` that misses its deadline completes with LATE.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Protocol

from proxy.limits.bounds import PENDING_SECONDS, PENDINGS
from proxy.limits.counters import PENDINGS_LATE, PENDINGS_REFUSED
from proxy.shm.process_table import Counters
from proxy.transaction.timers import Timed, Timers


class Late:
    """The result of an operation that timed out or could not be started; always false."""

    def __bool__(self) -> bool:
        return False


LATE = Late()
QUICK_SECONDS = 10.0  # shorter deadlines are rounded to tenths of a second


class Waiter(Protocol):
    """The interface of an object that awaits a `Pending`."""

    def resume(self, pending: Pending) -> None:
        """Continue now that `pending` has completed."""


class Pending(Timed):
    """A future that a policy can await; `under_way` is True while its completion is expected."""

    def __init__(self) -> None:
        self.promise()

    def promise(self) -> None:
        """Initialise the state; subclasses call this directly because `super()` is slow."""
        self.under_way = False
        self.done = False
        self.result: Any = None
        self.waiter: Waiter | None = None
        self.queue: Pendings | None = None

    def __await__(self) -> Generator[Pending, None, Any]:
        if not self.done:
            yield self
        return self.outcome()

    def outcome(self) -> Any:
        """Return the value of the `await` expression."""
        return self.result

    def finish(self, result: Any) -> None:
        """Set the result and resume the waiter; later calls are ignored."""
        if self.done:
            return
        self.done = True
        self.under_way = False
        self.result = result
        queue = self.queue
        self.queue = None
        if queue is not None:
            queue.left()
        waiter = self.waiter
        self.waiter = None
        if waiter is not None:
            waiter.resume(self)

    def fire(self, timer: int, now: float) -> None:
        """Complete with LATE because the deadline has passed."""
        if not self.done:
            queue = self.queue
            if queue is not None:
                queue.too_late()
            self.finish(LATE)


class Pendings:
    """One worker's pending operations, limited in number and duration."""

    def __init__(self, timers: Timers, counters: Counters) -> None:
        self.timers = timers
        self.counters = counters
        self.open = 0

    def begin(self, pending: Pending, seconds: float, now: float) -> bool:
        """Start a deadline for `pending`; if too many are pending, finish it and return False.

        The duration is rounded, because the timers keep one queue per distinct duration.
        """
        if self.open >= PENDINGS:
            self.counters.add(PENDINGS_REFUSED, 1)
            pending.finish(LATE)
            return False
        self.open += 1
        pending.under_way = True
        pending.queue = self
        self.timers.start(now, rounded(seconds), pending, 0)
        return True

    def left(self) -> None:
        """Count one pending operation as finished."""
        self.open -= 1

    def too_late(self) -> None:
        """Count one pending operation as timed out."""
        self.counters.add(PENDINGS_LATE, 1)


def rounded(seconds: float) -> float:
    """Round a timeout to tenths of a second below QUICK_SECONDS, else to whole seconds."""
    if seconds >= PENDING_SECONDS:
        return float(PENDING_SECONDS)
    if seconds < QUICK_SECONDS:
        return max(1, round(seconds * 10)) / 10
    return float(round(seconds))
