"""The base class for a run of a policy handler that has no SIP request."""

from __future__ import annotations

from proxy.core.async_operations import AsyncOperation
from proxy.core.runner import PolicyRunner
from proxy.limits.bounds import MAX_ASYNC_OPERATIONS_WITHOUT_AWAIT


class PolicyBackgroundTask(PolicyRunner):
    """One run of a policy handler that is not triggered by a SIP request, such as a periodic job."""

    _operations_before_resume = 0

    def resume(self, operation: AsyncOperation) -> None:
        """Continue the handler if it awaits `operation`, and restart the count toward the limit on operations."""
        if operation is self.awaited_operation:
            self._operations_before_resume = self.operation_count
        super().resume(operation)

    def enforce_async_operation_limit(self) -> None:
        """Count a request, lookup, task or sleep. Raise RuntimeError if too many start without a suspension.

        Unlike a request, such a handler may work through a list of any length. The limit only stops a loop
        that would block the worker.
        """
        self.operation_count += 1
        if self.operation_count - self._operations_before_resume > MAX_ASYNC_OPERATIONS_WITHOUT_AWAIT:
            raise RuntimeError(
                f"the job started {MAX_ASYNC_OPERATIONS_WITHOUT_AWAIT} requests and lookups without waiting for any"
            )
