"""Asynchronous user lookup: from the shared cache, else by one shared database query.

While the database is down, cached users stay valid for longer (`stale_seconds`) and do not wait;
uncached users get 503, never 403. A statement that the database rejects fails only that query and
does not mark the database as down.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from proxy.core.context import WorkerContext
from proxy.core.pending import LATE, Late, Pending
from proxy.features.auth.result_cache import (
    ABSENT,
    ASK_AGAIN_SECONDS,
    FOUND,
    UNKNOWN,
    AnswerCache,
    CachedAnswer,
    answer_of,
)
from proxy.features.auth.user_queries import AliasQuestion, Field, Rows, UserQuestion
from proxy.limits import bounds
from proxy.limits.counters import AUTH_FETCH_FAILURES, AUTH_FETCHES, AUTH_WAITS
from proxy.sip.uri import Uri, escape_user, parse_uri, unescape_user
from proxy.storage.queries import Status

FETCH_SECONDS = bounds.FETCH_SECONDS
WAITERS = bounds.FETCH_WAITERS
ASKED_ANEW = 20  # per second
AWAY_SECONDS = 1.0  # pause before querying an unresponsive database again
REFUSED = 4  # status for other workers: the database rejected the query
SLOW = 5  # status for other workers: the query timed out, but the database is up


class Fetched(Protocol):
    """A query result from the storage process: `status` 0 with rows, or an error status."""

    status: int
    rows: Rows


Ask = Callable[[bytes, list[Field], Pending], None]
Tell = Callable[[bytes], None]


class Inquiry(Pending):
    """A running user query, which caches its result and notifies the other workers.

    A result that arrives after the timeout is still cached. Otherwise a database that is slower
    than the request rate would get ever more useless queries.
    """

    def __init__(self, user_lookup: UserLookup, question: UserQuestion) -> None:
        self.promise()
        self.user_lookup = user_lookup
        self.question = question

    def finish(self, result: Fetched | Late) -> None:
        """Handle the query result or a timeout (LATE); a result may still follow a timeout."""
        was_late = self.done
        Pending.finish(self, result)
        key = self.question.key
        if isinstance(result, Late):
            self.user_lookup.failed(key, SLOW if self.user_lookup.is_heard_of() else UNKNOWN)
        elif result.status == Status.ANSWERED:
            self.user_lookup.answered(key, self.question.encode(result.rows))
        elif not was_late:
            self.user_lookup.failed(key, REFUSED if result.status == Status.FAILED else UNKNOWN)


class UserLookup:
    """One worker's cached lookup of users; `ask` queries storage, `tell` notifies workers."""

    def __init__(self, worker: WorkerContext, answers: AnswerCache, ask: Ask, tell: Tell) -> None:
        self.worker = worker
        self.answers = answers
        self.ask = ask
        self.tell = tell
        self.waiting: dict[bytes, list[Pending]] = {}
        self.asking: set[bytes] = set()  # the keys in `waiting` that this worker has queried itself
        self.away = False  # True if the database was last seen unresponsive
        self.away_until = 0.0
        self.heard_at = -FETCH_SECONDS
        self.anew_at = 0  # the second that `asked_anew` counts forced refreshes for
        self.asked_anew = 0

    def known(self, question: UserQuestion) -> CachedAnswer | None:
        """Return a usable cached result without waiting, or None if a query is needed."""
        now = self.worker.wall
        answer = self.answers.look(question.key)
        if self.answers.is_fresh(answer, now):
            if self.answers.is_ageing(answer, now) and self.worker.now >= self.away_until:
                self.fetch(question, answer)
            return answer
        if self.away and self.answers.is_tolerable(answer, now):
            if self.worker.now >= self.away_until:
                self.is_away()  # extend the pause: one background query probes the database
                self.fetch(question, answer)
            return answer
        return None

    def may_ask_anew(self, answer: CachedAnswer) -> bool:
        """Return True if a cached result may be refreshed early, e.g. after a wrong password.

        A very recent result is not refreshed, and a running refresh is awaited. Refreshes are
        rate-limited, so that password guessing slows down neither the database nor this worker.
        """
        now = self.worker.wall
        # UNKNOWN: the cache was full
        heard = answer.asked if answer.state == UNKNOWN else answer.fetched
        if now < heard + ASK_AGAIN_SECONDS:
            return False
        if now != self.anew_at:
            self.anew_at = now
            self.asked_anew = 0
        self.asked_anew += 1
        return self.asked_anew <= ASKED_ANEW and not self.away

    async def find(self, question: UserQuestion, anew: bool = False) -> CachedAnswer | None:
        """Return a query's result, waiting if needed; None if uncached and the database is down.

        With `refresh`, a cached result that is more than a few seconds old is not accepted.
        """
        answer = self.known(question)
        is_old = (
            anew and answer is not None and self.worker.wall >= answer.fetched + ASK_AGAIN_SECONDS
        )
        if answer is not None and not is_old:
            return answer
        if self.worker.now >= self.away_until:
            answer = await self.wait_for(question)
            if answer is not None:
                return answer
        answer, now = self.answers.look(question.key), self.worker.wall
        # Use another worker's result whose notification was lost, or else a stale result.
        known = self.answers.is_fresh(answer, now) or self.answers.is_tolerable(answer, now)
        return answer if known else None

    async def wait_for(self, question: UserQuestion, anew: bool = False) -> CachedAnswer | None:
        """Wait for a query's result, whichever worker runs it; return None on failure or timeout.

        The querying worker announces the result or the failure. If neither arrives, that worker has
        crashed, and this one runs the query itself (`refresh`).
        """
        key = question.key
        waiting = self.waiting.get(key)
        if waiting is not None and len(waiting) >= WAITERS:
            return None
        pending = Pending()
        if not self.worker.pendings.begin(pending, FETCH_SECONDS, self.worker.now):
            return None
        self.worker.counters.add(AUTH_WAITS, 1)
        if waiting is None:
            waiting = self.waiting[key] = []
        waiting.append(pending)
        if key not in self.asking and (anew or self.may_ask(key)):
            self.asking.add(key)
            self.put(question)
        is_asked = key in self.asking
        if not is_asked:
            known = self.answers.look(key)
            # Storage may just have cached the result by preloading, which sends no notification.
            if known.fetched >= known.asked and self.answers.is_fresh(known, self.worker.wall):
                self.go_on(key, known)
        result = await pending
        if self.waiting.get(key) is waiting:  # timed out; otherwise `go_on` has removed the list
            waiting.remove(pending)
            if not waiting:
                del self.waiting[key]
                self.asking.discard(key)
        if result is LATE and not is_asked:
            known = self.answers.look(key)  # perhaps only the notification was lost
            if self.answers.is_fresh(known, self.worker.wall):
                return known
            return await self.wait_for(question, True)
        if result is LATE and not self.is_heard_of():
            self.is_away()
            # otherwise each worker would wait for its own timeout
            self.tell(bytes((UNKNOWN,)) + key)
        answer: CachedAnswer | None = result or None
        return answer

    def fetch(self, question: UserQuestion, answer: CachedAnswer) -> None:
        """Start a query unless another process on this node is already running it."""
        if self.answers.may_ask(question.key, answer, self.worker.wall):
            self.put(question)

    def may_ask(self, key: bytes) -> bool:
        """Claim the query for a key; return False if another process is already running it."""
        return self.answers.may_ask(key, self.answers.look(key), self.worker.wall)

    def put(self, question: UserQuestion) -> None:
        """Send a query to storage unconditionally."""
        self.worker.counters.add(AUTH_FETCHES, 1)
        self.ask(question.kind, question.fields(), Inquiry(self, question))

    def answered(self, key: bytes, body: bytes | None) -> None:
        """Cache a query result, resume the waiting requests and notify the other workers."""
        self.is_back()
        state = ABSENT if body is None else FOUND
        self.answers.keep(key, state, body or b"", self.worker.wall)
        self.go_on(key, answer_of(state, body or b"", self.worker.wall))
        self.tell(bytes((state,)) + key)

    def failed(self, key: bytes, why: int) -> None:
        """Resume the requests that wait for a failed query, and notify the other workers."""
        self.worker.counters.add(AUTH_FETCH_FAILURES, 1)
        self.give_up(key, why)
        self.tell(bytes((why,)) + key)

    def give_up(self, key: bytes, why: int) -> None:
        """Resume waiting requests without a result; `why` is UNKNOWN, REFUSED or SLOW."""
        if why == UNKNOWN:
            self.is_away()
        elif why == REFUSED:
            self.is_back()
        self.go_on(key, None)

    def told(self, news: bytes) -> None:
        """Handle another worker's notification of a query result: a state byte and the key."""
        state, key = news[0], news[1:]
        if state in (UNKNOWN, REFUSED, SLOW):
            self.give_up(key, state)
            return
        self.is_back()
        if state == ABSENT:
            self.go_on(key, answer_of(ABSENT, b"", self.worker.wall))
        elif key in self.waiting:
            answer = self.answers.look(key)
            self.go_on(key, answer if self.answers.is_fresh(answer, self.worker.wall) else None)

    def is_heard_of(self) -> bool:
        """Return True if the database has responded within the last FETCH_SECONDS."""
        return self.worker.now < self.heard_at + FETCH_SECONDS

    def is_away(self) -> None:
        """Mark the database as down and pause queries briefly."""
        self.away = True
        self.away_until = self.worker.now + AWAY_SECONDS

    def is_back(self) -> None:
        """Mark the database as up after it has responded to any worker."""
        self.away = False
        self.away_until = 0.0
        self.heard_at = self.worker.now

    def go_on(self, key: bytes, answer: CachedAnswer | None) -> None:
        """Resume all requests that wait for a key."""
        self.asking.discard(key)
        for pending in self.waiting.pop(key, ()):
            pending.finish(answer)


async def behind_alias(user_lookup: UserLookup, uri: Uri) -> bytes | None:
    """Return the URI of the user who owns an alias; None if not an alias or on failure."""
    if not uri.is_sip or not uri.user:
        return None
    found = await user_lookup.find(AliasQuestion(unescape_user(uri.user), uri.host))
    if found is None or found.state != FOUND:
        return None
    name, _, domain = found.body.partition(b"\0")
    raw = b"sip:" + escape_user(name) + b"@" + domain
    return parse_uri(raw).raw
