"""Runs the tasks of a policy under test, or their stand-ins, while the simulated clock stands still."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from functools import cached_property, partial
from typing import Any

from proxy.core.context import WorkerContext
from proxy.features.tasks.client import TaskCall, TaskClient, describe_timeout
from proxy.features.tasks.task import TaskError, bind_task, is_async_function
from proxy.shm.task_statistics import TaskStatistics
from workers.runtime.task_calls import OutcomeEncoder, start_nested_call
from workers.settings.policy_script import RoutingScript


class FakeTasks:
    """The tasks of a policy under test. `tasks["name"] = function` replaces one with a stand-in.

    `calls` lists the name, the positional arguments and the keyword arguments of each call.
    """

    def __init__(self, worker: WorkerContext, script: RoutingScript) -> None:
        self.calls: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = []
        self._functions = {name: task.function for name, task in script.tasks.items()}
        self._test_thread = threading.current_thread()
        for name, task in script.tasks.items():
            statistics = TaskStatistics.create(None, 1).claim_row(name)
            client = TaskClient(worker, name, task.timeout, script.create_task_codec(), statistics, self._run)
            bind_task(task, partial(self._start, client))

    def __setitem__(self, name: str, stand_in: Callable[..., Any]) -> None:
        if name not in self._functions:
            raise KeyError(f"the policy has no task {name!r}, only {sorted(self._functions)}")
        self._functions[name] = stand_in

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        """The asyncio loop of the tasks. It has its own thread, because the test may run in another loop."""
        loop = asyncio.new_event_loop()
        threading.Thread(target=_run_loop, args=(loop,), daemon=True).start()
        weakref.finalize(self, loop.call_soon_threadsafe, loop.stop)
        return loop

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
            future.cancel()
        if reason:
            call.fail(reason, data)
        else:
            call.succeed(data)

    def _submit(self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Future[Any]:
        bound = partial(function, *args, **kwargs)
        if is_async_function(function):
            return asyncio.run_coroutine_threadsafe(_await_call(bound), self._loop)
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()
        # Not in a pool: Python would wait at its exit for a call that hangs.
        threading.Thread(target=_run_blocking, args=(bound, future), daemon=True).start()
        return future


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    with asyncio.Runner(loop_factory=lambda: loop):
        loop.run_forever()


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
