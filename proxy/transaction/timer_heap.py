"""Timers of any duration that can be cancelled. Those of the message path are cheaper; see timers.py."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from math import inf

from proxy.transaction.timers import TimerOwner, Timers


class Timer:
    """A timer of `TimerHeap.call_later`."""

    __slots__ = ("_heap", "callback", "deadline")

    def __init__(self, heap: TimerHeap, deadline: float, callback: Callable[[], object]) -> None:
        self._heap = heap
        self.deadline = deadline
        self.callback: Callable[[], object] | None = callback  # None once the timer has fired or been cancelled

    def cancel(self) -> None:
        """Stop the timer, and release its callback. Do nothing if it has already fired or been cancelled."""
        if self.callback is not None:
            self.callback = None
            self._heap.on_timer_removed()


class TimerHeap(TimerOwner):
    """One worker's cancellable timers. Those with the same deadline fire in the order they were started.

    The earliest one is the only timer of a queue in `timers`, so the event loop fires both kinds alike.
    """

    def __init__(self, timers: Timers) -> None:
        self._alarm = timers.add_alarm_queue()
        self._alarm_at = inf
        self._entries: list[tuple[float, int, Timer]] = []  # also of cancelled timers, but never at the top
        self._running_count = 0
        self._started_count = 0

    def __len__(self) -> int:
        return self._running_count

    def call_later(self, now: float, delay_s: float, callback: Callable[[], object]) -> Timer:
        """Call `callback()` after `delay_s` seconds, unless the returned timer is cancelled."""
        timer = Timer(self, now + delay_s, callback)
        self._started_count += 1
        self._running_count += 1
        heappush(self._entries, (timer.deadline, self._started_count, timer))
        if timer.deadline < self._alarm_at:
            self._set_alarm(timer.deadline)
        return timer

    def on_timer_removed(self) -> None:
        """Find the next deadline. Drop the cancelled timers once they are the majority, which limits the heap."""
        self._running_count -= 1
        if len(self._entries) > 2 * self._running_count:
            self._entries = [entry for entry in self._entries if entry[2].callback is not None]
            heapify(self._entries)
        entries = self._entries
        while entries and entries[0][2].callback is None:
            heappop(entries)
        deadline = entries[0][0] if entries else inf
        if deadline != self._alarm_at:
            self._set_alarm(deadline)

    def on_timer(self, timer: int, now: float) -> None:
        """Fire the earliest timer. The alarm for the next one is set first, so an exception cannot lose that."""
        self._alarm_at = inf
        earliest = self._entries[0][2]
        callback = earliest.callback
        earliest.cancel()
        assert callback is not None
        callback()

    def _set_alarm(self, deadline: float) -> None:
        self._alarm_at = deadline
        self._alarm.replace_timer(deadline, self)
