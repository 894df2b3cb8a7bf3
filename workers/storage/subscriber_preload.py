"""Preloads all subscribers into the credential cache when lookups come in a burst.

After a server start, or after an hour with little traffic, all phones may authenticate at once. A
query for a single user costs fifty times as much as one row of a bulk read.

Once many users have been looked up individually, the whole `subscriber` table is therefore read
page by page into the workers' shared cache. This is done only if the table fits into the cache.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import bindparam, select

from proxy.features.auth.result_cache import RESULT_FOUND, UserCache
from proxy.features.auth.user_queries import SubscriberQuery
from proxy.registrar.domains import normalize_domain
from proxy.storage import schema
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected
from workers.storage.database_set import DatabaseSet
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, row_to_fields
from workers.tables.users import build_query_cache

# individual lookups within LOOKUP_COUNT_WINDOW_S that trigger a preload
LOOKUP_COUNT_TRIGGERING_PRELOAD: Final = 500
LOOKUP_COUNT_WINDOW_S: Final = 10.0
ROWS_PER_PAGE: Final = 1_000
# share of the cache for users; the rest is for aliases and negative entries
MAX_PRELOADED_SHARE_OF_CACHE: Final = 3 / 4
# minimum interval between preloads, as a share of the cache TTL
_PRELOAD_INTERVAL_AS_FRACTION_OF_TTL: Final = 3 / 4

_subscriber_id_column: Final = schema.subscriber_table.c.id
_SELECT_SUBSCRIBER_BATCH: Final = (
    ALL_SUBSCRIBERS_QUERY.where(_subscriber_id_column > bindparam("after"))
    .order_by(_subscriber_id_column)
    .limit(ROWS_PER_PAGE)
)
_SELECT_ROW_BEYOND_CACHE_CAPACITY: Final = (
    select(_subscriber_id_column).order_by(_subscriber_id_column).limit(1).offset(bindparam("room"))
)


class SubscriberPreloader:
    """Detects bursts of subscriber lookups and preloads all subscribers into the cache."""

    def __init__(self, process_context: ChildProcessContext, databases: DatabaseSet) -> None:
        self.process_context = process_context
        self.databases = databases
        self.lookups_in_current_window = 0
        self.counting_window_started_at = 0.0
        self.next_preload_at = 0.0
        self.last_row_id = -1  # id of the last row read; -1 if no preload is running

    def count_lookups_and_preload_on_burst(self, user_count: int, now: float) -> None:
        """Record that `user_count` subscribers were looked up individually in the database. After
        many such lookups in a short time, start loading all subscribers into the cache.
        """
        if now >= self.counting_window_started_at + LOOKUP_COUNT_WINDOW_S:
            self.counting_window_started_at, self.lookups_in_current_window = now, 0
        self.lookups_in_current_window += user_count
        if (
            self.lookups_in_current_window >= LOOKUP_COUNT_TRIGGERING_PRELOAD
            and now >= self.next_preload_at
            and self.last_row_id < 0
        ):
            self._start_preload(now)

    def _start_preload(self, now: float) -> None:
        """Start loading all subscribers into the credential cache. Do nothing if they do not all
        fit, or if authentication or `[auth] use_domain` is off.
        """
        auth, tables = (self.process_context.config.auth, self.process_context.tables.access_control_tables)
        self.next_preload_at = now + auth.cache_ttl * _PRELOAD_INTERVAL_AS_FRACTION_OF_TTL
        if tables is None or not auth.enabled or not auth.use_domain:
            return
        self.cache: UserCache = build_query_cache(auth, tables)
        try:
            if not self.databases.fetch_rows(
                _SELECT_ROW_BEYOND_CACHE_CAPACITY, room=int(tables.query_cache.capacity * MAX_PRELOADED_SHARE_OF_CACHE)
            ):
                self.last_row_id = 0
        except (DatabaseUnavailable, SqlStatementRejected):
            return

    def preload_next_batch(self, wall_time: int) -> bool:
        """Load the next batch of subscribers into the credential cache if a preload is running.

        Return True if more rows may follow.
        """
        if self.last_row_id < 0:
            return False
        try:
            rows = self.databases.fetch_rows(_SELECT_SUBSCRIBER_BATCH, after=self.last_row_id)
        except (DatabaseUnavailable, SqlStatementRejected):
            rows = []
        for row in rows:
            self._cache_subscriber(row, wall_time)
        self.last_row_id = rows[-1].id if len(rows) == ROWS_PER_PAGE else -1
        return self.last_row_id >= 0

    def _cache_subscriber(self, row: Any, wall_time: int) -> None:
        """Put one subscriber row into the cache, unless a fresh entry is already there."""
        fields = row_to_fields(row)
        name, domain = fields[0] or b"", normalize_domain(fields[1] or b"")
        query = SubscriberQuery(
            name, domain, use_domain=True, calculate_ha1=self.process_context.config.auth.calculate_ha1
        )
        cached = self.cache.get_result(query.cache_key)
        if not self.cache.is_fresh(cached, wall_time) or self.cache.needs_refresh(cached, wall_time):
            self.cache.store_result(query.cache_key, RESULT_FOUND, query.encode_result_rows([fields]) or b"", wall_time)
