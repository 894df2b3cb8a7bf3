"""Shared-memory cache of the user queries that the directory cannot serve, such as those to a password source.

Record layout, with sizes in bytes and times in wall-clock seconds:

    <state: 1> <result_received_at: 4> <last_query_sent_at: 4> <body>

`CachedUserQueryResult.result_received_at` is when the database returned the result.
`CachedUserQueryResult.last_query_sent_at` is when the database was last queried. A process updates
the query time before it sends a query. If several processes try that at once, only one succeeds, so
each query runs once per node.
"""

from __future__ import annotations

from contextlib import suppress

import cython

from proxy.errors import LockTimeout, ShmError, TableFull
from proxy.shm.query_cache_table import QueryCacheTable

if not cython.compiled:
    from proxy.shm.little_endian import get_u32

RESULT_FOUND = 1
RESULT_NOT_FOUND = 2
RESULT_PENDING = 3  # queried, no result yet
_RESULT_FOUND = RESULT_FOUND
_RESULT_NOT_FOUND = RESULT_NOT_FOUND
_RESULT_PENDING = RESULT_PENDING
_HEADER_BYTES = 9
USER_QUERY_RETRY_INTERVAL_S = 3  # a query without a result is retried after this time
_QUERY_RETRY_SECONDS = USER_QUERY_RETRY_INTERVAL_S
_CACHE_SLOTS_PER_NEGATIVE_RESULT = 4  # at most one record in this many may be a negative result
_MAX_CACHE_WRITE_ATTEMPTS = 5


@cython.freelist(16)
@cython.cclass
class CachedUserQueryResult:
    """A copy of one entry of the user cache: the result of a database query about a user, and the
    times when it was requested and received.
    """

    __slots__ = ("encoded_rows", "last_query_sent_at", "lookup_status", "record_version", "result_received_at")

    lookup_status: int
    result_received_at: int
    last_query_sent_at: int
    encoded_rows: bytes
    record_version: int


def make_user_query_result(lookup_status: int, encoded_rows: bytes, now: int) -> CachedUserQueryResult:
    """Wrap the result of a user query in a `CachedUserQueryResult`, without storing it in the shared cache."""
    cached_result = CachedUserQueryResult.__new__(CachedUserQueryResult)
    cached_result.lookup_status = lookup_status
    cached_result.encoded_rows = encoded_rows
    cached_result.result_received_at = cached_result.last_query_sent_at = now
    cached_result.record_version = 0
    return cached_result


