"""A task process below and above its capacity, on a clock that only the calls advance."""

import asyncio
from bisect import bisect
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import pytest

from proxy.features.tasks.plain_data import PlainDataCodec
from proxy.features.tasks.task import Task
from sipherd.testing.fake_worker import RecordingLog
from workers.settings.routing import TaskSettings
from workers.tasks.executor import TaskExecutor

TIMEOUT_S, CAPACITY, STEPS = 1.0, 200, 30  # a new connection takes about that many iterations


class Process:
    """An executor whose calls each take 1 / CAPACITY seconds. An `async def` spreads that over several iterations."""

    def __init__(self, is_async):
        self.now, self.started, self.outcomes = 0.0, [], []
        self.loop, self.codec = asyncio.new_event_loop(), PlainDataCodec([], lambda value: value)
        self.loop.time = lambda: self.now
        task = Task(self.run_async if is_async else self.run_blocking, TIMEOUT_S)
        script = SimpleNamespace(tasks={"task": task}, create_task_codec=lambda: self.codec)
        spec = SimpleNamespace(name="task", timeout_s=TIMEOUT_S, settings=TaskSettings(threads=1))
        self.executor = TaskExecutor(self.loop, spec, script, RecordingLog(), self.on_outcomes)

    async def run_async(self, number):
        self.started.append(number)
        for _ in range(STEPS):
            self.now += 1 / CAPACITY / STEPS
            await asyncio.sleep(0)

    def run_blocking(self, number):
        self.started.append(number)
        self.now += 1 / CAPACITY

    def on_outcomes(self, channel, messages):
        self.outcomes += [(number, reason, self.now) for number, reason, _ in messages]

    async def serve(self, arrivals):
        calls = [(n, at + TIMEOUT_S, self.codec.encode_arguments((n,), {})) for n, at in enumerate(arrivals)]
        sent = 0
        while sent < len(calls) or not self.executor.is_idle:
            if self.executor.is_idle:
                self.now = max(self.now, arrivals[sent])
            first, sent = sent, bisect(arrivals, self.now)
            self.executor.start_calls(None, calls[first:sent])
            self.executor.expire_calls()
            await asyncio.sleep(0)

    def count_timely_results(self, arrivals):
        with closing(self.loop):
            self.loop.run_until_complete(self.serve(arrivals))
            self.loop.run_until_complete(self.loop.shutdown_default_executor())
        assert Counter(number for number, _, _ in self.outcomes) == Counter(range(len(arrivals)))
        assert not self.executor.defect
        return sum(not reason and at < arrivals[number] + TIMEOUT_S for number, reason, at in self.outcomes)


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("load", [1.5, 4])
def test_overloaded_process_keeps_its_goodput(is_async, load):
    arrivals = [number / CAPACITY / load for number in range(int(6 * CAPACITY * load))]
    assert Process(is_async).count_timely_results(arrivals) >= 0.9 * 6 * CAPACITY


@pytest.mark.parametrize("is_async", [True, False])
def test_burst_that_fits_into_the_timeout_loses_nothing(is_async):
    process, size = Process(is_async), int(0.9 * CAPACITY)
    assert process.count_timely_results([0.0] * size) == size
    assert process.started[: size // 2] == [*range(size // 2)]
