"""Runs the policy's `on_start` and `on_event` handlers in one worker."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

import orjson

from proxy.api.server import PolicyBackgroundTask
from proxy.core.context import WorkerContext

TaskHandler = Callable[..., Coroutine[Any, Any, None]]


class PolicyEventHandlers:
    """The `on_start` and `on_event` handlers of a worker's current policy."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._pending_on_start_handlers: Sequence[TaskHandler] = ()
        self._handlers_by_event: Mapping[str, Sequence[TaskHandler]] = {}

    def set_handlers(self, on_start: Sequence[TaskHandler], on_event: Mapping[str, Sequence[TaskHandler]]) -> None:
        """Install a policy's `on_start` and `on_event` handlers; running ones are not stopped."""
        self._pending_on_start_handlers, self._handlers_by_event = on_start, on_event

    def run_start_handlers(self) -> None:
        """Start the current policy's `on_start` handlers.

        They run only once per loaded policy; further calls do nothing.
        """
        handlers, self._pending_on_start_handlers = self._pending_on_start_handlers, ()
        for handler in handlers:
            PolicyEventHandlerTask(self._worker, handler.__name__).start(handler)

    def on_event(self, message: bytes) -> None:
        """Start the policy's `on_event` handlers for an event. `message` is the event as JSON, in
        the format in which events are sent to the webhook.
        """
        event = orjson.loads(message)
        for index, handler in enumerate(self._handlers_by_event.get(event["type"], ())):
            handler_run = PolicyEventHandlerTask(self._worker, handler.__name__)
            # each handler may change its copy
            handler_run.start_handler_with_argument(handler, orjson.loads(message) if index else event)


class PolicyEventHandlerTask(PolicyBackgroundTask):
    """One run of an `on_start` or `on_event` handler."""

    def __init__(self, worker: WorkerContext, name: str) -> None:
        super().__init__(worker)
        self._handler_name = name

    def start_handler_with_argument(self, handler: TaskHandler, argument: object) -> None:
        """Start the coroutine `handler(server, argument)`, such as an `on_event` handler."""
        self.start(lambda task: handler(task, argument))

    def extra_log_fields(self) -> dict[str, object]:
        """Return the handler's name as a context field for log lines."""
        return {"work": self._handler_name}
