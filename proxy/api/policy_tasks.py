"""Runs the policy's `on_start` and `on_event` handlers in one worker."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any

import orjson

from proxy.api.background_task import PolicyBackgroundTask
from proxy.core.context import WorkerContext
from proxy.shm.policy_events import build_profile_marker, read_event_name

TaskHandler = Callable[..., Coroutine[Any, Any, None]]


class EventSubscriber:
    """An `on_event` handler. `run` gets the decoded event and the task. `profile` is "" if it takes all events."""

    def __init__(self, name: str, run: TaskHandler, profile: str) -> None:
        self.name = name
        self.run = run
        self.profile = profile
        # Every accepted event contains this, so most others need not be decoded.
        self.profile_marker = build_profile_marker(profile) if profile else b""

    def accepts(self, data: dict[str, Any]) -> bool:
        """Return True if the handler is to run for an event with these fields."""
        for name, _ in data.get("profiles", ()):
            if name == self.profile:
                return True
        return not self.profile


class PolicyEventHandlers:
    """The `on_start` and `on_event` handlers of a worker's current policy."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._pending_on_start_handlers: Sequence[TaskHandler] = ()
        self._handlers_by_event: Mapping[str, Sequence[EventSubscriber]] = {}

    def set_handlers(self, on_start: Sequence[TaskHandler], on_event: Mapping[str, Sequence[EventSubscriber]]) -> None:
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
        for handler in self._handlers_by_event.get(read_event_name(message), ()):
            if handler.profile_marker not in message:
                continue
            event = orjson.loads(message)  # each handler may change its copy
            if handler.accepts(event["data"]):
                task = PolicyEventHandlerTask(self._worker, handler.name)
                task.start(partial(handler.run, event))


class PolicyEventHandlerTask(PolicyBackgroundTask):
    """One run of an `on_start` or `on_event` handler."""

    def __init__(self, worker: WorkerContext, name: str) -> None:
        super().__init__(worker)
        self._handler_name = name

    def extra_log_fields(self) -> dict[str, object]:
        """Return the handler's name as a context field for log lines."""
        return {"work": self._handler_name}
