"""A worker's timers, with one FIFO queue per duration so that starting and firing are O(1).

Timers of the same duration fire in the order they were started, so the earliest deadline is at the
head of one of a few queues. Timers are never cancelled; see rule 3 in states.py. For a timer of any
other duration, or one that can be cancelled, use timer_heap.py.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

import cython

if not cython.compiled:

    def prefetch_item(items: list[TimerOwner | None], index: int) -> None:
        """Prefetch the object at an index into the CPU cache. Does nothing in pure Python."""


# in timers; a timer's owner has usually left the CPU cache by the time it fires
_TIMERS_TO_PREFETCH_AHEAD = 4
NO_DEADLINE = float("inf")
_TIMERS_PER_BLOCK = 128
# A queue that has just fired may wait this share of its duration, to fire its next timers together.
_TIMER_BATCHING_DELAY_FRACTION = 0.02
_MAX_BATCHING_DELAY_S = 0.2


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


class TimerQueueChunk:
    """Storage for consecutive timers of one queue, so that starting a timer allocates nothing."""

    def __init__(self) -> None:
        self.timer_owners: list[TimerOwner | None] = [None] * _TIMERS_PER_BLOCK
        if not cython.compiled:
            self.deadlines, self.timer_ids = [0.0] * _TIMERS_PER_BLOCK, [0] * _TIMERS_PER_BLOCK
        # the range of the timers that have not fired yet
        self.first_pending_index = self.next_free_index = 0


class TimerQueue:
    """A FIFO queue of the timers that have the same duration."""

    def __init__(self, duration: float) -> None:
        self.duration = duration
        self.oldest_block = self.newest_block = TimerQueueChunk()
        self.blocks_after_oldest: deque[TimerQueueChunk] = deque()
        self.first_deadline = NO_DEADLINE
        self.batching_delay_s = min(duration * _TIMER_BATCHING_DELAY_FRACTION, _MAX_BATCHING_DELAY_S)
        self.last_fired_at = -NO_DEADLINE

    @cython.boundscheck(False)  # type: ignore[untyped-decorator]
    @cython.wraparound(False)  # type: ignore[untyped-decorator]
    def start(self, deadline: float, owner: TimerOwner, timer: int) -> int:
        """Schedule `owner.on_timer(timer, now)` for `deadline`."""
        block = self.newest_block
        if block.next_free_index == _TIMERS_PER_BLOCK:
            block = TimerQueueChunk()
            self.blocks_after_oldest.append(block)
            self.newest_block = block
        block.timer_owners[block.next_free_index] = owner
        block.deadlines[block.next_free_index] = deadline
        block.timer_ids[block.next_free_index] = timer
        block.next_free_index += 1
        if self.first_deadline == NO_DEADLINE:
            self.first_deadline = deadline
        return 0

    def replace_timer(self, deadline: float, owner: TimerOwner) -> None:
        """Replace the only timer of a queue from `Timers.add_alarm_queue`. An infinite deadline only removes it."""
        if self.first_deadline != NO_DEADLINE:
            self._remove_first()
        if deadline != NO_DEADLINE:
            self.start(deadline, owner, 0)

    def fire_due(self, now: float) -> int:
        """Fire the timers that have expired, and return their number.

        If a callback raises an exception, only that timer is lost; the others stay queued.
        """
        fired = 0
        while self.first_deadline <= now:
            block = self.oldest_block
            index = block.first_pending_index
            owner, timer = block.timer_owners[index], block.timer_ids[index]
            if index + _TIMERS_TO_PREFETCH_AHEAD < block.next_free_index:
                prefetch_item(block.timer_owners, index + _TIMERS_TO_PREFETCH_AHEAD)
            self._remove_first()
            assert owner is not None
            owner.on_timer(timer, now)
            fired += 1
        self.last_fired_at = now
        return fired

    @cython.boundscheck(False)  # type: ignore[untyped-decorator]
    @cython.wraparound(False)  # type: ignore[untyped-decorator]
    def _remove_first(self) -> None:
        block = self.oldest_block
        block.timer_owners[block.first_pending_index] = None
        block.first_pending_index += 1
        if block.first_pending_index == block.next_free_index:
            if block is self.newest_block:
                block.first_pending_index = block.next_free_index = 0
                self.first_deadline = NO_DEADLINE
                return
            block = self.oldest_block = self.blocks_after_oldest.popleft()
        self.first_deadline = block.deadlines[block.first_pending_index]

    def __len__(self) -> int:
        return (
            len(self.blocks_after_oldest) * _TIMERS_PER_BLOCK
            + self.newest_block.next_free_index
            - self.oldest_block.first_pending_index
        )


class Timers:
    """The timer queues of one process.

    This class reads no clock. The calling code passes in the current monotonic time as `now`.
    """

    def __init__(self) -> None:
        self._queues: list[TimerQueue] = []

    def start(self, now: float, duration: float, owner: TimerOwner, timer: int) -> None:
        """Call `owner.on_timer(timer, …)` once `duration` seconds have passed."""
        self.get_queue_for_duration(duration).start(now + duration, owner, timer)

    def get_queue_for_duration(self, duration: float) -> TimerQueue:
        """Return the queue for timers of this duration, creating it if needed."""
        for queue in self._queues:
            if queue.duration == duration:
                return queue
        queue = TimerQueue(duration)
        self._queues.append(queue)
        return queue

    def add_alarm_queue(self) -> TimerQueue:
        """Return a new queue that `start` never uses, for a single timer whose deadline moves."""
        queue = TimerQueue(-1.0)
        self._queues.append(queue)
        return queue

    def next_deadline(self) -> float | None:
        """Return the earliest deadline of all timers, or None if there are none."""
        earliest = NO_DEADLINE
        for queue in self._queues:
            earliest = min(earliest, queue.first_deadline)
        return None if earliest == NO_DEADLINE else earliest

    def next_wakeup_time(self) -> float:
        """Return when the event loop should next call `fire_due`, or infinity if no timer runs.

        This is normally the earliest deadline. However, a timer queue that has just fired waits at
        least its `batching_delay_s` before it fires again. Timers that expire close together thus
        share one wake-up, while an isolated timer fires on time.
        """
        earliest = NO_DEADLINE
        for queue in self._queues:
            earliest = min(earliest, max(queue.first_deadline, queue.last_fired_at + queue.batching_delay_s))
        return earliest

    def fire_due(self, now: float) -> int:
        """Fire all due timers and return their number."""
        fired = 0
        for queue in self._queues:  # a callback may add a queue
            if queue.first_deadline <= now:
                fired += queue.fire_due(now)
        return fired

    def __len__(self) -> int:
        return sum(len(queue) for queue in self._queues)
