"""Runs the coroutines with which a worker works on its calls: media moves, recordings, due dialogs and takeover scans.

A job compares what is wanted with what is stored, and corrects the difference. So it may be cancelled at any `await`,
and another worker or node can start it again (rule R38 in ARCHITECTURE.md). A job of one call runs only in the worker
that owns the call, which changes after a reload or an upgrade.

A job that has slept waits in the queue of its `Priority`. A job that has awaited a response continues at once, because
the parties may be waiting for its next message.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Coroutine, Generator
from contextlib import closing
from math import inf
from typing import Any, Final, TypeVar

from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.core.job_priority import Priority
from proxy.transaction.timer_heap import Timer, TimerHeap

# The responses for these jobs queue up in front of new calls. A job that waits longer for a slow peer stops counting.
_MAX_JOBS_AWAITING_RESPONSES: Final = 24
_RESPONSE_TIME_S: Final = 0.25
# A worker whose messages have lately waited this long halves that limit. Otherwise its jobs would overload it.
_QUEUE_DELAY_FOR_HALF_LIMIT_S: Final = 0.025
_QUEUE_DELAY_DECAY: Final = 0.25  # in seconds per second
# A slice has one step, and one more for each such time that the event loop has taken since the previous slice.
_LOOP_TIME_PER_STEP_S: Final = 0.002
_MAX_STEPS_PER_SLICE: Final = 16
_Result = TypeVar("_Result")


class _Suspension:
    """An awaitable that returns control to `CallJob.step`."""

    def __await__(self) -> Generator[None, None, None]:
        yield


_SUSPENSION: Final = _Suspension()


class CallJob:
    """One coroutine that a `JobRunner` runs. A subclass implements `run`, which awaits only `sleep` and `wait`.

    A job that works on one call has that call's dialog `key`, and implements `start_at_owner`.
    """

    def __init__(self, worker: WorkerContext, key: bytes = b"") -> None:
        self.worker = worker
        self.key = key
        self._runner = worker.features[JobRunner]
        self.is_running = False  # from the job's start until its end, after which it may be started again
        self._coroutine: Coroutine[Any, None, None] | None = None  # created by the first step
        self._timer: Timer | None = None  # of the current `sleep` or `wait`
        self._operation: AsyncOperation | None = None  # of the current `wait`
        self._queued_with: Priority | None = None
        self._wake_at = inf  # requested while the job was not sleeping

    # -- for subclasses ---------------------------------------------------------------------------

    async def run(self) -> None:
        """Do the work."""
        raise NotImplementedError

    def priority(self) -> Priority:
        """Return the priority of the next step."""
        return Priority.NORMAL

    def refresh(self) -> bool:
        """Read the call again before each step. Return False to cancel the job, as after the call's end."""
        return True

    def on_finished(self) -> None:
        """Forget the job, which has returned, failed or been cancelled."""

    def list_dialog_keys(self) -> list[bytes]:
        """Return the dialogs that must stay in one worker with this job: its call, and any that it has opened."""
        return [self.key]

    def start_at_owner(self) -> None:
        """Ask the worker that now owns the call to start this job, which has been cancelled here."""
        raise NotImplementedError

    @property
    def is_wake_requested(self) -> bool:
        """True if `wake` has been called since the last `sleep`."""
        return self._wake_at < inf

    async def sleep(self, seconds: float) -> None:
        """Wait for some time, or until `wake`, and then for the job's turn. A time of 0 only yields to other work."""
        self._queue_after(min(seconds, self._wake_at - self.worker.now))
        self._wake_at = inf
        await _SUSPENSION

    async def wait(self, operation: AsyncOperation, timeout_s: float = inf) -> bool:
        """Wait until an operation is done. Return False if the time is up first, which does not end the operation."""
        self._operation = operation
        if timeout_s < inf and not operation.is_done:
            self._timer = self._runner.timers.call_later(self.worker.now, timeout_s, self.step)
        await _SUSPENSION
        return operation.is_done

    # -- for the job's owner ----------------------------------------------------------------------

    def start(self, delay_s: float = 0.0) -> None:
        """Start the job after a delay, and in any case after the current event has been handled."""
        self._mark_as_running()
        self._queue_after(delay_s)

    def start_now(self) -> None:
        """Start the job, and take its first step before returning."""
        self._mark_as_running()
        self.step()

    def _mark_as_running(self) -> None:
        self.is_running = True
        if self.key:
            self._runner.single_call_jobs[self] = None

    def wake(self, within_s: float = 0.0) -> None:
        """End the job's current or next `sleep` within this time."""
        wake_at = self.worker.now + within_s
        if self._queued_with is not None:
            self._runner.enqueue(self)  # its priority may have risen
        elif self._timer is None or self._operation is not None:
            self._wake_at = min(self._wake_at, wake_at)
        elif wake_at < self._timer.deadline:
            self._queue_after(within_s)

    def cancel(self) -> None:
        """End a job from outside its coroutine. The operations that it has started continue."""
        if self.is_running:
            running, self._coroutine, self.is_running = self._coroutine, None, False
            self._stop_waiting()
            self._runner.release(self)
            self._runner.single_call_jobs.pop(self, None)
            if running is not None:
                running.close()
            self.on_finished()

    # -- for the runner and the awaited operations ------------------------------------------------

    @property
    def is_awaiting_response(self) -> bool:
        """True during `wait`."""
        return self._operation is not None

    def hand_over(self) -> None:
        """Cancel the job, and have the call's owner continue it."""
        self.cancel()
        self.start_at_owner()

    def resume(self, operation: AsyncOperation) -> None:
        """Continue the job, because the operation that it awaits is done."""
        self.step()

    def step(self) -> None:
        """Run the coroutine until it has to wait."""
        if self.key and self.is_running and not self._runner.owns_call(self.key):
            self.hand_over()
            return
        is_suspended = False
        try:
            while not is_suspended and self.is_running:
                self._stop_waiting()
                if not self.refresh():
                    break
                self._coroutine = self._coroutine or self.run()
                self._operation = self._coroutine.send(None) or self._operation
                is_suspended = self._operation is None or not self._operation.is_done
        except StopIteration:
            pass
        finally:
            if not is_suspended:
                self.cancel()
        if self._operation is not None:
            self._operation.waiter = self
            self._runner.on_awaiting_response(self)

    def _queue_after(self, delay_s: float) -> None:
        self._stop_waiting()
        self._runner.release(self)
        if delay_s > 0:
            self._timer = self._runner.timers.call_later(self.worker.now, delay_s, self._on_due)
        else:
            self._runner.enqueue(self)

    def _on_due(self) -> None:
        self._timer = None
        self._runner.enqueue(self)

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._operation is not None:
            self._operation.waiter = None
            self._operation = None


