"""The pace at which a worker handles the dialogs that a sweep has reported."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest

from proxy.transaction.timers import Timers
from workers.runtime.internal_messages import encode_keys
from workers.udp.due_dialogs import DueDialogs


class Worker:
    """The part of an event loop that runs timers and background work."""

    def __init__(self) -> None:
        self.now, self.worker, self.background_steps = 0.0, self, {}
        self.transaction_layer = SimpleNamespace(timers=Timers())
        self.handled: list[tuple[float, bytes]] = []
        self.due = DueDialogs(self, SimpleNamespace(prefetch=len), lambda key: self.handled.append((self.now, key)))

    def report(self, count: int, per_message: int = 64) -> list[bytes]:
        keys = [b"%d" % number for number in range(count)]
        for start in range(0, count, per_message):
            self.due.add_routine(encode_keys(keys[start : start + per_message]))
        return keys

    def run(self, seconds: float, iteration_s: float) -> None:
        for _ in range(round(seconds / iteration_s)):
            self.now += iteration_s
            self.transaction_layer.timers.fire_due(self.now)
            if (step := self.background_steps.pop(self.due, None)) and step():
                self.background_steps[self.due] = step


@pytest.mark.parametrize("per_message", [4, 32, 64])  # a sweep divides batches of 64 among the workers
@pytest.mark.parametrize("count", [1, 31, 32, 33, 1_300, 8_000])
def test_a_sweep_is_handled_once_and_evenly_before_the_next(count, per_message):
    worker = Worker()
    keys = worker.report(count, per_message)
    worker.report(count, per_message)
    worker.run(1, 0.0005)
    assert [key for _, key in worker.handled] == keys
    assert max(Counter(at for at, _ in worker.handled).values()) <= 16
    assert max(Counter(int(at / 0.05) for at, _ in worker.handled).values()) <= 64 + count // 15
    assert (worker.background_steps, len(worker.transaction_layer.timers)) == ({}, 0)


def test_a_few_dialogs_are_not_delayed():
    worker = Worker()
    worker.report(30)
    worker.run(0.002, 0.001)
    assert len(worker.handled) == 30


def test_urgent_dialog_overtakes_the_routine_work():
    worker = Worker()
    worker.report(5_000)
    worker.due.add_urgent(b"bye")
    worker.run(0.001, 0.001)
    assert worker.handled[0][1] == b"bye"


def test_worker_with_long_iterations_keeps_up():
    worker = Worker()
    worker.report(8_000)
    worker.run(1, 0.01)
    assert len(worker.handled) == 8_000
