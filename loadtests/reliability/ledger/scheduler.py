"""Timers for the simulated user agents, driven by a real or a simulated clock."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count
from math import inf


class Scheduler:
    """A queue of timed actions. Actions with the same time run in the order of their creation."""

    def __init__(self) -> None:
        self.now = 0.0
        self._queue: list[tuple[float, int, Callable[..., object], tuple[object, ...]]] = []
        self._tie_break_counter = count()

    @property
    def next_due_time(self) -> float:
        """The time of the earliest action; infinity if there is none."""
        return self._queue[0][0] if self._queue else inf

    def call_at(self, time: float, action: Callable[..., object], *arguments: object) -> None:
        """Run an action at the given time."""
        heapq.heappush(self._queue, (time, next(self._tie_break_counter), action, arguments))

    def call_later(self, delay_s: float, action: Callable[..., object], *arguments: object) -> None:
        """Run an action after a delay."""
        heapq.heappush(self._queue, (self.now + delay_s, next(self._tie_break_counter), action, arguments))

    def run_until(self, end: float) -> None:
        """Run the actions that are due up to the time `end`, and advance the clock to it."""
        queue = self._queue
        while queue and queue[0][0] <= end:
            time, _, action, arguments = heapq.heappop(queue)
            self.now = max(self.now, time)
            action(*arguments)
        self.now = max(self.now, end)
