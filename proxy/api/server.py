"""The part of the policy API that needs no request: `Server`, and the `every` decorator."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any

from proxy.core.context import WorkerContext
from proxy.core.pending import Pending
from proxy.core.policy_usage import Asked
from proxy.core.runner import PolicyRunner, Text
from proxy.features.dialog_tracking.profiles import call_tracker_of
from proxy.features.home_nodes.forwarding import still_there
from proxy.features.lookups.http_lookup import (
    DISABLED,
    HttpAnswer,
    HttpLookup,
    Lookups,
    check_question,
    failed,
)
from proxy.features.lookups.sql_query import SqlAnswer, SqlChange, SqlQueries, Value
from proxy.features.policy_tools.dialplan import Translation
from proxy.features.policy_tools.ratelimit import Ratelimit
from proxy.features.policy_tools.toolbox import Toolbox
from proxy.features.uac.policy_requests import Answer, Sending, Wanted, checked
from proxy.registrar.lookup import Target
from proxy.script_tables.table import ScriptTable
from proxy.sip.grammar import as_bytes, as_text
from proxy.sip.uri import parse_uri

LONGEST_S = 2_592_000  # between two runs of work by the clock: 30 days
LEVELS = ("debug", "info", "warning", "error")
Work = Callable[[Any], Coroutine[Any, Any, None]]

if TYPE_CHECKING:
    _Runner = PolicyRunner
else:
    _Runner = object  # a compiled class can have only one compiled base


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


class Server(_Runner):
    """The operations that every policy function may use, with or without a request.

    This is a mixin for subclasses of `PolicyRunner`: `Request` and `Task`.
    """

    __slots__ = ()

    worker: WorkerContext

    def log(self, event: str, level: str = "info", **fields: object) -> None:
        """Write a line to the log; `event` is a constant phrase."""
        if level not in LEVELS:
            raise ValueError(f"a level is {', '.join(LEVELS)}, not {level}")
        getattr(self.worker.log, level)(event, **{**self.concerned(), **fields})

    def sleep(self, seconds: float) -> Awaitable[None]:
        """Wait; the worker does other things meanwhile. At most five minutes."""
        return Asked("sleep", self.pause(seconds))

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
        if Lookups not in worker.features:
            lookup = HttpLookup()
            lookup.finish(failed(DISABLED))
        else:
            lookup = worker.features[Lookups].ask(url, body, content_type, timeout, worker.now)
        return lookup

    def sql_query(
        self, statement: Text, *, timeout: float = 1.0, **values: Value
    ) -> Awaitable[SqlAnswer]:
        """Read from the databases of [storage]; await it for a SqlAnswer, which may be a failure.

        Each `:name` in the statement is the value given as name=.
        """
        if SqlQueries not in self.worker.features:
            raise RuntimeError("this node has no databases")
        self.take_turn()
        return Asked(
            "sql_query", self.worker.features[SqlQueries].query(as_text(statement), values, timeout)
        )

    def sql_execute(
        self, statement: Text, *, timeout: float = 1.0, **values: Value
    ) -> Awaitable[SqlChange]:
        """Change rows in the databases of [storage]; awaited, it is an SqlChange.

        Values stand beside the statement as in `sql_query`.
        """
        if SqlQueries not in self.worker.features:
            raise RuntimeError("this node has no databases")
        self.stay()
        self.take_turn()
        changing: Pending = self.worker.features[SqlQueries].change(
            as_text(statement), values, timeout
        )
        return changing

    def pipe(self, name: Text, limit: int | None = None, algorithm: str | None = None) -> bool:
        """Whether one more may pass this pipe now; asking counts what is let pass."""
        if Ratelimit not in self.worker.features:
            raise RuntimeError("this node has no pipes")
        return self.worker.features[Ratelimit].check(
            as_text(name), limit, algorithm, self.worker.now
        )

    def table(self, name: Text) -> ScriptTable:
        """What [tables.NAME] keeps for all workers and nodes."""
        try:
            return self.worker.features[Toolbox].tables[as_text(name)].used_by(self.stay)
        except KeyError:
            raise ValueError(f"there is no [tables.{as_text(name)}]") from None

    def ban(self, address: Text, seconds: float) -> bool:
        """Have all nodes drop what an address sends; False for one that is trusted."""
        bans = self.worker.features[Toolbox].bans
        if bans is None:
            raise RuntimeError("ban() needs [flood] enabled = true")
        return bans.ban(as_text(address), seconds)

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
        return self.worker.features[Toolbox].dialplan.translate(number, plan)

    def count(self, name: Text, by: int = 1) -> None:
        """Add to a figure of [metrics] counters."""
        if by < 0:
            raise ValueError("a figure only rises; profiles know what comes and goes")
        figures = self.worker.features[Toolbox].figures
        if figures is None:
            raise RuntimeError("this node has no figures")
        try:
            figures.count(as_text(name), by)
        except KeyError:
            raise ValueError(f"[metrics] counters has no {as_text(name)}") from None

    def profile_size(self, name: Text, value: Text = "") -> int:
        """How many dialogs are in a profile; without a value in all values of it together."""
        store = call_tracker_of(self.worker).tracker.store
        return store.profiles.size(as_bytes(name), as_bytes(value), self.worker.wall)

    def lookup(self, uri: Text) -> list[Target]:
        """The registered contacts of a user, by q."""
        worker = self.worker
        phones = worker.registrar.phones_of(parse_uri(as_bytes(uri)), "", worker.wall)
        return still_there(worker, phones)


class Task(Server, PolicyRunner):
    """A run of a policy function that has no request, such as a timer or a password lookup."""
