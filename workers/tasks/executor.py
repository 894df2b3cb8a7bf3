"""Runs the calls of one task on the asyncio loop or in threads, and sends exactly one outcome for each."""

from __future__ import annotations

import asyncio
import errno
from collections import defaultdict, deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from math import inf
from typing import Final

from proxy.features.tasks.client import describe_timeout
from proxy.features.tasks.task import is_async_function
from workers.policy.policy_script import RoutingScript
from workers.runtime.logs import Log
from workers.runtime.task_calls import Outcome, OutcomeEncoder
from workers.runtime.task_channel import Message, TaskChannel, TaskSpec
from workers.tasks.backlog import CallBacklog

_STUCK_AFTER_S: Final = 1.0  # from a call's timeout until it counts as stuck
# This many timeouts in a row, over this time, may come from a leaked lock or an exhausted connection pool.
_MAX_TIMEOUTS_IN_A_ROW: Final = 20
_MAX_TIME_WITH_ONLY_TIMEOUTS_S: Final = 10.0
# A call needs several iterations of the loop. Without a limit, overload would stretch those until every call times out.
_MAX_STARTS_PER_ITERATION: Final = 8
_SLOW_ITERATION_S: Final = 0.005  # after a longer one, only one call starts

_CallKey = tuple[TaskChannel, int]
_Running = tuple[float, "asyncio.Task[None] | Future[None]"]  # with its deadline


