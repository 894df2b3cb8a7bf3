"""Asynchronous user lookup: from the directory, else by one shared database query whose result is cached.

A cached result takes precedence while it is fresh, because it is newer: a wrong password causes such a query.

While the database is down, cached users stay valid for longer (`stale_seconds`) and do not wait;
uncached users get 503, never 403. A statement that the database rejects fails only that query and
does not mark the database as down.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from proxy.core.async_operations import TIMED_OUT, AsyncOperation, TimedOutResult
from proxy.core.context import WorkerContext
from proxy.features.auth.directory import UserDirectory
from proxy.features.auth.directory_records import DirectoryRecords
from proxy.features.auth.directory_results import read_directory_result
from proxy.features.auth.result_cache import (
    RESULT_FOUND,
    RESULT_NOT_FOUND,
    RESULT_PENDING,
    USER_QUERY_RETRY_INTERVAL_S,
    CachedUserQueryResult,
    UserCache,
    make_user_query_result,
)
from proxy.features.auth.trunk_accounts import TrunkAccounts
from proxy.features.auth.user_queries import AliasQuery, ColumnValue, ResultRows, UserQuery
from proxy.limits import bounds
from proxy.limits.counters import AUTH_DATABASE_LOOKUP_FAILURES, AUTH_DATABASE_LOOKUPS, AUTH_WAITS_FOR_DATABASE
from proxy.sip.uri import Uri, escape_user, parse_uri, unescape_user
from proxy.storage.queries import QueryStatus

USER_DB_LOOKUP_TIMEOUT_SECONDS = bounds.USER_DB_LOOKUP_TIMEOUT_SECONDS
_MAX_WAITERS_PER_QUERY = bounds.MAX_REQUESTS_AWAITING_USER_LOOKUP
_MAX_FORCED_REFRESHES_PER_S = 20
_QUERY_PAUSE_WHILE_DB_DOWN_S = 1.0  # pause before querying an unresponsive database again
_FAILURE_QUERY_REJECTED = 4  # status for other workers: the database rejected the query
# status for other workers: the query timed out, but the database is up
_FAILURE_QUERY_TIMED_OUT = 5


class UserQueryResult(Protocol):
    """A query result from the storage process: `status` 0 with rows, or an error status."""

    status: int
    rows: ResultRows


QuerySender = Callable[[bytes, list[ColumnValue], AsyncOperation], None]
OtherWorkersNotifier = Callable[[bytes], None]


class PendingUserQuery(AsyncOperation):
    """A running database query about a user.

    When the query completes, its result is cached and the other workers are notified. A result that
    arrives after the timeout is cached too. If it were discarded, later requests would repeat the
    query, and a slow database would fall further and further behind.
    """

    def __init__(self, user_lookup: UserLookup, query: UserQuery) -> None:
        self.init_fields()
        self.user_lookup = user_lookup
        self.query = query

    def finish(self, result: UserQueryResult | TimedOutResult) -> None:
        """Handle the database's result for this query, or its timeout.

        The method may be called again, because a result can still arrive after the timeout.
        """
        was_late = self.is_done
        AsyncOperation.finish(self, result)
        key = self.query.cache_key
        if isinstance(result, TimedOutResult):
            self.user_lookup.on_query_failed(
                key, _FAILURE_QUERY_TIMED_OUT if self.user_lookup.has_db_responded_recently() else RESULT_PENDING
            )
        elif result.status == QueryStatus.ANSWERED:
            self.user_lookup.on_query_result(key, self.query.encode_result_rows(result.rows))
        elif not was_late:
            self.user_lookup.on_query_failed(
                key, _FAILURE_QUERY_REJECTED if result.status == QueryStatus.FAILED else RESULT_PENDING
            )


class UserLookup:
    """Looks up users for one worker, first in the shared cache and then in the database.

    The callback `user_query_sender` sends a query to the storage process. `other_workers_notifier`
    tells the other workers that a result has arrived.
    """

    def __init__(
        self,
        worker: WorkerContext,
        user_cache: UserCache,
        user_query_sender: QuerySender,
        other_workers_notifier: OtherWorkersNotifier,
    ) -> None:
        self.worker = worker
        self.user_cache = user_cache
        self.directory: DirectoryRecords | None = None  # None if the passwords come from the policy
        self.user_query_sender = user_query_sender
        self.other_workers_notifier = other_workers_notifier
        self.waiters_by_cache_key: dict[bytes, list[AsyncOperation]] = {}
        # the keys in `waiters_by_cache_key` that this worker has queried itself
        self.keys_queried_by_this_worker: set[bytes] = set()
        self.is_db_down = False  # True if the database was last seen unresponsive
        self.awaits_users: Callable[[], int] = lambda: False  # whether this new node has yet to get any user
        self.queries_paused_until = 0.0
        self.last_result_at = -USER_DB_LOOKUP_TIMEOUT_SECONDS
        # the second that `forced_refresh_count` counts forced refreshes for
        self.second_of_forced_refresh_count = 0
        self.forced_refresh_count = 0

    def get_cached(self, query: UserQuery) -> CachedUserQueryResult | None:
        """Return a usable cached result without waiting, or None if a query is needed."""
        now = self.worker.wall
        result = self.user_cache.get_result(query.cache_key)
        if self.user_cache.is_fresh(result, now):
            is_due = self.user_cache.needs_refresh(result, now) and self.worker.now >= self.queries_paused_until
            if is_due and self._read_directory(query) is None:
                self._query_unless_in_progress(query, result)
            return result
        latest = self._select_latest(query, result)
        if self.user_cache.is_fresh(latest, now):
            return latest
        if self.is_db_down and self.user_cache.is_usable_while_db_down(latest, now):
            if self.worker.now >= self.queries_paused_until:
                self.mark_db_down()  # extend the pause: one background query probes the database
                self._query_unless_in_progress(query, result)
            return latest
        return None

    def get_last_known(self, query: UserQuery) -> CachedUserQueryResult:
        """Return what the cache or the directory has for a query, however old it is."""
        return self._select_latest(query, self.user_cache.get_result(query.cache_key))

    def _read_directory(self, query: UserQuery) -> CachedUserQueryResult | None:
        return None if self.directory is None else read_directory_result(self.directory, query)

    def _select_latest(self, query: UserQuery, cached: CachedUserQueryResult) -> CachedUserQueryResult:
        """Return the directory's result for a query, unless it has none or the cached one is newer."""
        stored = self._read_directory(query)
        return cached if stored is None or cached.result_received_at > stored.result_received_at else stored

    def may_refresh_before_expiry(self, cached_result: CachedUserQueryResult) -> bool:
        """Return True if a cached result may be refreshed early, e.g. after a wrong password.

        The result is False if the cached result is very recent, or if a query for it has only just
        been sent. Refreshes are also rate-limited, so that password guessing slows down neither the
        database nor this worker.
        """
        now = self.worker.wall
        # the query time is not stored if the cache was full
        last_query_at = (
            cached_result.last_query_sent_at
            if cached_result.lookup_status == RESULT_PENDING
            else cached_result.result_received_at
        )
        if now < last_query_at + USER_QUERY_RETRY_INTERVAL_S:
            return False
        if now != self.second_of_forced_refresh_count:
            self.second_of_forced_refresh_count = now
            self.forced_refresh_count = 0
        self.forced_refresh_count += 1
        return self.forced_refresh_count <= _MAX_FORCED_REFRESHES_PER_S and not self.is_db_down

    async def lookup(self, query: UserQuery, refresh: bool = False) -> CachedUserQueryResult | None:
        """Return the result of a user query, from the cache or else from the database. Return None
        if it is not cached and the database is down.

        With `refresh`, a cached result that is more than a few seconds old is not accepted.
        """
        result = self.get_cached(query)
        is_outdated = (
            refresh
            and result is not None
            and self.worker.wall >= result.result_received_at + USER_QUERY_RETRY_INTERVAL_S
        )
        if result is not None and not is_outdated:
            return result
        if self.worker.now >= self.queries_paused_until:
            result = await self.wait_for_result(query)
            if result is not None:
                return result
        result, now = self.get_last_known(query), self.worker.wall
        # Use another worker's result whose notification was lost, or else a stale result.
        is_usable = self.user_cache.is_fresh(result, now) or self.user_cache.is_usable_while_db_down(result, now)
        return result if is_usable else None

    async def wait_for_result(self, query: UserQuery, refresh: bool = False) -> CachedUserQueryResult | None:
        """Wait for the result of a user query, whichever worker runs it; None on failure or timeout.

        The worker that runs the query notifies the others of the result or the failure. If no
        notification arrives, that worker has crashed, and this worker runs the query itself.
        """
        key = query.cache_key
        waiters = self.waiters_by_cache_key.get(key)
        if waiters is not None and len(waiters) >= _MAX_WAITERS_PER_QUERY:
            return None
        pending = AsyncOperation()
        if not self.worker.pending_policy_operations.try_add_with_timeout(
            pending, USER_DB_LOOKUP_TIMEOUT_SECONDS, self.worker.now
        ):
            return None
        self.worker.counters.add(AUTH_WAITS_FOR_DATABASE, 1)
        if waiters is None:
            waiters = self.waiters_by_cache_key[key] = []
        waiters.append(pending)
        if key not in self.keys_queried_by_this_worker and (refresh or self._try_reserve_query(key)):
            self.keys_queried_by_this_worker.add(key)
            self._start_query(query)
        is_queried = key in self.keys_queried_by_this_worker
        if not is_queried:
            cached = self.user_cache.get_result(key)
            # The other worker's notification may have preceded this request.
            if cached.result_received_at >= cached.last_query_sent_at and self.user_cache.is_fresh(
                cached, self.worker.wall
            ):
                self._resume_waiters(key, cached)
        result = await pending
        # timed out; otherwise `_resume_waiters` has removed the list
        if self.waiters_by_cache_key.get(key) is waiters:
            waiters.remove(pending)
            if not waiters:
                del self.waiters_by_cache_key[key]
                self.keys_queried_by_this_worker.discard(key)
        if result is TIMED_OUT and not is_queried:
            cached = self.user_cache.get_result(key)  # perhaps only the notification was lost
            if self.user_cache.is_fresh(cached, self.worker.wall):
                return cached
            return await self.wait_for_result(query, True)
        if result is TIMED_OUT and not self.has_db_responded_recently():
            self.mark_db_down()
            # otherwise each worker would wait for its own timeout
            self.other_workers_notifier(bytes((RESULT_PENDING,)) + key)
        lookup_result: CachedUserQueryResult | None = result or None
        return lookup_result

    def _query_unless_in_progress(self, query: UserQuery, cached_result: CachedUserQueryResult) -> None:
        """Start a database query unless another process on this node is already running it.

        `cached_result` is the query's current cache entry, which records when the query was last
        sent.
        """
        if self.user_cache.try_lock_key_for_database_query(query.cache_key, cached_result, self.worker.wall):
            self._start_query(query)

    def _try_reserve_query(self, key: bytes) -> bool:
        """Reserve the right to query the database for a key; False if another process already does."""
        return self.user_cache.try_lock_key_for_database_query(key, self.user_cache.get_result(key), self.worker.wall)

    def _start_query(self, query: UserQuery) -> None:
        """Send a user query to the storage process, even if another worker is running the same one."""
        self.worker.counters.add(AUTH_DATABASE_LOOKUPS, 1)
        self.user_query_sender(query.kind, query.query_parameters(), PendingUserQuery(self, query))

    def on_query_result(self, key: bytes, body: bytes | None) -> None:
        """Cache a user query's result, pass it to the SIP requests that wait for it, and notify the other workers.

        `key` is the query's cache key. `body` is the encoded result, or None if nothing was found.
        """
        self.mark_db_up()
        state = RESULT_NOT_FOUND if body is None else RESULT_FOUND
        self.user_cache.store_result(key, state, body or b"", self.worker.wall)
        self._resume_waiters(key, make_user_query_result(state, body or b"", self.worker.wall))
        self.other_workers_notifier(bytes((state,)) + key)

    def on_query_failed(self, key: bytes, failure_code: int) -> None:
        """Report a failed user query to the SIP requests that wait for it, in this worker and in the others.

        `key` is the query's cache key.
        """
        self.worker.counters.add(AUTH_DATABASE_LOOKUP_FAILURES, 1)
        self._fail_waiters(key, failure_code)
        self.other_workers_notifier(bytes((failure_code,)) + key)

    def _fail_waiters(self, key: bytes, failure_code: int) -> None:
        """Tell the SIP requests that wait for a user query that it has failed.

        `failure_code` also updates the database's state. `RESULT_PENDING` marks the database as
        down. A rejected statement marks it as up, because it did respond.
        """
        if failure_code == RESULT_PENDING:
            self.mark_db_down()
        elif failure_code == _FAILURE_QUERY_REJECTED:
            self.mark_db_up()
        self._resume_waiters(key, None)

    def on_worker_notification(self, notification: bytes) -> None:
        """Handle another worker's report that a user query has finished or failed.

        The SIP requests that wait for that query in this worker then continue. `notification` is a
        result code byte followed by the query's cache key.
        """
        state, key = notification[0], notification[1:]
        if state in (RESULT_PENDING, _FAILURE_QUERY_REJECTED, _FAILURE_QUERY_TIMED_OUT):
            self._fail_waiters(key, state)
            return
        self.mark_db_up()
        if state == RESULT_NOT_FOUND:
            self._resume_waiters(key, make_user_query_result(RESULT_NOT_FOUND, b"", self.worker.wall))
        elif key in self.waiters_by_cache_key:
            result = self.user_cache.get_result(key)
            self._resume_waiters(key, result if self.user_cache.is_fresh(result, self.worker.wall) else None)

    def has_db_responded_recently(self) -> bool:
        """Return True if the database has responded within `USER_DB_LOOKUP_TIMEOUT_SECONDS`."""
        return self.worker.now < self.last_result_at + USER_DB_LOOKUP_TIMEOUT_SECONDS

    def mark_db_down(self) -> None:
        """Mark the database as down and pause queries briefly."""
        self.is_db_down = True
        self.queries_paused_until = self.worker.now + _QUERY_PAUSE_WHILE_DB_DOWN_S

    def mark_db_up(self) -> None:
        """Mark the database as up after it has responded to any worker."""
        self.is_db_down = False
        self.queries_paused_until = 0.0
        self.last_result_at = self.worker.now

    def _resume_waiters(self, key: bytes, cached_result: CachedUserQueryResult | None) -> None:
        """Pass a user query's result to all SIP requests that wait for it, so that their processing continues.

        `key` is the query's cache key. `cached_result` is None if the query failed.
        """
        self.keys_queried_by_this_worker.discard(key)
        for pending in self.waiters_by_cache_key.pop(key, ()):
            pending.finish(cached_result)


