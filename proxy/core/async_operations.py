"""Futures for policies: an `AsyncOperation` completes once, at the latest at its deadline.

A worker never blocks; only the policy coroutine is suspended by `await`. Calling `finish` resumes
it immediately. An `AsyncOperation` that misses its deadline completes with `TIMED_OUT`.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Protocol

import cython

from proxy.limits.bounds import MAX_PENDING_POLICY_LOOKUPS, MAX_POLICY_LOOKUP_SECONDS
from proxy.limits.counters import ASYNC_LOOKUP_TIMEOUTS, ASYNC_LOOKUPS_REJECTED
from proxy.shm.process_table import Counters
from proxy.transaction.timers import TimerOwner, Timers


class TimedOutResult:
    """The result of an asynchronous operation that timed out or could not be started. It is falsy."""

    def __bool__(self) -> bool:
        return False


TIMED_OUT = TimedOutResult()
_MAX_TIMEOUT_ROUNDED_TO_TENTHS_S = 10.0  # shorter deadlines are rounded to tenths of a second


class AsyncOperationWaiter(Protocol):
    """Interface of an object that is resumed when an asynchronous operation completes."""

    def resume(self, operation: AsyncOperation) -> None:
        """Continue the suspended work, because the awaited operation has completed."""


class AsyncOperation(TimerOwner):
    """The future result of an asynchronous operation, which a policy can await.

    `is_operation_running` is True while the operation is running and is expected to complete.
    """

    def __init__(self) -> None:
        self.init_fields()

    def init_fields(self) -> None:
        """Initialise the operation as not yet started. Subclasses call this instead of
        `super().__init__`, which is slow in compiled code.
        """
        self.is_operation_running = False
        self.is_done = False
        self.result: Any = None
        self.waiter: AsyncOperationWaiter | None = None
        self.operation_tracker: RunningAsyncOperations | None = None

    def __await__(self) -> Generator[AsyncOperation, None, Any]:
        if not self.is_done:
            yield self
        return self.outcome()

    def outcome(self) -> Any:
        """Return the operation's result, which is the value of awaiting this object."""
        return self.result

    def finish(self, result: Any) -> None:
        """Complete the operation with `result`, and resume the coroutine that awaits it. Later calls are ignored."""
        if self.is_done:
            return
        self.is_done = True
        self.is_operation_running = False
        self.result = result
        tracker = self.operation_tracker
        self.operation_tracker = None
        if tracker is not None:
            tracker.on_operation_finished()
        waiter = self.waiter
        self.waiter = None
        if waiter is not None:
            waiter.resume(self)

    def on_timer(self, timer: int, now: float) -> None:
        """Complete the operation with the result `TIMED_OUT`, because its deadline has passed."""
        if not self.is_done:
            tracker = self.operation_tracker
            if tracker is not None:
                tracker.on_operation_timed_out()
            self.finish(TIMED_OUT)


class RunningAsyncOperations:
    """The asynchronous operations, such as lookups, that one worker's policies are waiting for.

    The class limits how many may be pending and gives each a timeout.
    """

    def __init__(self, timers: Timers, counters: Counters) -> None:
        self.timers = timers
        self.counters = counters
        self.count = 0

    def try_add_with_timeout(self, operation: AsyncOperation, timeout_s: float, now: float) -> bool:
        """Register an asynchronous operation, and let it time out after about `timeout_s` seconds.

        Return False if too many operations are pending already; `operation` then completes at once
        as timed out. The timeout is rounded with `rounded_timeout_s`, because each distinct
        duration needs its own timer queue.
        """
        if self.count >= MAX_PENDING_POLICY_LOOKUPS:
            self.counters.add(ASYNC_LOOKUPS_REJECTED, 1)
            operation.finish(TIMED_OUT)
            return False
        self.count += 1
        operation.is_operation_running = True
        operation.operation_tracker = self
        self.timers.start(now, rounded_timeout_s(timeout_s), operation, 0)
        return True

    def on_operation_finished(self) -> None:
        """Decrease the number of pending asynchronous operations, because one has finished."""
        self.count -= 1

    def on_operation_timed_out(self) -> None:
        """Increase the metric of asynchronous operations, such as lookups, that have timed out."""
        self.counters.add(ASYNC_LOOKUP_TIMEOUTS, 1)


def rounded_timeout_s(seconds: float) -> float:
    """Round a timeout to tenths of a second if it is short, and to whole seconds otherwise."""
    if seconds >= MAX_POLICY_LOOKUP_SECONDS:
        return float(MAX_POLICY_LOOKUP_SECONDS)
    if seconds >= 1 and seconds == cython.cast(cython.int, seconds):  # `round` is slow
        return float(seconds)
    if seconds < _MAX_TIMEOUT_ROUNDED_TO_TENTHS_S:
        return max(1, round(seconds * 10)) / 10
    return float(round(seconds))
