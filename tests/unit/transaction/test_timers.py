"""The timer queues."""

from __future__ import annotations

import sys

import pytest

from proxy.transaction.timers import TimerOwner, Timers


class Recorder(TimerOwner):
    """Records the IDs of its expired timers, and raises for negative ones."""

    def __init__(self) -> None:
        self.fired: list[int] = []

    def on_timer(self, timer: int, now: float) -> None:
        if timer < 0:
            raise RuntimeError("timer failed")
        self.fired.append(timer)


@pytest.mark.parametrize("count", [1, 127, 128, 129, 256, 1_000])
def test_timers_fire_in_order_and_release_their_owner(count):
    timers, owner = Timers(), Recorder()
    references = sys.getrefcount(owner)
    for _ in range(2):  # the second round uses the emptied queue
        owner.fired.clear()
        for number in range(count):
            timers.start(number, 5.0, owner, number)
        for number in range(count):
            assert (len(timers), timers.next_deadline()) == (count - number, number + 5.0)
            assert timers.fire_due(number + 5.0) == 1
        assert owner.fired == list(range(count))
        assert (len(timers), timers.next_deadline()) == (0, None)
        assert sys.getrefcount(owner) == references


def test_failing_timer_loses_no_other():
    timers, owner = Timers(), Recorder()
    for number in (1, -1, 2):
        timers.start(0.0, 1.0, owner, number)
    with pytest.raises(RuntimeError):
        timers.fire_due(1.0)
    assert timers.next_wakeup_time() <= 1.0
    timers.fire_due(1.0)
    assert owner.fired == [1, 2]


@pytest.mark.parametrize(("duration", "slack"), [(0.5, 0.01), (5.0, 0.1), (32.0, 0.2)])
def test_dense_timers_are_batched_and_a_single_one_is_on_time(duration, slack):
    timers, owner = Timers(), Recorder()
    for now in (0.0, 0.001, 0.002, 1.0):
        timers.start(now, duration, owner, 0)
    batches = []
    while len(timers):
        now = timers.next_wakeup_time()
        batches += [now - duration, timers.fire_due(now)]
    assert batches == pytest.approx([0.0, 1, slack, 2, 1.0, 1])