class JobRunner:
    """Gives one worker's jobs their turns, in slices between which the worker reads its sockets.

    Each job is queued at most once, and the features limit the number of their jobs.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self.timers = worker.features[TimerHeap]
        self._queues: list[OrderedDict[CallJob, None]] = [OrderedDict() for _ in Priority]
        self._awaiting_since: OrderedDict[CallJob, float] = OrderedDict()
        self._queued_count = 0
        self._is_slice_requested = False
        self._slice_requested_at = 0.0
        self._retry_timer: Timer | None = None
        # Has its argument called once, soon. An event loop replaces this with a way that does not sleep first.
        self.call_soon: Callable[[Callable[[], bool]], object] = self._call_by_timer
        self.read_queue_delay_s: Callable[[], float] = float  # how late the worker handles its messages; by default 0
        self.owns_call: Callable[[bytes], bool] = bool  # gets a dialog key; by default this worker owns all calls
        self.single_call_jobs: dict[CallJob, None] = {}  # the running jobs that have a `key`
        self._peak_queue_delay_s = 0.0
        self._queue_delay_read_at = 0.0

    @property
    def has_backlog(self) -> bool:
        """True while a new job of `Priority.NORMAL` would have to wait for others."""
        return bool(self._queues[Priority.RESTORES_AUDIO] or self._queues[Priority.NORMAL])

    def enqueue(self, job: CallJob) -> None:
        """Queue a job by its current priority. It keeps its place if it is already in that queue."""
        priority = job.priority()
        if priority is not job._queued_with:
            self.release(job)
            self._queues[priority][job] = None
            self._queued_count += 1
            job._queued_with = priority
        self._request_slice()

    def on_awaiting_response(self, job: CallJob) -> None:
        """Count a job against the limit of those that await responses, until it sleeps or ends."""
        self._awaiting_since.setdefault(job, self._worker.now)

    def release(self, job: CallJob) -> None:
        """Remove a job from its queue, or from those that await responses."""
        if job._queued_with is not None:
            del self._queues[job._queued_with][job]
            self._queued_count -= 1
            job._queued_with = None
        elif self._awaiting_since.pop(job, None) is not None and self._queued_count:
            self._request_slice()

    def _request_slice(self) -> None:
        if not self._is_slice_requested:
            self._is_slice_requested = True
            self._slice_requested_at = self._worker.now
            self.call_soon(self._run_slice)

    def _call_by_timer(self, callback: Callable[[], bool]) -> None:
        self.timers.call_later(self._worker.now, 0.0, callback)

    def _run_slice(self) -> bool:
        """Take some steps, and request the next slice if there are more. An exception affects only its own job."""
        extra_steps = int((self._worker.now - self._slice_requested_at) / _LOOP_TIME_PER_STEP_S)
        try:
            for _ in range(min(1 + extra_steps, _MAX_STEPS_PER_SLICE)):
                if (job := self._find_next_job()) is None:
                    break
                self.release(job)
                job.step()
        finally:
            self._is_slice_requested = False
            if self._find_next_job() is not None:
                self._request_slice()
            elif self._queued_count and self._retry_timer is None:
                now = self._worker.now
                delay_s = next(iter(self._awaiting_since.values())) + _RESPONSE_TIME_S - now
                self._retry_timer = self.timers.call_later(now, delay_s, self._on_retry_due)
        return False

    def _on_retry_due(self) -> None:
        self._retry_timer = None
        self._request_slice()

    def _find_next_job(self) -> CallJob | None:
        """Return the job whose turn it is; None if there is none, or if too many jobs await responses."""
        for priority, queue in enumerate(self._queues if self._queued_count else ()):
            if queue:
                return None if priority >= Priority.RESTORES_AUDIO and self._is_saturated() else next(iter(queue))
        return None

    def _is_saturated(self) -> bool:
        awaiting = self._awaiting_since
        limit = _MAX_JOBS_AWAITING_RESPONSES / (1 + self._update_queue_delay() / _QUEUE_DELAY_FOR_HALF_LIMIT_S)
        while len(awaiting) >= limit:
            if self._worker.now < next(iter(awaiting.values())) + _RESPONSE_TIME_S:
                return True
            awaiting.popitem(last=False)
        return False

    def _update_queue_delay(self) -> float:
        """Return the recent peak of the worker's queue delay, which varies widely from one iteration to the next."""
        now = self._worker.now
        decayed_s = self._peak_queue_delay_s - (now - self._queue_delay_read_at) * _QUEUE_DELAY_DECAY
        self._peak_queue_delay_s = max(decayed_s, min(self.read_queue_delay_s(), _RESPONSE_TIME_S))
        self._queue_delay_read_at = now
        return self._peak_queue_delay_s


def run_without_waiting(coroutine: Coroutine[Any, Any, _Result]) -> _Result | None:
    """Return the result of a coroutine that ends at once. Abandon one that would wait, and return None."""
    with closing(coroutine):
        try:
            coroutine.send(None)
        except StopIteration as finished:
            result: _Result = finished.value
            return result
    return None
