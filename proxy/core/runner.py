"""What needs no message: a policy's functions that any of its work may use, and running that work.

A policy is a coroutine that nobody but its own request drives. It is run to its next await and
resumed when that is there. Work without a request is driven the same way.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from inspect import iscoroutinefunction
from typing import Any

import cython

from proxy.core.context import WorkerContext
from proxy.core.fork import ForkUser
from proxy.core.pending import Pending
from proxy.core.policy_errors import is_told, place_of
from proxy.core.policy_usage import FORGOTTEN, Asked, Unawaited
from proxy.errors import BadMessage, Dispatched, Refused
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.home_nodes.forwarding import still_there
from proxy.features.lookups.http_lookup import (
    DISABLED,
    HttpAnswer,
    HttpLookup,
    check_question,
    failed,
)
from proxy.features.lookups.sql_query import SqlAnswer, SqlChange, Value
from proxy.features.policy_tools.dialplan import Translation
from proxy.features.uac.policy_requests import Answer, Sending, Wanted, checked
from proxy.limits.bounds import POLICY_TURNS
from proxy.limits.counters import POLICY_ERRORS
from proxy.registrar.lookup import Target
from proxy.script_tables.table import ScriptTable
from proxy.sip.grammar import as_bytes, as_text
from proxy.sip.uri import parse_uri

Text = str | bytes  # policies may write a name or value as either
LONGEST_S = 2_592_000  # between two runs of work by the clock: 30 days
LEVELS = ("debug", "info", "warning", "error")

if not cython.compiled:

    def advance(coroutine: Coroutine[Any, Any, Any], ended: Any) -> Any:
        """Run a coroutine to its next await and give what it awaits; `ended` at its end."""
        # next() with a default and not send(): a StopIteration would cost more than the policy
        return next(coroutine.__await__(), ended)


Work = Callable[[Any], Coroutine[Any, Any, None]]


def every(seconds: float, tag: str = "") -> Callable[[Work], Work]:
    """Before `async def anything(server)`: run it so often, never twice at a time.

    Each node does so, or with a sharing tag the one that is active for it.
    """
    if not 1 <= seconds <= LONGEST_S:
        raise ValueError(f"every() takes 1 to {LONGEST_S} seconds, not {seconds!r}")

    def timed(work: Work) -> Work:
        if not iscoroutinefunction(work):
            raise TypeError(f"@every({seconds}) stands before an `async def`")
        work.every = seconds, tag  # type: ignore[attr-defined]
        return work

    return timed


class Sleep(Pending):
    """Time that has to pass."""

    def fire(self, timer: int, now: float) -> None:
        """It has passed."""
        self.finish(None)


ENDED = Pending()  # in the place of what is awaited: the policy has come to its end


class Server(ForkUser):
    """This server, as a policy sees it; a request is a server with a message."""

    def __init__(self, worker: WorkerContext) -> None:
        self.serve(worker)

    def serve(self, worker: WorkerContext) -> None:
        """What `__init__` of a subclass calls: `super()` is slow, compiled."""
        self.worker = worker
        self.coroutine: Coroutine[Pending, None, None] | None = None
        self.awaited: Pending | None = None
        self.turns = 0
        self.unconfirmed = False  # authorize() was called, and not awaited yet

    # -- what a policy may do -------------------------------------------------------------------

    def log(self, event: str, level: str = "info", **fields: object) -> None:
        """Write a line to the log; `event` is a constant phrase."""
        if level not in LEVELS:
            raise ValueError(f"a level is {', '.join(LEVELS)}, not {level}")
        getattr(self.worker.log, level)(event, **{**self.concerned(), **fields})

    def sleep(self, seconds: float) -> Awaitable[None]:
        """Wait; the worker does other things meanwhile. At most five minutes."""
        return Asked("sleep", self.wait_for(Sleep(), seconds))

    def http_get(self, url: Text, timeout: float = 1.0) -> Awaitable[HttpAnswer]:
        """Ask a web server; awaited, it is an HttpAnswer."""
        return Asked("http_get", self._look_up(as_text(url), None, "", timeout))

    def http_post(
        self,
        url: Text,
        body: Text,
        timeout: float = 1.0,
        content_type: Text = "application/json",
    ) -> Awaitable[HttpAnswer]:
        """Tell a web server something; awaited, it is an HttpAnswer."""
        return self._look_up(as_text(url), as_bytes(body), as_text(content_type), timeout)

    def _look_up(self, url: str, body: bytes | None, content_type: str, timeout: float) -> Pending:
        check_question(url, body, content_type)
        if body is not None:
            self.stay()
        self.take_turn()
        worker = self.worker
        if worker.lookups is None:
            lookup = HttpLookup()
            lookup.finish(failed(DISABLED))
        else:
            lookup = worker.lookups.ask(url, body, content_type, timeout, worker.now)
        return lookup

    def sql_query(
        self, statement: Text, *, timeout: float = 1.0, **values: Value
    ) -> Awaitable[SqlAnswer]:
        """Read from the databases of [storage]; await it for a SqlAnswer, which may be a failure.

        Each `:name` in the statement is the value given as name=.
        """
        if self.worker.database is None:
            raise RuntimeError("this node has no databases")
        self.take_turn()
        return Asked("sql_query", self.worker.database.query(as_text(statement), values, timeout))

    def sql_execute(
        self, statement: Text, *, timeout: float = 1.0, **values: Value
    ) -> Awaitable[SqlChange]:
        """Change rows in the databases of [storage]; awaited, it is an SqlChange.

        Values stand beside the statement as in `sql_query`.
        """
        if self.worker.database is None:
            raise RuntimeError("this node has no databases")
        self.stay()
        self.take_turn()
        changing: Pending = self.worker.database.change(as_text(statement), values, timeout)
        return changing

    def pipe(self, name: Text, limit: int | None = None, algorithm: str | None = None) -> bool:
        """Whether one more may pass this pipe now; asking counts what is let pass."""
        if self.worker.pipes is None:
            raise RuntimeError("this node has no pipes")
        return self.worker.pipes.check(as_text(name), limit, algorithm, self.worker.now)

    def table(self, name: Text) -> ScriptTable:
        """What [tables.NAME] keeps for all workers and nodes."""
        try:
            return self.worker.toolbox.tables[as_text(name)].used_by(self.stay)
        except KeyError:
            raise ValueError(f"there is no [tables.{as_text(name)}]") from None

    def ban(self, address: Text, seconds: float) -> bool:
        """Have all nodes drop what an address sends; False for one that is trusted."""
        if self.worker.toolbox.bans is None:
            raise RuntimeError("ban() needs [flood] enabled = true")
        return self.worker.toolbox.bans.ban(as_text(address), seconds)

    def send_request(
        self,
        method: str,
        uri: Text,
        *,
        headers: Text = b"",
        body: Text = b"",
        caller: Text | None = None,
        timeout: float = 32.0,
    ) -> Awaitable[Answer]:
        """Send a request of our own, outside calls; awaited, it is an Answer.

        A user of ours gets it on all phones. `headers` are whole lines, CRLF included.
        """
        sender = b"sip:" + self.worker.identity.host if caller is None else as_bytes(caller)
        wanted = Wanted(method, as_bytes(uri), sender, as_bytes(headers), as_bytes(body))
        checked(wanted)
        self.stay()
        sending = Sending(self.worker, wanted, b"%d %b" % (self.turns, self.cause()))
        self.wait_for(sending, timeout)
        sending.send()
        return sending

    def translate(self, number: Text, plan: int = 1) -> Translation | None:
        """What the rules of `dialplan` make of a number; None: no rule does."""
        return self.worker.toolbox.dialplan.translate(number, plan)

    def count(self, name: Text, by: int = 1) -> None:
        """Add to a figure of [metrics] counters."""
        if by < 0:
            raise ValueError("a figure only rises; profiles know what comes and goes")
        figures = self.worker.toolbox.figures
        if figures is None:
            raise RuntimeError("this node has no figures")
        try:
            figures.count(as_text(name), by)
        except KeyError:
            raise ValueError(f"[metrics] counters has no {as_text(name)}") from None

    def profile_size(self, name: Text, value: Text = "") -> int:
        """How many dialogs are in a profile; without a value in all values of it together."""
        store = self._calls().tracker.store
        return store.profiles.size(as_bytes(name), as_bytes(value), self.worker.wall)

    def _calls(self) -> CallTracker:
        """What tracks calls here; an error where nothing does."""
        calls: CallTracker | None = self.worker.calls
        if calls is None:
            raise RuntimeError("[dialog] is not enabled")
        return calls

    def lookup(self, uri: Text) -> list[Target]:
        """The registered contacts of a user, by q."""
        worker = self.worker
        phones = worker.registrar.phones_of(parse_uri(as_bytes(uri)), "", worker.wall)
        return still_there(worker, phones)

    # -- the policy at work ---------------------------------------------------------------------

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
