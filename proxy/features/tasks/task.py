"""`sipherd.Task` and `sipherd.TaskError`."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import update_wrapper
from typing import Any, Final, Generic, ParamSpec, TypeVar

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")
TaskStarter = Callable[[tuple[Any, ...], dict[str, Any]], Awaitable[Any]]

TASK_LIST_GLOBAL_NAME: Final = "__sipherd_tasks__"  # in the namespace of each module that defines tasks


class TaskError(Exception):
    """A task gave no result. If the handler does not catch this, the caller gets a 500.

    Example:
        try:
            carrier = await carrier_for(request.uri.user)
        except sipherd.TaskError as error:
            request.log("no route", reason=error.reason)
    """

    def __init__(self, message: str = "", reason: str = "exception") -> None:
        super().__init__(message)
        self._reason = reason

    @property
    def reason(self) -> str:
        """Why the task failed: "exception", "timeout", "queue_full", "too_large" or "crash"."""
        return self._reason


class Task(Generic[Parameters, Result]):
    """A function with `@sipherd.task`. Calling it starts it in a task process; await the call for the result.

    Example:
        route, credit = find_route(number), find_credit(user.aor)  # both run at the same time
        if await credit > 0:
            await request.relay_to(await route)
    """

    def __init__(self, function: Callable[Parameters, Any], timeout: float) -> None:
        update_wrapper(self, function, updated=())
        self._function = function
        self._timeout = timeout
        self._start: TaskStarter = _reject_unbound_call

    def __call__(self, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Awaitable[Result]:
        """Start the task."""
        return self._start(args, kwargs)

    @property
    def function(self) -> Callable[Parameters, Any]:
        """The undecorated function, for unit tests and for calls from a blocking task."""
        return self._function

    @property
    def timeout(self) -> float:
        """The time limit of a call in seconds."""
        return self._timeout


def bind_task(task: Task[..., Any], start: TaskStarter) -> None:
    """Set what a call of the task does in this process."""
    task._start = start


def is_async_function(function: Callable[..., Any]) -> bool:
    """Return True for an `async def`, even under decorators."""
    return inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction))


def collect_tasks(namespaces: Iterable[Mapping[str, Any]]) -> dict[str, Task[..., Any]]:
    """Return the tasks that these modules define or import, by name. Equal names get the suffixes `_2`, `_3`..."""
    tasks: dict[str, Task[..., Any]] = {}
    for namespace in namespaces:
        for value in (*namespace.get(TASK_LIST_GLOBAL_NAME, ()), *namespace.values()):
            if type(value) is Task and value not in tasks.values():
                name = getattr(value.function, "__name__", "task")
                candidates = (name, *(f"{name}_{number}" for number in range(2, len(tasks) + 2)))
                tasks[next(each for each in candidates if each not in tasks)] = value
    return tasks


def _reject_unbound_call(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Awaitable[Any]:
    raise RuntimeError(
        "a task must be defined while the policy loads, and be called from a handler; elsewhere call its `.function`"
    )
