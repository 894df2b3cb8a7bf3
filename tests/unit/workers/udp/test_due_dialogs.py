"""The pace at which a worker handles the dialogs that a sweep has reported."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest

from tests.support.workers.job_loop import JobLoop
from workers.runtime.internal_messages import encode_keys
from workers.udp.due_dialogs import RoutineDialogs, UrgentDialogs


class Worker(JobLoop):
    def __init__(self) -> None:
        super().__init__()
        self.handled: list[tuple[float, bytes]] = []
        core, table = SimpleNamespace(worker=self), SimpleNamespace(prefetch=len)
        self.urgent = UrgentDialogs(core, table, lambda key: self.handled.append((self.now, key)))
        self.routine = RoutineDialogs(core, table, lambda key: self.handled.append((self.now, key)))

    def report(self, count: int, per_message: int = 64) -> list[bytes]:
        """Report the dialogs up to `count` that have not been handled yet, as a sweep does."""
        keys = [b"%d" % number for number in range(count)]
        for start in range(len(self.handled), count, per_message):
            self.routine.add_encoded(encode_keys(keys[start : start + per_message]))
        return keys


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
    assert (worker.slices, len(worker.transaction_layer.timers)) == ([], 0)


def test_a_few_dialogs_are_not_delayed():
    worker = Worker()
    worker.report(30)
    worker.run(0.002, 0.001)
    assert len(worker.handled) == 30


def test_urgent_dialog_overtakes_the_routine_work():
    worker = Worker()
    worker.report(5_000)
    worker.urgent.add(b"bye")
    worker.run(0.001, 0.001)
    assert worker.handled[0][1] == b"bye"


def test_worker_with_long_iterations_keeps_up():
    worker = Worker()
    worker.report(8_000)
    worker.run(1, 0.01)
    assert len(worker.handled) == 8_000
