"""Runs the tasks of a policy under test, or their stand-ins, while the simulated clock stands still."""

from __future__ import annotations

import asyncio
import atexit
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, wait
from functools import cache, partial
from typing import Any

from proxy.core.context import EventLog, WorkerContext
from proxy.features.tasks.client import TaskCall, TaskClient, describe_timeout
from proxy.features.tasks.task import TaskError, bind_task, is_async_function
from proxy.shm.task_statistics import TaskStatistics
from sipherd.testing.tables import without_descriptor
from workers.policy.policy_script import RoutingScript
from workers.runtime.task_calls import OutcomeEncoder, close_resources, start_nested_call

_BLOCKED_AFTER_S = 1.0
_CLOSE_TIMEOUT_S = 3.0


class FakeTasks:
    """The tasks of a policy under test. `tasks["name"] = function` replaces one with a stand-in.

    `calls` lists the name, the positional arguments and the keyword arguments of each call.
    """

    def __init__(self, worker: WorkerContext, script: RoutingScript) -> None:
        self.calls: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = []
        self._functions = {name: task.function for name, task in script.tasks.items()}
        self._script, self._log = script, worker.log
        self._test_thread = threading.current_thread()
        for name, task in script.tasks.items():
            statistics = without_descriptor(TaskStatistics.create(None, 1)).claim_row(name)
            client = TaskClient(worker, name, task.timeout, script.create_task_codec(), statistics, self._run)
            bind_task(task, partial(self._start, client))

    def __setitem__(self, name: str, stand_in: Callable[..., Any]) -> None:
        if name not in self._functions:
            raise KeyError(f"the policy has no task {name!r}, only {sorted(self._functions)}")
        self._functions[name] = stand_in

    def _start(self, client: TaskClient, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Awaitable[Any]:
        self.calls.append((client.name, args, kwargs))
        if threading.current_thread() is self._test_thread:
            return client.start(args, kwargs)
        return start_nested_call(self._functions[client.name], args, kwargs)

    def _run(self, call: TaskCall, arguments: bytes) -> None:
        client = call.client
        args, kwargs = client.codec.decode(arguments)
        future = self._submit(self._functions[client.name], args, kwargs)
        encoder = OutcomeEncoder(client.name, client.codec, client.worker.log)
        try:
            reason, data = encoder.encode_result(future.result(client.timeout_s))
        except TaskError as error:  # a stand-in simulates this failure
            reason, data = error.reason, str(error)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - a task may raise anything
            has_raised = future.done()
            reason, data = (
                encoder.encode_error(error) if has_raised else ("timeout", describe_timeout(client.timeout_s))
            )
            if future.cancel():
                _get_shared_loop(os.getpid()).replace_if_blocked()
        if reason:
            call.fail(reason, data)
        else:
            call.succeed(data)

    def _submit(self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Future[Any]:
        bound = partial(function, *args, **kwargs)
        if is_async_function(function):
            return _get_shared_loop(os.getpid()).submit(_await_call(bound), self._script, self._log)
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()
        # Not in a pool: Python would wait at its exit for a call that hangs.
        threading.Thread(target=_run_blocking, args=(bound, future), daemon=True).start()
        return future


class _SharedLoop:
    """The asyncio loop of all kits, because a client in an imported module stays bound to its first loop.

    It has its own thread, because the test may run in another loop.
    """

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._user: tuple[RoutingScript, EventLog] | None = None
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        atexit.register(self._close_resources)

    def submit(self, call: Coroutine[Any, Any, Any], script: RoutingScript, log: EventLog) -> Future[Any]:
        """Start a call of a policy's task. The previous policy's resources are closed, so that none pile up."""
        if self._user is not None and self._user[0] is not script:
            self._close_resources()
        self._user = script, log
        return asyncio.run_coroutine_threadsafe(call, self._loop)

    def replace_if_blocked(self) -> None:
        """Give later calls a new loop if a task blocks this one, as the server replaces the task's process."""
        if not self._run(asyncio.sleep(0), _BLOCKED_AFTER_S):
            self._user = None
            _get_shared_loop.cache_clear()

    def _close_resources(self) -> None:
        if self._user is not None:
            self._run(close_resources(*self._user), _CLOSE_TIMEOUT_S)

    def _run(self, call: Coroutine[Any, Any, None], timeout_s: float) -> bool:
        return bool(wait([asyncio.run_coroutine_threadsafe(call, self._loop)], timeout_s).done)


@cache
def _get_shared_loop(_pid: int) -> _SharedLoop:  # a forked test lacks its parent's thread
    return _SharedLoop()


async def _await_call(function: Callable[[], Any]) -> Any:
    try:
        return await function()
    except SystemExit as error:  # it would stop the loop
        raise RuntimeError(repr(error)) from error


def _run_blocking(function: Callable[[], Any], future: Future[Any]) -> None:
    try:
        future.set_result(function())
    except BaseException as error:  # noqa: BLE001 - a task may raise anything
        future.set_exception(error)
