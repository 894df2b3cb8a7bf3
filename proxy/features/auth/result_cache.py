"""Shared-memory cache of user query results (credentials, aliases, URIs).

Record layout:

    <state: 1> <fetched: 4, wall seconds> <asked: 4, wall seconds> <body>

`CachedAnswer.fetched` is when the database returned the result, `CachedAnswer.asked` when it was
last queried. A process updates the query time before it queries. Only one concurrent update
succeeds, so each query runs once per node.
"""

from __future__ import annotations

import cython

from proxy.errors import LockTimeout, ShmError, TableFull
from proxy.shm.answer_table import AnswerTable

if not cython.compiled:
    from proxy.shm.words import get_u32

FOUND = 1
ABSENT = 2
UNKNOWN = 3  # queried, no result yet
_FOUND = FOUND
_ABSENT = ABSENT
_UNKNOWN = UNKNOWN
_HEAD = 9
ASK_AGAIN_SECONDS = 3  # a query without a result is retried after this time
_ASK_AGAIN = ASK_AGAIN_SECONDS
NEGATIVE_SHARE = 4  # at most one record in this many may be a negative result
ATTEMPTS = 5


@cython.freelist(16)
@cython.cclass
class CachedAnswer:
    """A snapshot of one cached database result."""

    __slots__ = ("asked", "body", "fetched", "stamp", "state")

    state: int
    fetched: int
    asked: int
    body: bytes
    stamp: int


def answer_of(state: int, body: bytes, now: int) -> CachedAnswer:
    """Create a `CachedAnswer` that is not stored in the shared table."""
    made = CachedAnswer.__new__(CachedAnswer)
    made.state = state
    made.body = body
    made.fetched = made.asked = now
    made.stamp = 0
    return made


class AnswerCache:
    """One process's view of the shared cache of user query results, with its TTLs."""

    def __init__(
        self, table: AnswerTable, *, ttl: int, negative_ttl: int, stale_seconds: int
    ) -> None:
        self.table = table
        self.ttl = ttl
        self.negative_ttl = negative_ttl
        self.stale_seconds = stale_seconds
        self._negatives = 0
        self._counted_at = -1

    def look(self, key: bytes) -> CachedAnswer:
        """Return the cached result for a key; its state is UNKNOWN if there is none."""
        payload, stamp = self.table.snapshot(key)
        made = CachedAnswer.__new__(CachedAnswer)
        made.stamp = stamp
        made.body = b""
        made.state = _UNKNOWN
        made.fetched = made.asked = 0
        if payload is not None and len(payload) >= _HEAD and 0 < payload[0] <= _UNKNOWN:
            p = payload
            made.state = p[0]
            made.fetched = get_u32(p, 1)
            made.asked = get_u32(p, 5)
            made.body = payload[_HEAD:]
        return made

    def is_fresh(self, answer: CachedAnswer, now: int) -> bool:
        """Return True if a cached result is still within its TTL."""
        if answer.state == _FOUND:
            return now < answer.fetched + self.ttl
        return answer.state == _ABSENT and now < answer.fetched + self.negative_ttl

    def is_ageing(self, answer: CachedAnswer, now: int) -> bool:
        """Return True if a positive result is in the last quarter of its TTL and due a refresh."""
        if answer.state != _FOUND or now < answer.fetched + self.ttl - self.ttl // 4:
            return False
        return now >= answer.asked + _ASK_AGAIN

    def is_tolerable(self, answer: CachedAnswer, now: int) -> bool:
        """Return True if an expired positive result may be used while the database is down."""
        return answer.state == _FOUND and now < answer.fetched + self.stale_seconds

    def may_ask(self, key: bytes, answer: CachedAnswer, now: int) -> bool:
        """Claim the database query for a key; return False if another process is running it."""
        is_open = answer.fetched < answer.asked
        if now < answer.asked + _ASK_AGAIN and (is_open or self.is_fresh(answer, now)):
            return False
        if answer.state != _FOUND and self.negatives_full(now):
            return True
        try:
            return self._commit(key, answer.stamp, answer.state, answer.fetched, now, answer.body)
        except (TableFull, LockTimeout):
            return True  # the claim is not recorded, so other processes may query too

    def keep(self, key: bytes, state: int, body: bytes, now: int) -> bool:
        """Cache a database result; return False if it could not be stored."""
        if state != _FOUND and self.negatives_full(now):
            self.forget(key)
            return False
        try:
            for _ in range(ATTEMPTS):
                stamp = self.table.snapshot(key)[1]
                if self._commit(key, stamp, state, now, now, body):
                    return True
        except (TableFull, LockTimeout):
            pass
        return False

    def forget(self, key: bytes) -> bool:
        """Remove a cached result, forcing a new query; return True if one was removed."""
        try:
            for _ in range(ATTEMPTS):
                payload, stamp = self.table.snapshot(key)
                if payload is None:
                    return False
                if self.table.commit(key, stamp, None, 0, 0):
                    return True
        except ShmError:
            pass
        return False

    def negatives_full(self, now: int) -> bool:
        """Return True if the limit on negative results is reached (user names can be forged)."""
        if now != self._counted_at:
            self._counted_at = now
            self._negatives = self.table.units
        return self._negatives * NEGATIVE_SHARE >= self.table.capacity

    def _commit(
        self, key: bytes, stamp: int, state: int, fetched: int, asked: int, body: bytes
    ) -> bool:
        head = bytes((state,)) + fetched.to_bytes(4, "little") + asked.to_bytes(4, "little")
        if state == _FOUND:
            expires_at = fetched + self.stale_seconds
        else:
            expires_at = max(fetched + self.negative_ttl, asked + _ASK_AGAIN)
            self._negatives += 1
        units = 0 if state == _FOUND else 1
        return self.table.commit(key, stamp, head + body, expires_at, units)
