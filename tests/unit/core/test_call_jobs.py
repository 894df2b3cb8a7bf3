"""The runner of the coroutines that work on calls."""

import gc
import weakref

import pytest

from proxy.core.async_operations import AsyncOperation
from proxy.core.call_jobs import CallJob, JobRunner
from proxy.core.job_priority import Priority
from tests.support.workers.job_loop import JobLoop


class Job(CallJob):
    """Runs `script(job)`, and notes the time of each step."""

    def __init__(self, loop, script, priority=Priority.NORMAL):
        super().__init__(loop)
        self.script, self.level, self.is_wanted = script, priority, True
        self.steps, self.finish_count, self.operation = [], 0, AsyncOperation()

    async def run(self):
        await self.script(self)

    def priority(self):
        return self.level

    def refresh(self):
        self.steps.append(round(self.worker.now, 2))
        return self.is_wanted

    def on_finished(self):
        self.finish_count += 1


async def do_nothing(job):
    pass


async def await_response(job):
    await job.wait(job.operation)


async def sleep_twice(job):
    await job.sleep(10)
    await job.sleep(10)


def start_jobs(loop, count, script, priority=Priority.NORMAL):
    jobs = [Job(loop, script, priority) for _ in range(count)]
    for job in jobs:
        job.start()
    return jobs


def test_jobs_take_turns_by_priority_and_then_by_arrival():
    loop, order = JobLoop(), []

    async def note(job):
        order.append(job)

    jobs = [job for priority in reversed(Priority) for job in start_jobs(loop, 3, note, priority)]
    assert not order
    loop.run(0.1)
    assert order == sorted(jobs, key=Job.priority)


def test_jobs_wait_while_many_await_responses_but_not_for_slow_peers():
    loop = JobLoop()
    jobs = start_jobs(loop, 60, await_response)
    loop.run(0.1)
    (urgent,), (local,) = (start_jobs(loop, 1, do_nothing, each) for each in (Priority.IMMEDIATE, Priority.LOCAL))
    loop.run(0.01)
    assert (sum(bool(job.steps) for job in jobs), urgent.finish_count, local.finish_count) == (24, 1, 1)
    jobs[0].operation.finish(None)
    assert jobs[0].finish_count == 1, "a response is handled at once"
    loop.run(0.01)
    assert sum(bool(job.steps) for job in jobs) == 25
    loop.run(0.5)
    assert all(job.steps for job in jobs)


@pytest.mark.parametrize(("delay_s", "started"), [(0, 24), (0.025, 12), (0.1, 5), (60, 3)])
def test_worker_that_is_behind_with_its_messages_starts_fewer_jobs(delay_s, started):
    loop = JobLoop()
    runner = loop.features[JobRunner]
    runner.read_queue_delay_s = lambda: delay_s
    jobs = start_jobs(loop, 100, await_response)
    loop.run(0.2)
    assert sum(bool(job.steps) for job in jobs) == started
    runner.read_queue_delay_s = lambda: 0.0
    loop.run(2)
    assert all(job.steps for job in jobs)


@pytest.mark.parametrize(("within_s", "steps"), [(0, [0, 1, 11]), (2, [0, 3, 13]), (15, [0, 10, 20])])
def test_wake_shortens_only_the_current_sleep(within_s, steps):
    loop = JobLoop()
    (job,) = start_jobs(loop, 1, sleep_twice)
    loop.run(1), job.wake(within_s), loop.run(25, 0.01)
    assert (job.steps, job.finish_count) == (pytest.approx(steps, abs=0.05), 1)


def test_wake_during_a_wait_ends_the_next_sleep():
    async def script(job):
        await await_response(job)
        await sleep_twice(job)

    loop = JobLoop()
    (job,) = start_jobs(loop, 1, script)
    loop.run(1), job.wake(), loop.run(1), job.operation.finish(None), loop.run(1)
    assert job.steps == [0, 2, 2]


def test_wait_that_times_out_can_be_repeated():
    async def script(job):
        results.append(await job.wait(job.operation, 1))
        results.append(await job.wait(job.operation, 60))

    loop, results = JobLoop(), []
    (job,) = start_jobs(loop, 1, script)
    loop.run(2), job.operation.finish(None)
    assert (results, len(loop.transaction_layer.timers)) == ([False, True], 0)


@pytest.mark.parametrize("script", [await_response, sleep_twice])
@pytest.mark.parametrize("how", ["before its start", "by its owner", "by refresh"])
def test_cancelled_job_takes_no_further_step_and_is_freed_without_the_garbage_collector(script, how):
    async def guarded(job):
        await script(job)
        pytest.fail("the job has continued")

    loop = JobLoop()
    (job,) = start_jobs(loop, 1, guarded)
    loop.run(0 if how == "before its start" else 1)
    job.is_wanted = False
    how == "by refresh" or job.cancel()
    job.operation.finish(None), loop.run(11, 0.1), job.cancel()
    assert (job.finish_count, len(loop.transaction_layer.timers)) == (1, 0)
    gc.disable()
    reference, job = weakref.ref(job), None
    is_freed = reference() is None
    gc.enable()
    assert is_freed


def test_failing_job_affects_no_other():
    async def fail(job):
        raise RuntimeError

    loop = JobLoop()
    jobs = start_jobs(loop, 1, fail) + start_jobs(loop, 1, do_nothing)
    with pytest.raises(RuntimeError):
        loop.run(0.01)
    loop.run(0.01)
    assert [job.finish_count for job in jobs] == [1, 1]
