"""Shared-memory cache of user query results (credentials, aliases, URIs).

Record layout:

    <state: 1> <fetched: 4, wall seconds> <asked: 4, wall seconds> <body>

`CachedResult.fetched_at` is when the database returned the result, `CachedResult.queried_at` when
it was last queried. A process updates the query time before it queries. Only one concurrent update
succeeds, so each query runs once per node.
"""

from __future__ import annotations

import cython

from proxy.errors import LockTimeout, ShmError, TableFull
from proxy.shm.answer_table import QueryCacheTable

if not cython.compiled:
    from proxy.shm.words import get_u32

FOUND = 1
ABSENT = 2
UNKNOWN = 3  # queried, no result yet
_FOUND = FOUND
_ABSENT = ABSENT
_UNKNOWN = UNKNOWN
_HEADER_BYTES = 9
QUERY_RETRY_SECONDS = 3  # a query without a result is retried after this time
_QUERY_RETRY_SECONDS = QUERY_RETRY_SECONDS
NEGATIVE_LIMIT_DIVISOR = 4  # at most one record in this many may be a negative result
COMMIT_ATTEMPTS = 5


@cython.freelist(16)
@cython.cclass
class CachedResult:
    """A snapshot of one cached database result."""

    __slots__ = ("body", "fetched_at", "queried_at", "stamp", "state")

    state: int
    fetched_at: int
    queried_at: int
    body: bytes
    stamp: int


def make_cached_result(state: int, body: bytes, now: int) -> CachedResult:
    """Create a `CachedResult` that is not stored in the shared table."""
    made = CachedResult.__new__(CachedResult)
    made.state = state
    made.body = body
    made.fetched_at = made.queried_at = now
    made.stamp = 0
    return made


class UserCache:
    """One process's view of the shared cache of user query results, with its TTLs."""

    def __init__(
        self, table: QueryCacheTable, *, ttl: int, negative_ttl: int, stale_seconds: int
    ) -> None:
        self.table = table
        self.ttl = ttl
        self.negative_ttl = negative_ttl
        self.stale_seconds = stale_seconds
        self._negative_count = 0
        self._counted_at = -1

    def get_result(self, key: bytes) -> CachedResult:
        """Return the cached result for a key; its state is UNKNOWN if there is none."""
        payload, stamp = self.table.read_with_stamp(key)
        made = CachedResult.__new__(CachedResult)
        made.stamp = stamp
        made.body = b""
        made.state = _UNKNOWN
        made.fetched_at = made.queried_at = 0
        if payload is not None and len(payload) >= _HEADER_BYTES and 0 < payload[0] <= _UNKNOWN:
            p = payload
            made.state = p[0]
            made.fetched_at = get_u32(p, 1)
            made.queried_at = get_u32(p, 5)
            made.body = payload[_HEADER_BYTES:]
        return made

    def is_fresh(self, answer: CachedResult, now: int) -> bool:
        """Return True if a cached result is still within its TTL."""
        if answer.state == _FOUND:
            return now < answer.fetched_at + self.ttl
        return answer.state == _ABSENT and now < answer.fetched_at + self.negative_ttl

    def needs_refresh(self, answer: CachedResult, now: int) -> bool:
        """Return True if a positive result is in the last quarter of its TTL and due a refresh."""
        if answer.state != _FOUND or now < answer.fetched_at + self.ttl - self.ttl // 4:
            return False
        return now >= answer.queried_at + _QUERY_RETRY_SECONDS

    def is_usable_while_db_down(self, answer: CachedResult, now: int) -> bool:
        """Return True if an expired positive result may be used while the database is down."""
        return answer.state == _FOUND and now < answer.fetched_at + self.stale_seconds

    def claim_query(self, key: bytes, answer: CachedResult, now: int) -> bool:
        """Reserve the right to query the database for a key, so that only one process does so.

        Return True if this process should send the query, and False if another is already running
        it.
        """
        is_open = answer.fetched_at < answer.queried_at
        if now < answer.queried_at + _QUERY_RETRY_SECONDS and (
            is_open or self.is_fresh(answer, now)
        ):
            return False
        if answer.state != _FOUND and self._is_negative_cache_full(now):
            return True
        try:
            return self._commit(
                key, answer.stamp, answer.state, answer.fetched_at, now, answer.body
            )
        except (TableFull, LockTimeout):
            return True  # the claim is not recorded, so other processes may query too

    def store_result(self, key: bytes, state: int, body: bytes, now: int) -> bool:
        """Cache a database result; return False if it could not be stored."""
        if state != _FOUND and self._is_negative_cache_full(now):
            self.invalidate(key)
            return False
        try:
            for _ in range(COMMIT_ATTEMPTS):
                stamp = self.table.read_with_stamp(key)[1]
                if self._commit(key, stamp, state, now, now, body):
                    return True
        except (TableFull, LockTimeout):
            pass
        return False

    def invalidate(self, key: bytes) -> bool:
        """Remove a cached result, forcing a new query; return True if one was removed."""
        try:
            for _ in range(COMMIT_ATTEMPTS):
                payload, stamp = self.table.read_with_stamp(key)
                if payload is None:
                    return False
                if self.table.commit(key, stamp, None, 0, 0):
                    return True
        except ShmError:
            pass
        return False

    def _is_negative_cache_full(self, now: int) -> bool:
        """Return True if the cache holds as many "not found" results as it may.

        They are limited because any sender can make up user names.
        """
        if now != self._counted_at:
            self._counted_at = now
            self._negative_count = self.table.gauge_total
        return self._negative_count * NEGATIVE_LIMIT_DIVISOR >= self.table.capacity

    def _commit(
        self, key: bytes, stamp: int, state: int, fetched: int, asked: int, body: bytes
    ) -> bool:
        head = bytes((state,)) + fetched.to_bytes(4, "little") + asked.to_bytes(4, "little")
        if state == _FOUND:
            expires_at = fetched + self.stale_seconds
        else:
            expires_at = max(fetched + self.negative_ttl, asked + _QUERY_RETRY_SECONDS)
            self._negative_count += 1
        units = 0 if state == _FOUND else 1
        return self.table.commit(key, stamp, head + body, expires_at, units)
