"""Keeps all subscribers in the credential cache while the server is busy.

Phones register less often than cached credentials expire, so nearly every REGISTER would need a query of its own,
which costs as much as dozens of rows of a bulk read. The whole `subscriber` table is therefore read page by page: when
lookups come in a burst, and again before the entries expire, for as long as enough users authenticate. A deleted
user's entry is not renewed, and expires as usual.
"""

from __future__ import annotations

import marshal
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from sqlalchemy import bindparam, func, select

from proxy.features.auth.result_cache import RESULT_FOUND, UserCache
from proxy.features.auth.user_queries import SubscriberQuery
from proxy.limits.counters import AUTH_ACCEPTED
from proxy.registrar.domains import normalize_domain
from proxy.storage import schema
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected
from workers.storage.database_set import DatabaseSet
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, subscriber_rows_to_fields
from workers.tables.users import build_query_cache

# individual lookups within LOOKUP_COUNT_WINDOW_S that trigger a preload
LOOKUP_COUNT_TRIGGERING_PRELOAD: Final = 500
LOOKUP_COUNT_WINDOW_S: Final = 10.0
ROWS_PER_PAGE: Final = 1_000
# share of the cache for users; the rest is for aliases and negative entries
MAX_PRELOADED_SHARE_OF_CACHE: Final = 19 / 20
# These shares of the cache TTL add up to less than the 3/4 after which workers refresh an entry themselves.
_PRELOAD_INTERVAL_SHARE: Final = 0.6
_MIN_RENEWAL_AGE_SHARE: Final = 0.1
_ROWS_PER_LOOKUP: Final = 40  # rows of a bulk read that cost as much as one individual lookup

_subscriber_id_column: Final = schema.subscriber_table.c.id
_SELECT_SUBSCRIBER_BATCH: Final = (
    ALL_SUBSCRIBERS_QUERY.where(_subscriber_id_column > bindparam("after"))
    .order_by(_subscriber_id_column)
    .limit(ROWS_PER_PAGE)
)
_COUNT_SUBSCRIBERS: Final = select(func.count()).select_from(schema.subscriber_table)


