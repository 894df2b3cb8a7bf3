"""Keeps users and aliases in a cluster node's cache, so that it can take over while a shared database is down.

A standby looks up no users by itself. The entries are stored as expired, so they serve only during an outage.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from sqlalchemy import Select, select

from proxy.features.auth.result_cache import RESULT_FOUND
from proxy.features.auth.user_queries import AliasQuery, ColumnValue, SubscriberQuery, UserQuery
from proxy.registrar.domains import normalize_domain
from proxy.storage import schema
from workers.runtime.child import ChildProcessContext
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected
from workers.storage.database_set import DatabaseSet
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, row_to_fields
from workers.storage.subscriber_preload import MAX_PRELOADED_SHARE_OF_CACHE, ROWS_PER_PAGE
from workers.tables.users import AccessControlTables, build_query_cache

_PAGE_INTERVAL_S: Final = 2.0
_FIRST_PASS_PAGE_INTERVAL_S: Final = 0.05
_REWRITE_INTERVAL_S: Final = 3_600  # for unchanged entries, whose pages need not be dirtied
_aliases: Final = schema.dbaliases_table.c
_ALL_ALIASES: Final = select(
    _aliases.alias_username, _aliases.alias_domain, _aliases.username, _aliases.domain, _aliases.id
)


class StandbyUserLoader:
    """Reads the tables `subscriber` and `dbaliases` in an endless cycle, a page at a time."""

    def __init__(self, process_context: ChildProcessContext, databases: DatabaseSet) -> None:
        self._process_context, self._databases = process_context, databases
        self._pages = self._read_users()
        self._next_page_at, self._interval_s = 0.0, _FIRST_PASS_PAGE_INTERVAL_S

    def tick(self, now: float, wall_s: int) -> None:
        """Read the next page if it is due."""
        config, tables = self._process_context.config, self._process_context.tables.access_control_tables
        is_needed = config.auth.enabled and config.cluster.is_clustering_enabled and not config.cluster.provisioned
        if not is_needed or tables is None or now < self._next_page_at:
            return
        self._next_page_at = now + self._interval_s
        try:
            for query, fields in next(self._pages):
                self._store(tables, query, fields, wall_s)
        except (StopIteration, DatabaseUnavailable):
            self._pages, self._interval_s = self._read_users(), _PAGE_INTERVAL_S

    def _read_users(self) -> Iterator[list[tuple[UserQuery, list[ColumnValue]]]]:
        for rows in self._read_pages(ALL_SUBSCRIBERS_QUERY, schema.subscriber_table.c.id):
            yield [(self._build_subscriber_query(fields), fields) for fields in map(row_to_fields, rows)]
        for rows in self._read_pages(_ALL_ALIASES, _aliases.id):
            aliases: list[list[ColumnValue]] = [[(text or "").encode() for text in row[:4]] for row in rows]
            yield [(AliasQuery(x[0] or b"", normalize_domain(x[1] or b"")), x) for x in aliases]

    def _read_pages(self, statement: Select[Any], id_column: Any) -> Iterator[Any]:
        last_id, page = -1, statement.order_by(id_column).limit(ROWS_PER_PAGE)
        with suppress(SqlStatementRejected):  # the table need not exist
            while rows := self._databases.fetch_rows(page.where(id_column > last_id)):
                yield rows
                last_id = rows[-1].id

    def _build_subscriber_query(self, fields: list[ColumnValue]) -> SubscriberQuery:
        config = self._process_context.config
        auth, domain = config.auth, normalize_domain(fields[1] or next(iter(config.node.domains), "").encode())
        realm = auth.realm.encode() if auth.realm else domain
        return SubscriberQuery(fields[0] or b"", realm, domain, use_domain=True, calculate_ha1=auth.calculate_ha1)

    def _store(self, tables: AccessControlTables, query: UserQuery, fields: list[ColumnValue], now: int) -> None:
        auth, table = self._process_context.config.auth, tables.query_cache
        cache, rows = build_query_cache(auth, tables), query.encode_result_rows([fields])
        cached = cache.get_result(query.cache_key)
        if rows is None or cache.is_fresh(cached, now):
            return
        if cached.lookup_status != RESULT_FOUND and table.count >= table.capacity * MAX_PRELOADED_SHARE_OF_CACHE:
            return
        max_age_s = min(auth.cache_ttl + _REWRITE_INTERVAL_S, auth.stale_seconds // 2)
        if rows != cached.encoded_rows or now - cached.result_received_at > max_age_s:
            cache.store_result(query.cache_key, RESULT_FOUND, rows, now - auth.cache_ttl)
