"""A worker's timers, with one FIFO queue per duration so that starting and firing are O(1).

Timers of the same duration fire in the order they were started, so the earliest deadline is at the
head of one of a few queues. Timers are never cancelled; see rule 3 in states.py.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Any

NEVER = float("inf")


@dataclass(frozen=True, slots=True)
class TimerConfig:
    """The base timer values of RFC 3261 table 4, in seconds."""

    t1: float = 0.5
    t2: float = 4.0
    t4: float = 5.0
    timer_c: float = 181.0  # §16.6 step 11: more than 3 minutes


class TimerOwner:
    """Base class of objects that receive timer callbacks."""

    def on_timer(self, timer: int, now: float) -> None:
        """Handle the expiry of the timer with ID `timer`."""


class TimerQueue:
    """A FIFO queue of the timers that have the same duration.

    Timers started in the same loop iteration share one deadline and one entry.
    """

    def __init__(self) -> None:
        # (deadline, [owner, timer, owner, timer, ...])
        self.entries: deque[tuple[float, list[Any]]] = deque()
        self.deadline = NEVER  # deadline of the newest entry
        self.first_deadline = NEVER  # of the oldest entry; read in every loop iteration
        self.newest_entry: list[Any] = []
        self.fired = 0  # list items of the first entry already processed

    def start(self, deadline: float, owner: TimerOwner, timer: int) -> None:
        """Schedule `owner.on_timer(timer, now)` for `deadline`."""
        if deadline != self.deadline:
            if self.deadline == NEVER:
                self.first_deadline = deadline
            self.deadline = deadline
            self.newest_entry = []
            self.entries.append((deadline, self.newest_entry))
        self.newest_entry.append(owner)
        self.newest_entry.append(timer)

    def fire_due(self, now: float) -> int:
        """Fire the timers that have expired, and return their number.

        If a callback raises an exception, only that timer is lost; the others stay queued.
        """
        fired = 0
        while self.first_deadline <= now:
            waiting = self.entries[0][1]
            while self.fired < len(waiting):
                at = self.fired
                self.fired = at + 2
                owner = waiting[at]
                owner.on_timer(waiting[at + 1], now)
                fired += 1
            self.entries.popleft()
            self.fired = 0
            if self.entries:
                self.first_deadline = self.entries[0][0]
            else:
                self.first_deadline = self.deadline = NEVER
                self.newest_entry = []  # drop the references to the timers' owners
        return fired

    def __len__(self) -> int:
        return (sum(len(waiting) for _, waiting in self.entries) - self.fired) // 2


class Timers:
    """The timer queues of one process, on a monotonic clock that the caller supplies."""

    def __init__(self) -> None:
        self._queues: dict[float, TimerQueue] = {}
        self._queue_list: list[TimerQueue] = []

    def start(self, now: float, duration: float, owner: TimerOwner, timer: int) -> None:
        """Call `owner.on_timer(timer, …)` once `duration` seconds have passed."""
        self.get_queue_for_duration(duration).start(now + duration, owner, timer)

    def get_queue_for_duration(self, duration: float) -> TimerQueue:
        """Return the queue for timers of this duration, creating it if needed."""
        queue = self._queues.get(duration)
        if queue is None:
            queue = self._queues[duration] = TimerQueue()
            self._queue_list.append(queue)
        return queue

    def next_deadline(self) -> float | None:
        """Return the earliest deadline of all timers, or None if there are none."""
        earliest = NEVER
        for queue in self._queue_list:
            earliest = min(earliest, queue.first_deadline)
        return None if earliest == NEVER else earliest

    def fire_due(self, now: float) -> int:
        """Fire all due timers and return their number."""
        fired = 0
        for queue in self._queue_list:  # a callback may add a queue
            if queue.first_deadline <= now:
                fired += queue.fire_due(now)
        return fired

    def __len__(self) -> int:
        return sum(len(queue) for queue in self._queue_list)