class SubscriberPreloader:
    """Loads and renews the cache entries of all subscribers, when that is cheaper than looking them up."""

    def __init__(self, process_context: ChildProcessContext, databases: DatabaseSet) -> None:
        self.process_context = process_context
        self.databases = databases
        self.lookups_in_current_window = 0
        self.counting_window_started_at = 0.0
        self.next_preload_at = 0.0
        self.last_row_id = -1  # id of the last row read; -1 if no preload is running
        # Only lookups show that the table is in use. A policy with `find_password` must not get its passwords.
        self._config, self._lookups_since_reload = process_context.config, 0
        self._may_add_users = False  # False if they would take the room of those that are active
        # Encoded records by the hash of their page, from this preload and the one before. Few pages change.
        self._pages: dict[int, bytes] = {}
        self._previous_pages: dict[int, bytes] = {}
        self._demand_checked_at = self._authentication_count = 0

    def count_lookups_and_preload_on_burst(self, user_count: int, now: float) -> None:
        """Record that `user_count` subscribers were looked up individually in the database. After
        many such lookups in a short time, start loading all subscribers into the cache.
        """
        self._lookups_since_reload += user_count
        if now >= self.counting_window_started_at + LOOKUP_COUNT_WINDOW_S:
            self.counting_window_started_at, self.lookups_in_current_window = now, 0
        self.lookups_in_current_window += user_count
        is_burst = self.lookups_in_current_window >= LOOKUP_COUNT_TRIGGERING_PRELOAD
        if is_burst and now >= self.next_preload_at and self.last_row_id < 0:
            self.next_preload_at = now + self.process_context.config.auth.cache_ttl * _PRELOAD_INTERVAL_SHARE
            self._start_preload(self.process_context.config.auth.cache)

    def _preload_on_steady_demand(self, wall_time: int) -> None:
        context = self.process_context
        if 0 <= wall_time - self._demand_checked_at < context.config.auth.cache_ttl * _PRELOAD_INTERVAL_SHARE:
            return
        total = context.tables.process_table.counter_total(AUTH_ACCEPTED)
        recent = total - self._authentication_count
        self._demand_checked_at, self._authentication_count = wall_time, total
        if recent >= LOOKUP_COUNT_TRIGGERING_PRELOAD:
            self._start_preload(min(recent, context.config.auth.cache) * _ROWS_PER_LOOKUP)

    def _start_preload(self, max_rows: int) -> None:
        """Start reading the table, unless it has more than `max_rows` rows or a row does not show its user's realm."""
        auth, tables = (self.process_context.config.auth, self.process_context.tables.access_control_tables)
        if tables is None or not auth.enabled or not auth.use_domain:
            return
        self._previous_pages, self._pages = self._pages, {}
        self.cache: UserCache = build_query_cache(auth, tables)
        with suppress(DatabaseUnavailable, SqlStatementRejected):
            for (count,) in self.databases.fetch_rows(_COUNT_SUBSCRIBERS):
                self._may_add_users = count <= auth.cache
                self.last_row_id = 0 if count <= max_rows else -1

    def preload_next_batch(self, wall_time: int) -> bool:
        """Load the next batch of subscribers into the credential cache if a preload is running or due.

        Return True if more rows may follow.
        """
        if self._config is not self.process_context.config:
            self._config, self._lookups_since_reload = self.process_context.config, 0
            self._pages = {}
        if self._lookups_since_reload < LOOKUP_COUNT_TRIGGERING_PRELOAD:
            self.last_row_id = -1
            return False
        if self.last_row_id < 0:
            self._preload_on_steady_demand(wall_time)
            return self.last_row_id >= 0
        rows = self._read_page()
        records = self._records_of_page(rows)
        if stored_keys := self._store_records(records, wall_time):
            # A user may have been changed and invalidated between the read and the store.
            current_rows = self._read_page()
            current = records if current_rows == rows else self._encode_records(current_rows)
            for key in stored_keys:
                if current.get(key) != records[key]:
                    self.cache.invalidate(key)
        self.last_row_id = rows[-1].id if len(rows) == ROWS_PER_PAGE else -1
        return self.last_row_id >= 0

    def _read_page(self) -> Sequence[Any]:
        try:
            return self.databases.fetch_rows(_SELECT_SUBSCRIBER_BATCH, after=self.last_row_id)
        except (DatabaseUnavailable, SqlStatementRejected):
            return []

    def _records_of_page(self, rows: Sequence[Any]) -> dict[bytes, bytes]:
        """Return `_encode_records(rows)`, from the previous preload if the page is unchanged."""
        try:
            page_hash = hash(tuple(rows))
        except TypeError:  # an operator's column with arrays or JSON
            return self._encode_records(rows)
        packed = self._previous_pages.pop(page_hash, b"") or marshal.dumps(self._encode_records(rows))
        if self._may_add_users:  # so the cache's capacity limits this memory too
            self._pages[page_hash] = packed
        records: dict[bytes, bytes] = marshal.loads(packed)
        return records

    def _encode_records(self, rows: Sequence[Any]) -> dict[bytes, bytes]:
        """Return the cache record of each row, by cache key."""
        auth, records = self.process_context.config.auth, {}
        realm, calculate_ha1 = auth.realm.encode(), auth.calculate_ha1
        for fields in subscriber_rows_to_fields(rows):
            if domain := normalize_domain(fields[1] or b""):
                query = SubscriberQuery(
                    fields[0] or b"", realm or domain, domain, use_domain=True, calculate_ha1=calculate_ha1
                )
                records[query.cache_key] = query.encode_result_rows([fields]) or b""
        return records

    def _store_records(self, records: dict[bytes, bytes], now: int) -> list[bytes]:
        """Renew the unchanged entries and store the others; return the keys of the latter."""
        cache, stored_keys = self.cache, []
        max_count = cache.table.capacity * MAX_PRELOADED_SHARE_OF_CACHE if self._may_add_users else 0
        renew_until = now - cache.ttl * _MIN_RENEWAL_AGE_SHARE
        for key, record in records.items():
            cached = cache.get_result(key)
            if cached.lookup_status != RESULT_FOUND:
                # A fresh "not found" may stand for a deletion that has not been replicated yet.
                if cache.is_fresh(cached, now) or cache.table.count >= max_count:
                    continue
            elif cached.encoded_rows == record:
                if cached.result_received_at <= renew_until:
                    cache.renew(key, cached, now)
                continue
            cache.store_result(key, RESULT_FOUND, record, now)
            stored_keys.append(key)
        return stored_keys