async def resolve_alias(user_lookup: UserLookup, uri: Uri) -> bytes | None:
    """Return the URI of the user who has `uri` as an alias or in a number block.

    Return None if there is none, or if the database lookup fails.
    """
    if not uri.is_sip or not uri.user:
        return None
    query, directory = AliasQuery(unescape_user(uri.user), uri.host), user_lookup.worker.features.get(UserDirectory)
    owner = None if directory is None else directory.get_alias_owner(query.user, query.domain)
    if owner is None:
        cached_result = await user_lookup.lookup(query)
        owner = b"" if cached_result is None else cached_result.encoded_rows.replace(b"\0", b"@")
    if not owner and TrunkAccounts in user_lookup.worker.features:
        owner = await find_block_owner(user_lookup.worker, uri)
    name, _, domain = owner.rpartition(b"@")
    return parse_uri(b"sip:" + escape_user(name) + b"@" + domain).raw if owner else None


async def find_block_owner(worker: WorkerContext, uri: Uri) -> bytes:
    """Return the AoR of the user who has a URI's number through a block, or b"".

    The block or its owner must be in the URI's domain, and nobody may have the exact number.
    """
    trunks = worker.features.get(TrunkAccounts)
    if trunks is None or not uri.is_sip:
        return b""
    number = unescape_user(uri.user).decode("utf-8", "replace")
    if not (blocks := trunks.list_blocks(number)):
        return b""
    domain = (worker.registrar.rules.domains.local_domain_for_host(uri.host) or uri.host).decode("utf-8", "replace")
    user = await trunks.directory.find_block_owner(number, domain, blocks)
    is_in_domain = user is not None and (user.domain == domain or any(domain in owners for owners in blocks))
    return f"{user.name}@{user.domain}".encode() if user is not None and is_in_domain else b""
