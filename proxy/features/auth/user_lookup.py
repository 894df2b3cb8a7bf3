"""What a policy wants to know of the database: from the cache, else asked once and awaited.

While the database is away, what was known is good for longer (`stale_seconds`) and nobody who is
known waits; what was not known becomes 503 and never 403. A statement that the database refuses is
no sign of its being away: that question alone stays without an answer.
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
ASKED_ANEW = 20  # times a second
AWAY_SECONDS = 1.0  # so long nobody else asks a database that did not answer
REFUSED = 4  # told to other workers: the database would not have the question
SLOW = 5  # likewise: there is no answer yet, of a database that does answer


class Fetched(Protocol):
    """What the storage process answers: `status` 0 and rows, or why there are none."""

    status: int
    rows: Rows


Ask = Callable[[bytes, list[Field], Pending], None]
Tell = Callable[[bytes], None]


class Inquiry(Pending):
    """One question to the database, of one worker; keeps the answer and lets the others know.

    An answer that comes too late for who waited is kept all the same: the next one need not ask.
    Else a database that is slower than telephones come would be asked ever more, for nothing.
    """

    def __init__(self, user_lookup: UserLookup, question: UserQuestion) -> None:
        self.promise()
        self.user_lookup = user_lookup
        self.question = question

    def finish(self, result: Fetched | Late) -> None:
        """The answer, or LATE; or LATE and then the answer."""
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
    """The questions of one worker; `ask` asks storage, `tell` tells the other workers of a key."""

    def __init__(self, worker: WorkerContext, answers: AnswerCache, ask: Ask, tell: Tell) -> None:
        self.worker = worker
        self.answers = answers
        self.ask = ask
        self.tell = tell
        self.waiting: dict[bytes, list[Pending]] = {}
        self.asking: set[bytes] = set()  # of those keys, what this worker has asked for
        self.away = False  # the last thing heard of the database is that it does not answer
        self.away_until = 0.0
        self.heard_at = -FETCH_SECONDS
        self.anew_at = 0  # the second in which that was asked so many times
        self.asked_anew = 0

    def known(self, question: UserQuestion) -> CachedAnswer | None:
        """An answer that holds now, without waiting; None when it has to be asked for."""
        now = self.worker.wall
        answer = self.answers.look(question.key)
        if self.answers.is_fresh(answer, now):
            if self.answers.is_ageing(answer, now) and self.worker.now >= self.away_until:
                self.fetch(question, answer)
            return answer
        if self.away and self.answers.is_tolerable(answer, now):
            if self.worker.now >= self.away_until:
                self.is_away()  # until there is an answer: one asks, and nobody waits for it
                self.fetch(question, answer)
            return answer
        return None

    def may_ask_anew(self, answer: CachedAnswer) -> bool:
        """Whether to ask once more though an answer holds: not of one that is as good as new.

        Where somebody does so already, his answer is waited for. So many times a second: whoever
        guesses must neither slow the database nor this worker.
        """
        now = self.worker.wall
        heard = answer.asked if answer.state == UNKNOWN else answer.fetched  # there was no room
        if now < heard + ASK_AGAIN_SECONDS:
            return False
        if now != self.anew_at:
            self.anew_at = now
            self.asked_anew = 0
        self.asked_anew += 1
        return self.asked_anew <= ASKED_ANEW and not self.away

    async def find(self, question: UserQuestion, anew: bool = False) -> CachedAnswer | None:
        """An answer, waited for if need be; None while the database is away and nothing known.

        With `anew` one of a few seconds ago will not do.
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
        # What another worker has found out, though the word of it was lost, or what was known.
        known = self.answers.is_fresh(answer, now) or self.answers.is_tolerable(answer, now)
        return answer if known else None

    async def wait_for(self, question: UserQuestion, anew: bool = False) -> CachedAnswer | None:
        """Wait until a question is answered, by whoever has asked; None when it is too late.

        Who has asked tells the answer, or that there is none. Where neither comes from another
        worker, that has died with its question: then this one asks `anew`.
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
            # Storage has put it there at this moment (user_groups.py), and tells nobody.
            if known.fetched >= known.asked and self.answers.is_fresh(known, self.worker.wall):
                self.go_on(key, known)
        result = await pending
        if self.waiting.get(key) is waiting:  # too late; go_on() has taken the list away else
            waiting.remove(pending)
            if not waiting:
                del self.waiting[key]
                self.asking.discard(key)
        if result is LATE and not is_asked:
            known = self.answers.look(key)  # perhaps the word of it alone was lost
            if self.answers.is_fresh(known, self.worker.wall):
                return known
            return await self.wait_for(question, True)
        if result is LATE and not self.is_heard_of():
            self.is_away()
            self.tell(bytes((UNKNOWN,)) + key)  # or somebody would wait in vain at each worker
        answer: CachedAnswer | None = result or None
        return answer

    def fetch(self, question: UserQuestion, answer: CachedAnswer) -> None:
        """Ask, unless somebody on this node does already."""
        if self.answers.may_ask(question.key, answer, self.worker.wall):
            self.put(question)

    def may_ask(self, key: bytes) -> bool:
        """Whether nobody on this node asks for this; then it is for this worker to do so."""
        return self.answers.may_ask(key, self.answers.look(key), self.worker.wall)

    def put(self, question: UserQuestion) -> None:
        """Ask, whoever else does."""
        self.worker.counters.add(AUTH_FETCHES, 1)
        self.ask(question.kind, question.fields(), Inquiry(self, question))

    def answered(self, key: bytes, body: bytes | None) -> None:
        """The database has said something: keep it, go on, and let the other workers go on."""
        self.is_back()
        state = ABSENT if body is None else FOUND
        self.answers.keep(key, state, body or b"", self.worker.wall)
        self.go_on(key, answer_of(state, body or b"", self.worker.wall))
        self.tell(bytes((state,)) + key)

    def failed(self, key: bytes, why: int) -> None:
        """No answer: whoever waits need not wait any longer."""
        self.worker.counters.add(AUTH_FETCH_FAILURES, 1)
        self.give_up(key, why)
        self.tell(bytes((why,)) + key)

    def give_up(self, key: bytes, why: int) -> None:
        """Go on without an answer: UNKNOWN, REFUSED or SLOW."""
        if why == UNKNOWN:
            self.is_away()
        elif why == REFUSED:
            self.is_back()
        self.go_on(key, None)

    def told(self, news: bytes) -> None:
        """What another worker has found out: a state and the key."""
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
        """Whether the database has said something of late."""
        return self.worker.now < self.heard_at + FETCH_SECONDS

    def is_away(self) -> None:
        """Let a database rest that does not answer."""
        self.away = True
        self.away_until = self.worker.now + AWAY_SECONDS

    def is_back(self) -> None:
        """The database has said something, to whomever."""
        self.away = False
        self.away_until = 0.0
        self.heard_at = self.worker.now

    def go_on(self, key: bytes, answer: CachedAnswer | None) -> None:
        """Resume who waits for a key."""
        self.asking.discard(key)
        for pending in self.waiting.pop(key, ()):
            pending.finish(answer)


async def behind_alias(user_lookup: UserLookup, uri: Uri) -> bytes | None:
    """The URI of the user whose alias this is; None when it is none, or nobody can tell."""
    if not uri.is_sip or not uri.user:
        return None
    found = await user_lookup.find(AliasQuestion(unescape_user(uri.user), uri.host))
    if found is None or found.state != FOUND:
        return None
    name, _, domain = found.body.partition(b"\0")
    raw = b"sip:" + escape_user(name) + b"@" + domain
    return parse_uri(raw).raw
