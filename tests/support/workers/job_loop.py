"""The part of a worker and its event loop that runs jobs, on a simulated clock."""

from __future__ import annotations

from types import SimpleNamespace

from proxy.core.call_jobs import JobRunner
from proxy.transaction.timer_heap import TimerHeap
from proxy.transaction.timers import Timers


class JobLoop:
    """Each iteration fires the timers and runs at most one slice."""

    def __init__(self) -> None:
        self.now, self.slices = 0.0, []
        self.transaction_layer = SimpleNamespace(timers=Timers())
        self.features = {TimerHeap: TimerHeap(self.transaction_layer.timers)}
        self.features[JobRunner] = JobRunner(self)
        self.features[JobRunner].call_soon = self.slices.append

    def run(self, seconds: float, iteration_s: float = 0.001) -> None:
        for _ in range(round(seconds / iteration_s)):
            self.now += iteration_s
            self.transaction_layer.timers.fire_due(self.now)
            if self.slices:
                self.slices.pop()()