class UserCache:
    """One process's view of the shared cache of user query results, with its TTLs."""

    def __init__(self, table: QueryCacheTable, *, ttl: int, negative_ttl: int, max_age_while_db_down_s: int) -> None:
        self.table = table
        self.ttl = ttl
        self.negative_ttl = negative_ttl
        self.max_age_while_db_down_s = max_age_while_db_down_s
        self._negative_result_count = 0
        self._negative_result_count_updated_at = -1

    def get_result(self, key: bytes) -> CachedUserQueryResult:
        """Return the cached result for a key; its state is `RESULT_PENDING` if there is none."""
        payload, cas_token = self.table.read_with_cas_token(key)
        cached_result = CachedUserQueryResult.__new__(CachedUserQueryResult)
        cached_result.record_version = cas_token
        cached_result.encoded_rows = b""
        cached_result.lookup_status = _RESULT_PENDING
        cached_result.result_received_at = cached_result.last_query_sent_at = 0
        if payload is not None and len(payload) >= _HEADER_BYTES and 0 < payload[0] <= _RESULT_PENDING:
            p = payload
            cached_result.lookup_status = p[0]
            cached_result.result_received_at = get_u32(p, 1)
            cached_result.last_query_sent_at = get_u32(p, 5)
            cached_result.encoded_rows = payload[_HEADER_BYTES:]
        return cached_result

    def is_fresh(self, cached_result: CachedUserQueryResult, now: int) -> bool:
        """Return True if a cached result is still within its TTL."""
        if cached_result.lookup_status == _RESULT_FOUND:
            return now < cached_result.result_received_at + self.ttl
        return (
            cached_result.lookup_status == _RESULT_NOT_FOUND
            and now < cached_result.result_received_at + self.negative_ttl
        )

    def needs_refresh(self, cached_result: CachedUserQueryResult, now: int) -> bool:
        """Return True if a cached "found" result should be refreshed, because it is in the last quarter of its TTL."""
        if (
            cached_result.lookup_status != _RESULT_FOUND
            or now < cached_result.result_received_at + self.ttl - self.ttl // 4
        ):
            return False
        return now >= cached_result.last_query_sent_at + _QUERY_RETRY_SECONDS

    def is_usable_while_db_down(self, cached_result: CachedUserQueryResult, now: int) -> bool:
        """Return True if an expired positive result may be used while the database is down."""
        return (
            cached_result.lookup_status == _RESULT_FOUND
            and now < cached_result.result_received_at + self.max_age_while_db_down_s
        )

    def try_lock_key_for_database_query(self, key: bytes, cached_result: CachedUserQueryResult, now: int) -> bool:
        """Reserve the right to query the database for a key, so that only one process does so.

        Return True if this process should send the query, and False if another is already running
        it.
        """
        is_query_pending = cached_result.result_received_at < cached_result.last_query_sent_at
        if now < cached_result.last_query_sent_at + _QUERY_RETRY_SECONDS and (
            is_query_pending or self.is_fresh(cached_result, now)
        ):
            return False
        if cached_result.lookup_status != _RESULT_FOUND and self._is_negative_cache_full(now):
            return True
        try:
            return self._write_entry_if_unchanged(
                key,
                cached_result.record_version,
                cached_result.lookup_status,
                cached_result.result_received_at,
                now,
                cached_result.encoded_rows,
            )
        except (TableFull, LockTimeout):
            return True  # the reservation is not recorded, so other processes may query too

    def store_result(self, key: bytes, query_status: int, encoded_rows: bytes, now: int) -> bool:
        """Cache the result of a user query under `key`. `query_status` says whether the user was
        found, and `encoded_rows` holds the encoded rows. Return False if the result could not be
        stored.
        """
        if query_status != _RESULT_FOUND and self._is_negative_cache_full(now):
            self.invalidate(key)
            return False
        try:
            for _ in range(_MAX_CACHE_WRITE_ATTEMPTS):
                cas_token = self.table.read_with_cas_token(key)[1]
                if self._write_entry_if_unchanged(key, cas_token, query_status, now, now, encoded_rows):
                    return True
        except (TableFull, LockTimeout):
            pass
        return False

    def correct_result(self, key: bytes, outdated: CachedUserQueryResult, encoded_rows: bytes | None) -> None:
        """Replace the rows of an entry and keep its age. Remove it if there are none, or if it has changed."""
        received_at = outdated.result_received_at
        with suppress(ShmError):
            if encoded_rows is not None and self._write_entry_if_unchanged(
                key, outdated.record_version, _RESULT_FOUND, received_at, received_at, encoded_rows
            ):
                return
        self.invalidate(key)

    def invalidate(self, key: bytes) -> bool:
        """Remove a cached result, forcing a new query; return True if one was removed."""
        try:
            for _ in range(_MAX_CACHE_WRITE_ATTEMPTS):
                payload, cas_token = self.table.read_with_cas_token(key)
                if payload is None:
                    return False
                if self.table.commit(key, cas_token, None, 0, 0):
                    return True
        except ShmError:
            pass
        return False

    def _is_negative_cache_full(self, now: int) -> bool:
        """Return True if the cache holds as many "not found" results as it may.

        They are limited because any sender can make up user names.
        """
        if now != self._negative_result_count_updated_at:
            self._negative_result_count_updated_at = now
            self._negative_result_count = self.table.total_item_count
        return self._negative_result_count * _CACHE_SLOTS_PER_NEGATIVE_RESULT >= self.table.capacity

    def _write_entry_if_unchanged(
        self, key: bytes, cas_token: int, state: int, fetched_at: int, queried_at: int, body: bytes
    ) -> bool:
        head = bytes((state,)) + fetched_at.to_bytes(4, "little") + queried_at.to_bytes(4, "little")
        if state == _RESULT_FOUND:
            expires_at = fetched_at + self.max_age_while_db_down_s
        else:
            expires_at = max(fetched_at + self.negative_ttl, queried_at + _QUERY_RETRY_SECONDS)
            self._negative_result_count += 1
        gauge_value = 0 if state == _RESULT_FOUND else 1
        return self.table.commit(key, cas_token, head + body, expires_at, gauge_value)
