"""Runs the coroutines of a policy, without an event loop.

Each request drives its own coroutine: it runs until the next await, and resumes when the awaited
result arrives. Timers and password lookups, which have no request, are driven the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

import cython

from proxy.core.context import WorkerContext
from proxy.core.fork import ForkUser
from proxy.core.pending import Pending
from proxy.core.policy_errors import is_told, place_of
from proxy.core.policy_usage import FORGOTTEN, Unawaited
from proxy.errors import BadMessage, Dispatched, Refused
from proxy.limits.bounds import POLICY_TURNS
from proxy.limits.counters import POLICY_ERRORS

Text = str | bytes  # policies may pass names and values as either

if not cython.compiled:

    def advance(coroutine: Coroutine[Any, Any, Any], ended: Any) -> Any:
        """Run a coroutine to its next await; return the awaited object, or `ended` if it
        returns.
        """
        # next() with a default and not send(): a StopIteration would cost more than the policy
        return next(coroutine.__await__(), ended)


class Sleep(Pending):
    """An awaitable delay."""

    def fire(self, timer: int, now: float) -> None:
        """End the delay."""
        self.finish(None)


ENDED = Pending()  # returned instead of an awaitable when the policy has finished


class PolicyRunner(ForkUser):
    """Drives one coroutine of the policy, and reports its errors."""

    def __init__(self, worker: WorkerContext) -> None:
        self.serve(worker)

    def serve(self, worker: WorkerContext) -> None:
        """Initialise the state; subclasses call this because `super()` is slow when compiled."""
        self.worker = worker
        self.coroutine: Coroutine[Pending, None, None] | None = None
        self.awaited: Pending | None = None
        self.turns = 0
        self.unconfirmed = False  # authorize() was called, and not awaited yet

    def cause(self) -> bytes:
        """Return a unique ID for this policy run, from which generated requests derive theirs."""
        worker = self.worker
        version = worker.clock.tick(worker.wall_ms)
        return b"%d %d %d" % (worker.registrar.rules.node, worker.counters.at, version)

    def stay(self) -> None:
        """Ensure that this worker owns the run before a side effect; else raise Dispatched."""
        if not self.can_wait():
            raise Dispatched

    def start(self, policy: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        """Create the policy coroutine and run it to its first await."""
        self.coroutine = policy(self)
        self.step()

    def step(self) -> None:
        """Resume the policy; an awaitable that it discards without `await` is a policy error."""
        if FORGOTTEN:  # left over from another run
            FORGOTTEN.clear()
        self.run_on()
        if FORGOTTEN or (self.unconfirmed and self.coroutine is None):
            self.coroutine = None
            self.mistaken(self.forgotten())

    def run_on(self) -> None:
        """Run the policy coroutine to its next await or its end, handling its exceptions."""
        coroutine = self.coroutine
        if coroutine is None:
            return
        try:
            awaited = advance(coroutine, ENDED)
        except BadMessage as error:
            self.coroutine = None
            self.refused(error)
        except Dispatched:
            self.coroutine = None
            self.let_go()
        except BaseException as error:  # noqa: BLE001 - a policy may raise anything, or sys.exit()
            self.coroutine = None
            self.mistaken(error)
        else:
            if awaited is ENDED:
                self.coroutine = None
                self.ended()
            elif not isinstance(awaited, Pending) or not self.may_await(awaited):
                self.coroutine = None
                self.mistaken(
                    TypeError("the policy awaited an object that sipherd cannot complete")
                )
            elif self.can_wait():
                self.awaited = awaited
                awaited.waiter = self
            else:
                self.coroutine = None

    def may_await(self, pending: Pending) -> bool:
        """Return True if `pending` is going to complete and has no other waiter."""
        return pending.under_way and pending.waiter is None

    def can_wait(self) -> bool:
        """Return True if the policy may be suspended and resumed later."""
        return True

    def resume(self, pending: Pending) -> None:
        """Resume the policy if `pending` is what it is waiting for."""
        if pending is self.awaited:
            self.awaited = None
            self.step()

    def take_turn(self) -> None:
        """Count one relay, lookup or wait; raise RuntimeError above POLICY_TURNS."""
        self.turns += 1
        if self.turns > POLICY_TURNS:
            raise RuntimeError(
                f"the policy reached the limit of {POLICY_TURNS} relays, lookups and waits"
            )

    def pause(self, seconds: float) -> Pending:
        """Return an awaitable that finishes after `seconds`."""
        return self.wait_for(Sleep(), seconds)

    def wait_for(self, pending: Pending, seconds: float) -> Pending:
        """Give `pending` a deadline of `seconds`; raise Refused (503) if too many are pending."""
        self.take_turn()
        if not self.worker.pendings.begin(pending, seconds, self.worker.now):
            raise Refused("Too Many Pending Requests", 503, b"Retry-After: 5\r\n")
        return pending

    def ended(self) -> None:
        """Handle the normal return of the policy."""

    def let_go(self) -> None:
        """Clean up after the policy run was handed to another worker."""

    def refused(self, error: BadMessage) -> None:
        """Handle a BadMessage from the policy: malformed SIP or an exceeded limit."""
        self.mistaken(error)

    def mistaken(self, error: BaseException) -> None:
        """Log an exception in the policy, and clear any record of missing awaits."""
        self.report_mistake(error)
        self.unconfirmed = False
        FORGOTTEN.clear()

    def forgotten(self) -> Unawaited:
        """Return the exception that names the calls which the policy has not awaited."""
        names = ["authorize"] if self.unconfirmed else FORGOTTEN
        return Unawaited("missing await for " + ", ".join([f"{name}()" for name in names]))

    def report_mistake(self, error: BaseException) -> None:
        """Count a policy error and log it, with a traceback the first time."""
        worker = self.worker
        worker.counters.add(POLICY_ERRORS, 1)
        times, trace = worker.mistakes.note(error)
        if is_told(times):
            worker.log.error(
                "policy failed",
                at=place_of(error),
                error=repr(error),
                **self.concerned(),
                times=times,
                trace=trace,
            )

    def concerned(self) -> dict[str, object]:
        """Return the context fields for log lines."""
        return {}
