"""A worker's side of a task call: its limits, its timeout, its result and its statistics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from proxy.core.async_operations import AsyncOperation, rounded_timeout_s
from proxy.core.context import WorkerContext
from proxy.core.policy_usage import MissingAwaitError
from proxy.features.tasks.plain_data import PlainDataCodec
from proxy.features.tasks.task import TaskError
from proxy.limits.bounds import MAX_TASK_DATA_BYTES
from proxy.limits.counters import TASK_CALLS, TASK_FAILURES
from proxy.shm.task_statistics import TaskStatisticsRow


class TaskCall(AsyncOperation):
    """One call of a task, which a policy may await."""

    def __init__(self, client: TaskClient, now: float) -> None:
        AsyncOperation.__init__(self)
        self.client = client
        self.started_at = now
        self.failure_reason = ""

    def __bool__(self) -> bool:
        raise MissingAwaitError(f"missing await for {self.client.name}()")

    def outcome(self) -> Any:
        """Return the task's result, or raise TaskError."""
        if self.failure_reason:
            raise TaskError(self.result, self.failure_reason)
        return self.client.codec.decode(self.result)

    def succeed(self, data: bytes) -> None:
        """Complete the call with its encoded result, unless it has timed out."""
        if not self.is_done:
            client = self.client
            client.statistics.record_duration(client.worker.now - self.started_at)
            self.finish(data)

    def fail(self, reason: str, detail: str) -> None:
        """Complete the call with a failure, unless it has timed out. `reason` is that of `TaskError`."""
        if not self.is_done:
            self.finish(self.record_failure(reason, detail))

    def record_failure(self, reason: str, detail: str) -> str:
        """Count and log the failure of this call, and return the message for its `TaskError`."""
        client, worker = self.client, self.client.worker
        self.failure_reason = reason
        client.statistics.record_duration(worker.now - self.started_at)
        client.statistics.record_failure(reason)
        worker.counters.add(TASK_FAILURES, 1)
        worker.log.warning("task failed", task=client.name, reason=reason, detail=detail)
        return f"{client.name}: {detail}"

    def on_timer(self, timer: int, now: float) -> None:
        """Fail the call, because its time is up."""
        if not self.is_done:
            self.fail("timeout", describe_timeout(self.client.timeout_s))


class TaskClient:
    """Starts the calls of one task in one worker. `submit` gets each call with its encoded arguments."""

    def __init__(
        self,
        worker: WorkerContext,
        name: str,
        timeout_s: float,
        codec: PlainDataCodec,
        statistics: TaskStatisticsRow,
        submit: Callable[[TaskCall, bytes], None],
    ) -> None:
        self.worker = worker
        self.name = name
        self.timeout_s = rounded_timeout_s(timeout_s)
        self.codec = codec
        self.statistics = statistics
        self._submit = submit

    def start(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> TaskCall:
        """Start a call. Raise TypeError if an argument is not plain data."""
        data = self.codec.encode_arguments(args, kwargs)
        worker = self.worker
        runner = worker.running_policy
        if runner is not None:  # None in an `on_reply` handler
            runner.ensure_worker_owns_request()
            runner.enforce_async_operation_limit()
        worker.counters.add(TASK_CALLS, 1)
        call = TaskCall(self, worker.now)
        if len(data) > MAX_TASK_DATA_BYTES:
            call.fail("too_large", f"the arguments exceed {MAX_TASK_DATA_BYTES} bytes")
        elif worker.pending_policy_operations.try_add_with_timeout(call, self.timeout_s, worker.now):
            self._submit(call, data)
        else:
            call.result = call.record_failure("queue_full", "too many lookups and tasks are pending in this worker")
        return call


def describe_timeout(timeout_s: float) -> str:
    """Return the text for a call that has timed out."""
    return f"no result within {timeout_s:g} s"
