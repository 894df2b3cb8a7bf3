"""Runs the coroutines of a policy, without an event loop.

A policy is a coroutine that nobody but its own request drives. It is run to its next await and
resumed when that is there. Work without a request is driven the same way.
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

Text = str | bytes  # policies may write a name or value as either

if not cython.compiled:

    def advance(coroutine: Coroutine[Any, Any, Any], ended: Any) -> Any:
        """Run a coroutine to its next await and give what it awaits; `ended` at its end."""
        # next() with a default and not send(): a StopIteration would cost more than the policy
        return next(coroutine.__await__(), ended)


class Sleep(Pending):
    """Time that has to pass."""

    def fire(self, timer: int, now: float) -> None:
        """It has passed."""
        self.finish(None)


ENDED = Pending()  # in the place of what is awaited: the policy has come to its end


class PolicyRunner(ForkUser):
    """Drives one coroutine of the policy, and reports its errors."""

    def __init__(self, worker: WorkerContext) -> None:
        self.serve(worker)

    def serve(self, worker: WorkerContext) -> None:
        """What `__init__` of a subclass calls: `super()` is slow, compiled."""
        self.worker = worker
        self.coroutine: Coroutine[Pending, None, None] | None = None
        self.awaited: Pending | None = None
        self.turns = 0
        self.unconfirmed = False  # authorize() was called, and not awaited yet

    def cause(self) -> bytes:
        """What makes this work the one that it is; a repeated request is the same."""
        worker = self.worker
        version = worker.clock.tick(worker.wall_ms)
        return b"%d %d %d" % (worker.registrar.rules.node, worker.counters.at, version)

    def stay(self) -> None:
        """Before something that is not to be done twice: end here if another worker begins anew."""
        if not self.can_wait():
            raise Dispatched

    def start(self, policy: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        """Everything is at hand that the policy may look at."""
        self.coroutine = policy(self)
        self.step()

    def step(self) -> None:
        """Run the policy on. What it lets go without an `await` is its failure."""
        if FORGOTTEN:  # by somebody else
            FORGOTTEN.clear()
        self.run_on()
        if FORGOTTEN or (self.unconfirmed and self.coroutine is None):
            self.coroutine = None
            self.mistaken(self.forgotten())

    def run_on(self) -> None:
        """To the next await of the policy, or to its end."""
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
                self.mistaken(TypeError("it awaited what nobody will ever finish"))
            elif self.can_wait():
                self.awaited = awaited
                awaited.waiter = self
            else:
                self.coroutine = None

    def may_await(self, pending: Pending) -> bool:
        """Whether what the policy awaits will come, and to nobody else."""
        return pending.under_way and pending.waiter is None

    def can_wait(self) -> bool:
        """Whether the policy may go on later."""
        return True

    def resume(self, pending: Pending) -> None:
        """What the policy has awaited is there."""
        if pending is self.awaited:
            self.awaited = None
            self.step()

    def take_turn(self) -> None:
        """One thing more that the policy has to wait for; nobody needs many."""
        self.turns += 1
        if self.turns > POLICY_TURNS:
            raise RuntimeError(f"it has relayed, asked and waited {POLICY_TURNS} times")

    def pause(self, seconds: float) -> Pending:
        """Return an awaitable that finishes after `seconds`."""
        return self.wait_for(Sleep(), seconds)

    def wait_for(self, pending: Pending, seconds: float) -> Pending:
        """Take on a question for at most `seconds`; Refused when too many wait."""
        self.take_turn()
        if not self.worker.pendings.begin(pending, seconds, self.worker.now):
            raise Refused("Too many requests wait", 503, b"Retry-After: 5\r\n")
        return pending

    def ended(self) -> None:
        """The policy has returned."""

    def let_go(self) -> None:
        """Nothing more is to be done here."""

    def refused(self, error: BadMessage) -> None:
        """The policy has met with what is no SIP, or with a bound."""
        self.mistaken(error)

    def mistaken(self, error: BaseException) -> None:
        """The policy itself is at fault, whatever else it has forgotten: a log line."""
        self.report_mistake(error)
        self.unconfirmed = False
        FORGOTTEN.clear()

    def forgotten(self) -> Unawaited:
        """What the policy goes on without."""
        names = ["authorize"] if self.unconfirmed else FORGOTTEN
        return Unawaited("nobody has awaited " + ", ".join([f"{name}()" for name in names]))

    def report_mistake(self, error: BaseException) -> None:
        """Count it, and say where it comes from the first time."""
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
        """What a line of the log is about."""
        return {}
