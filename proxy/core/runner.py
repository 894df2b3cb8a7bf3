"""Runs the coroutines of a policy, without an event loop.

Each request drives its own coroutine: it runs until the next await, and resumes when the awaited
result arrives. Timers and password lookups, which have no request, are driven the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

import cython

from proxy.core.async_operations import AsyncOperation
from proxy.core.context import WorkerContext
from proxy.core.fork import ForkResultHandler
from proxy.core.policy_errors import policy_error_location, should_log_nth_error
from proxy.core.policy_usage import RECORDED_MISSING_AWAITS, MissingAwaitError
from proxy.errors import BadMessage, PolicyAborted, PolicyRestarted, RequestRejected
from proxy.limits.bounds import MAX_ASYNC_OPERATIONS_PER_REQUEST
from proxy.limits.counters import POLICY_ERRORS

StrOrBytes = str | bytes

if not cython.compiled:

    def _advance(coroutine: Coroutine[Any, Any, Any], sentinel: Any) -> Any:
        """Run a coroutine to its next await; return the awaited object, or `sentinel` if it returns."""
        # next() with a default and not send(): a StopIteration would cost more than the policy
        return next(coroutine.__await__(), sentinel)


class SleepAwaitable(AsyncOperation):
    """The awaitable that suspends a policy coroutine until a timer expires."""

    def on_timer(self, timer: int, now: float) -> None:
        """Resume the sleeping policy coroutine, because its delay has passed."""
        self.finish(None)


# returned instead of an awaitable when the policy has finished
_POLICY_FINISHED_SENTINEL = AsyncOperation()


class PolicyRunner(ForkResultHandler):
    """Runs one coroutine of the routing policy: starts it, resumes it when an awaited result
    arrives, and reports its errors.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.init_runner(worker)

    def init_runner(self, worker: WorkerContext) -> None:
        """Initialise the runner with no policy coroutine yet. Subclasses call this instead of
        `super().__init__`, which is slow in compiled code.
        """
        self.worker = worker
        self.coroutine: Coroutine[AsyncOperation, None, None] | None = None
        self.awaited_operation: AsyncOperation | None = None
        self.operation_count = 0
        self.has_unawaited_authorize = False  # authorize() was called, and not awaited yet

    def policy_run_id(self) -> bytes:
        """Return a unique ID for this invocation of the policy function.

        Requests that the policy originates derive their own identifiers from it.
        """
        worker = self.worker
        version = worker.record_version_clock.next_version(worker.wall_ms)
        return b"%d %d %d" % (worker.registrar.rules.node, worker.counters.first_counter_offset, version)

    def ensure_worker_owns_request(self) -> None:
        """Create the request's server transaction before the policy causes side effects, so that no
        other worker runs the policy for it again.

        Raise `PolicyAborted` if the request was rejected or handed to the worker that owns its
        Call-ID.
        """
        if not self.prepare_for_policy_await():
            raise PolicyAborted

    def start(self, policy: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        """Create the policy coroutine and run it to its first await."""
        self.coroutine = policy(self)
        self.resume_policy()

    def resume_policy(self) -> None:
        """Continue running the policy coroutine, and report an error if it has called an
        asynchronous API method without `await`.
        """
        if RECORDED_MISSING_AWAITS:  # left over from another run
            RECORDED_MISSING_AWAITS.clear()
        outer_policy = self.worker.running_policy
        self.worker.running_policy = self
        try:
            self._advance_policy()
        finally:
            self.worker.running_policy = outer_policy
        if RECORDED_MISSING_AWAITS or (self.has_unawaited_authorize and self.coroutine is None):
            self.coroutine = None
            self.on_policy_error(self.make_missing_await_error())

    def _advance_policy(self) -> None:
        """Run the policy coroutine to its next await or its end, handling its exceptions."""
        coroutine = self.coroutine
        if coroutine is None:
            return
        try:
            awaited = _advance(coroutine, _POLICY_FINISHED_SENTINEL)
        except BadMessage as error:
            self.coroutine = None
            self.on_bad_message(error)
        except PolicyAborted:
            self.coroutine = None
            self.on_request_moved_to_other_worker()
        except PolicyRestarted as restart:
            self.coroutine = restart.args[0](self)
            self._advance_policy()
        except BaseException as error:  # noqa: BLE001 - a policy may raise anything, or sys.exit()
            self.coroutine = None
            self.on_policy_error(error)
        else:
            if awaited is _POLICY_FINISHED_SENTINEL:
                self.coroutine = None
                self.on_policy_returned()
            elif not isinstance(awaited, AsyncOperation) or not self.can_await_without_hanging(awaited):
                self.coroutine = None
                self.on_policy_error(TypeError("the policy awaited an object that sipherd cannot complete"))
            elif self.prepare_for_policy_await():
                self.awaited_operation = awaited
                awaited.waiter = self
            else:
                self.coroutine = None

    def can_await_without_hanging(self, operation: AsyncOperation) -> bool:
        """Return True if the policy may await `operation`.

        The operation must be certain to complete, and nothing else may be waiting for it.
        """
        return operation.is_operation_running and operation.waiter is None

    def prepare_for_policy_await(self) -> bool:
        """Prepare for suspending the policy coroutine at an `await`. Return False if it must be
        abandoned instead. Subclasses override this; by default the result is True.
        """
        return True

    def resume(self, operation: AsyncOperation) -> None:
        """Resume the policy coroutine if it is waiting for the operation that has completed."""
        if operation is self.awaited_operation:
            self.awaited_operation = None
            self.resume_policy()

    def enforce_async_operation_limit(self) -> None:
        """Count one relay, lookup or wait by the policy, to detect an endless loop.

        Raise RuntimeError if one policy invocation exceeds the limit on such operations.
        """
        self.operation_count += 1
        if self.operation_count > MAX_ASYNC_OPERATIONS_PER_REQUEST:
            raise RuntimeError(
                f"the policy reached the limit of {MAX_ASYNC_OPERATIONS_PER_REQUEST} relays, lookups and waits"
            )

    def pause(self, seconds: float) -> AsyncOperation:
        """Return an awaitable that finishes after `seconds`."""
        return self.start_operation_timeout(SleepAwaitable(), seconds)

    def start_operation_timeout(self, operation: AsyncOperation, seconds: float) -> AsyncOperation:
        """Start the timeout of an asynchronous operation, and return the operation.

        Raise `RequestRejected` (503) if too many operations are pending already.
        """
        self.enforce_async_operation_limit()
        if not self.worker.pending_policy_operations.try_add_with_timeout(operation, seconds, self.worker.now):
            raise RequestRejected("Too Many Pending Requests", 503, b"Retry-After: 5\r\n")
        return operation

    def on_policy_returned(self) -> None:
        """Handle the end of a policy coroutine that has returned without an exception. Subclasses
        override this; by default nothing happens.
        """

    def on_request_moved_to_other_worker(self) -> None:
        """Clean up after the request was passed to another worker, which runs the policy again."""

    def on_bad_message(self, error: BadMessage) -> None:
        """Handle a BadMessage from the policy: malformed SIP or an exceeded limit."""
        self.on_policy_error(error)

    def on_policy_error(self, error: BaseException) -> None:
        """Log an exception that the policy raised. Also forget the API calls that it has not
        awaited, so that they are not reported as a missing `await`.
        """
        self.log_policy_error(error)
        self.has_unawaited_authorize = False
        RECORDED_MISSING_AWAITS.clear()

    def make_missing_await_error(self) -> MissingAwaitError:
        """Return a `MissingAwaitError` that names the API calls which the policy has not awaited."""
        names = ["authorize"] if self.has_unawaited_authorize else RECORDED_MISSING_AWAITS
        return MissingAwaitError("missing await for " + ", ".join([f"{name}()" for name in names]))

    def log_policy_error(self, error: BaseException) -> None:
        """Count a policy error and log it, with a traceback the first time."""
        worker = self.worker
        worker.counters.add(POLICY_ERRORS, 1)
        count, trace = worker.policy_error_counter.record_error(error)
        if should_log_nth_error(count):
            worker.log.error(
                "policy failed",
                at=policy_error_location(error),
                error=repr(error),
                **self.extra_log_fields(),
                times=count,
                trace=trace,
            )

    def extra_log_fields(self) -> dict[str, object]:
        """Return the fields, such as the Call-ID, that are added to each log line of this policy
        run. Subclasses override this; by default there are none.
        """
        return {}
