"""The cancellable timers."""

import random
import sys
from functools import partial

import pytest

from proxy.transaction.timer_heap import TimerHeap
from proxy.transaction.timers import Timers


@pytest.mark.parametrize("seed", range(3))
def test_timers_fire_in_order_unless_cancelled(seed):
    rng, timers, fired, running, now = random.Random(seed), Timers(), [], {}, 0.0
    heap = TimerHeap(timers)
    for number in range(1_000):
        running[number] = heap.call_later(now, rng.choice([0, 1, rng.uniform(0, 60)]), partial(fired.append, number))
        if rng.random() < 0.6:
            running.pop(rng.choice([*running])).cancel()
        assert (len(heap), len(timers)) == (len(running), bool(running))
        assert timers.next_deadline() == min((timer.deadline for timer in running.values()), default=None)
        now += rng.choice([0, rng.uniform(0, 0.2)])
        due = sorted((timer.deadline, key) for key, timer in running.items() if timer.deadline <= now)
        assert (timers.fire_due(now), fired) == (len(due), [key for _, key in due])
        while fired:
            running.pop(fired.pop()).cancel()  # too late, and without effect


def test_cancelled_timers_release_their_callback_and_do_not_pile_up():
    heap, callback = TimerHeap(Timers()), partial(print)
    heap.call_later(0.0, 1.0, list)
    references, objects = sys.getrefcount(callback), sys.getallocatedblocks()
    for _ in range(10_000):
        heap.call_later(0.0, 3_600.0, callback).cancel()
    assert sys.getrefcount(callback) == references
    assert sys.getallocatedblocks() < objects + 1_000


def test_failing_timer_loses_no_other():
    timers, fired = Timers(), []
    heap = TimerHeap(timers)
    heap.call_later(0.0, 1.0, fired.pop)
    heap.call_later(0.0, 1.0, partial(fired.append, 2))
    with pytest.raises(IndexError):
        timers.fire_due(1.0)
    assert (timers.fire_due(1.0), fired, timers.next_wakeup_time()) == (1, [2], float("inf"))