class TaskExecutor:
    """The calls in progress in a task process."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        spec: TaskSpec,
        script: RoutingScript,
        log: Log,
        send: Callable[[TaskChannel, list[Message]], None],
    ) -> None:
        self.defect = ""  # why this process should be replaced
        self._loop = loop
        self._send = send
        self._function = script.tasks[spec.name].function
        self._is_async = is_async_function(self._function)
        self._codec = script.create_task_codec()
        self._encoder = OutcomeEncoder(spec.name, self._codec, log)
        self._timeout: Outcome = "timeout", describe_timeout(spec.timeout_s)
        self._threads = ThreadPoolExecutor(spec.settings.threads)
        loop.set_default_executor(self._threads)
        self._max_running = inf if self._is_async else spec.settings.threads
        self._backlog = CallBacklog[tuple[_CallKey, bytes]](spec.timeout_s)
        self._is_start_scheduled = False
        self._running: dict[_CallKey, _Running] = {}
        self._cancelled: list[_Running] = []
        self._outcomes: deque[tuple[_CallKey, Outcome]] = deque()  # threads append to it
        self._is_flush_scheduled = False
        self._timeouts_in_a_row = 0
        self._first_timeout_at = 0.0

    @property
    def is_idle(self) -> bool:
        """True if no call is within its time limit."""
        return not (self._running or self._backlog)

    def cancel_calls(self) -> bool:
        """Cancel all calls; return True if one is still running in a thread."""
        calls = [call for _, call in (*self._running.values(), *self._cancelled)]
        self._running.clear()
        self._backlog.pop_expired(inf)
        return bool([call for call in calls if not call.cancel() and not call.done()])

    def start_calls(self, channel: TaskChannel, messages: list[Message]) -> None:
        """Queue a worker's calls, and start as many as the process can take."""
        for call_id, deadline, data in messages:
            self._backlog.add(deadline, ((channel, call_id), data))
        if not self._is_start_scheduled:
            self._start_batch()

    def _start_batch(self, scheduled_at: float = inf) -> None:
        now = self._loop.time()
        is_loop_busy = self._is_async and now - scheduled_at > _SLOW_ITERATION_S
        for _ in range(1 if is_loop_busy else _MAX_STARTS_PER_ITERATION):
            if not self._can_start_call():
                break
            deadline, (key, data) = self._backlog.pop_next(now)
            if deadline <= now:
                self._send_timeout(key)
            elif self._is_async:
                self._running[key] = deadline, self._loop.create_task(self._run_async(key, data))
            else:
                self._start_in_thread(key, deadline, data)
        self._is_start_scheduled = False
        self._schedule_start()

    def _can_start_call(self) -> bool:
        return bool(self._backlog) and len(self._running) < self._max_running

    def _schedule_start(self) -> None:
        if not self._is_start_scheduled and self._can_start_call():
            self._is_start_scheduled = True
            self._loop.call_soon(self._start_batch, self._loop.time())

    def _send_timeout(self, key: _CallKey) -> None:
        self._send(key[0], [(key[1], *self._timeout)])

    def _start_in_thread(self, key: _CallKey, deadline: float, data: bytes) -> None:
        try:
            self._running[key] = deadline, self._threads.submit(self._run_blocking, key, deadline, data)
        except RuntimeError:  # the call stays queued for the existing threads
            self._running[key] = deadline, Future()
            self.defect = "it cannot start another thread"

    async def _run_async(self, key: _CallKey, data: bytes) -> None:
        try:
            args, kwargs = self._codec.decode(data)
            outcome = self._encoder.encode_result(await self._function(*args, **kwargs))
        except BaseException as error:  # noqa: BLE001 - a task may raise anything, or sys.exit()
            if key not in self._running:  # cancelled at its timeout
                return
            outcome = self._on_error(error)
        self._queue_outcome(key, outcome, self._loop.call_soon)

    def _run_blocking(self, key: _CallKey, deadline: float, data: bytes) -> None:
        if deadline <= self._loop.time():
            return
        try:
            args, kwargs = self._codec.decode(data)
            outcome = self._encoder.encode_result(self._function(*args, **kwargs))
        except BaseException as error:  # noqa: BLE001 - as in _run_async
            outcome = self._on_error(error)
        self._queue_outcome(key, outcome, self._loop.call_soon_threadsafe)

    def _on_error(self, error: BaseException) -> Outcome:
        for cause in (error, error.__context__):  # libraries wrap these in their own classes
            if isinstance(cause, MemoryError):
                self.defect = "it is out of memory"
            elif isinstance(cause, OSError) and cause.errno == errno.EMFILE:
                self.defect = "it has too many open files"
        return self._encoder.encode_error(error)

    def _queue_outcome(self, key: _CallKey, outcome: Outcome, schedule: Callable[[Callable[[], None]], object]) -> None:
        self._outcomes.append((key, outcome))
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            schedule(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        batches: dict[TaskChannel, list[Message]] = defaultdict(list)
        while self._outcomes:
            key, (reason, data) = self._outcomes.popleft()
            if self._running.pop(key, None) is not None:
                batches[key[0]].append((key[1], reason, data))
                self._timeouts_in_a_row = self._timeouts_in_a_row + 1 if reason == "timeout" else 0
        for channel, messages in batches.items():
            self._send(channel, messages)
        self._schedule_start()

    def expire_calls(self) -> None:
        """Cancel the calls whose time is up, and set `defect` if they do not end. A thread cannot be cancelled."""
        now = self._loop.time()
        if not self._timeouts_in_a_row:
            self._first_timeout_at = now
        self._cancelled = [call for call in self._cancelled if not call[1].done()]
        if any(now - deadline > _STUCK_AFTER_S for deadline, _ in self._cancelled):
            self.defect = "a call keeps running after its timeout"
        for key, call in self._running.items():
            if call[0] <= now:
                call[1].cancel()
                self._cancelled.append(call)
                self._outcomes.append((key, self._timeout))
        for key, _ in self._backlog.pop_expired(now):
            self._send_timeout(key)
        self._flush()
        has_lasted = now - self._first_timeout_at > _MAX_TIME_WITH_ONLY_TIMEOUTS_S
        if has_lasted and self._timeouts_in_a_row >= _MAX_TIMEOUTS_IN_A_ROW:
            self.defect = "all calls time out"
