"""The calls that wait for their start in a task process. The workers limit them to `[tasks] at_once` each."""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

Call = TypeVar("Call")


class CallBacklog(Generic[Call]):
    """A queue that serves the newest call first once the oldest has used up half of its time.

    Under sustained overload, first come, first served would start each call just before its timeout, and finish none.
    """

    def __init__(self, timeout_s: float) -> None:
        self._min_remaining_s = timeout_s / 2
        self._calls: deque[tuple[float, Call]] = deque()

    def __len__(self) -> int:
        return len(self._calls)

    def add(self, deadline: float, call: Call) -> None:
        """Append a call that times out at `deadline`."""
        self._calls.append((deadline, call))

    def pop_next(self, now: float) -> tuple[float, Call]:
        """Remove the call that should start next, and return it after its deadline."""
        is_overloaded = self._calls[0][0] - now < self._min_remaining_s
        return self._calls.pop() if is_overloaded else self._calls.popleft()

    def pop_expired(self, now: float) -> list[Call]:
        """Remove and return the oldest calls, as far as they have timed out."""
        expired = []
        while self._calls and self._calls[0][0] <= now:
            expired.append(self._calls.popleft()[1])
        return expired
