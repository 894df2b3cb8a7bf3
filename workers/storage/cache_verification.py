"""Compares the user cache with the database once per `cache_ttl`.

An expired entry is used again during a database outage. Nothing looks up an idle user, so without this comparison an
outage would bring back deleted users, old passwords and old aliases. The comparison starts from the cache and not from
the tables, so it works for tables of any size and needs no state that a restart would lose.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from proxy.errors import ShmError
from proxy.features.auth.result_cache import RESULT_FOUND, UserCache
from proxy.features.auth.user_queries import SUBSCRIBER_QUERY_KIND, UserQuery, query_for_cache_key
from proxy.shm.batch_scan import iter_batches
from proxy.shm.node_health import USES_SUBSCRIBER_DB_KEY, read_health_indicator
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected
from workers.storage.database_set import DatabaseSet
from workers.storage.query_handlers import fetch_rows_by_username
from workers.tables.users import build_query_cache

_INTERVAL_SHARE: Final = 0.8  # of the TTL
_ENTRIES_PER_SCAN: Final = 1_000
_USERS_PER_QUERY: Final = 100


class UserCacheVerifier:
    """Corrects or removes the cached users, aliases and URIs that differ from the database. It extends no TTL."""

    def __init__(self, process_context: ChildProcessContext, databases: DatabaseSet) -> None:
        self._process_context, self._databases = process_context, databases
        self._steps: Iterator[bool] = iter(())
        self._verified_at = self._paused_at = 0
        self._includes_subscribers = False

    def tick(self, wall_s: int) -> bool:
        """Run one step if one is due; return True if another one should follow at once."""
        settings, tables = self._process_context.config.auth, self._process_context.tables
        if tables.access_control_tables is None or wall_s == self._paused_at:
            return False
        if (has_progressed := next(self._steps, None)) is not None:
            self._paused_at = 0 if has_progressed else wall_s
            return has_progressed
        # Passwords that come from the policy are not in the table.
        uses_subscribers = bool(read_health_indicator(tables.periodic_task_runs, USES_SUBSCRIBER_DB_KEY))
        is_recent = 0 <= wall_s - self._verified_at < settings.cache_ttl * _INTERVAL_SHARE
        if is_recent and uses_subscribers == self._includes_subscribers:
            return False
        self._includes_subscribers = uses_subscribers
        self._verified_at = wall_s
        cache = build_query_cache(settings, tables.access_control_tables)
        if not cache.table.count:
            return False
        self._steps = self._verify_cache(cache)
        return True

    def _verify_cache(self, cache: UserCache) -> Iterator[bool]:
        """Verify the entries that are older than `_verified_at`; yield False while the database is down."""
        keys_by_group: dict[bytes, list[bytes]] = defaultdict(list)  # a key starts with its kind and domain
        with suppress(ShmError):  # the next round tries again
            for records in iter_batches(cache.table.scan, _ENTRIES_PER_SCAN):
                for key, _ in records:
                    entry = cache.get_result(key)
                    if entry.lookup_status == RESULT_FOUND and entry.result_received_at < self._verified_at:
                        keys_by_group[key.partition(b"\0")[0]].append(key)
                yield True
        for group, keys in keys_by_group.items():
            if self._includes_subscribers or not group.startswith(SUBSCRIBER_QUERY_KIND):
                for start in range(0, len(keys), _USERS_PER_QUERY):
                    while not self._verify_keys(cache, keys[start : start + _USERS_PER_QUERY]):
                        yield False
                    yield True

    def _verify_keys(self, cache: UserCache, keys: list[bytes]) -> bool:
        """Verify entries of one kind and domain; return False if the database is down."""
        auth = self._process_context.config.auth
        queries = [query for key in keys if (query := query_for_cache_key(key, auth.use_domain, auth.calculate_ha1))]
        try:
            with suppress(SqlStatementRejected, ShmError):  # lookups report a missing table
                if queries:
                    self._correct_entries(cache, queries)
        except DatabaseUnavailable:
            return False
        return True

    def _correct_entries(self, cache: UserCache, queries: list[UserQuery]) -> None:
        # The entries are read first, so that a correction cannot undo a later invalidation.
        entries = [cache.get_result(query.cache_key) for query in queries]
        names, domains = zip(*(query.query_parameters() for query in queries), strict=True)
        rows = fetch_rows_by_username(self._databases, queries[0].kind, domains[0], names)
        for query, name, entry in zip(queries, names, entries, strict=True):
            result = query.encode_result_rows(rows.get(name, []))
            if entry.lookup_status == RESULT_FOUND and result != entry.encoded_rows:
                cache.correct_result(query.cache_key, entry, result)
