"""Decides when users are read into the cache in bulk.

**Renewal.** Phones register less often than cached credentials expire, so nearly every REGISTER would need a query of
its own. While enough users authenticate, the whole `subscriber` table is therefore read before the entries expire. An
entry is valid for `cache_ttl` after the database has last confirmed it, just like the result of a lookup.

**Standby.** A cluster node that looks up no users must still be able to take over while its database is down. It
reads users and aliases in a slow, endless cycle, and stores them as expired, so that they serve only during an outage.
So does a node with the user directory, which would otherwise know a user's settings in an outage but not the password.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final

from sqlalchemy import exists, func, or_, select

from proxy.features.auth.result_cache import RESULT_FOUND
from proxy.features.auth.user_queries import SUBSCRIBER_QUERY_KIND, AliasQuery, SubscriberQuery
from proxy.limits.counters import AUTH_ACCEPTED
from proxy.registrar.domains import normalize_domain
from proxy.shm.node_health import USES_SUBSCRIBER_DB_KEY, read_health_indicator
from proxy.storage import schema
from proxy.storage.queries import encode_column_value
from workers.runtime.child import ChildProcessContext
from workers.runtime.user_directory import is_directory_in_use
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected
from workers.storage.database_set import DatabaseSet
from workers.storage.mirror import default_sip_domain
from workers.storage.query_handlers import ALL_SUBSCRIBERS_QUERY, fetch_rows_by_username, subscriber_row_to_fields
from workers.storage.user_pages import (
    AFTER_LAST_ROW,
    BEFORE_FIRST_ROW,
    ROWS_PER_PAGE,
    UserTableCopier,
    max_preloaded_entries,
)
from workers.tables.users import build_query_cache

MIN_LOOKUPS_FOR_PRELOAD: Final = 500
_ROWS_PER_LOOKUP: Final = 100  # rows of a bulk read that cost as much as one individual lookup
_RENEWAL_INTERVAL_SHARE: Final = 0.7  # of the TTL; after 3/4, workers refresh an entry themselves
_STANDBY_PAGE_INTERVAL_S: Final = 2.0
_FIRST_STANDBY_PAGE_INTERVAL_S: Final = 0.05  # in the first cycle
_STANDBY_REWRITE_INTERVAL_S: Final = 3_600  # for unchanged entries, whose memory pages need not be dirtied

_users, _namesakes, _aliases = schema.subscriber_table.c, schema.subscriber_table.alias().c, schema.dbaliases_table.c
_COUNT_SUBSCRIBERS: Final = select(func.count()).select_from(schema.subscriber_table)
# Without `use_domain`, a row without a domain applies only if no other row with that name is preferred.
_UNAMBIGUOUS_SUBSCRIBERS: Final = ALL_SUBSCRIBERS_QUERY.where(
    or_(_users.domain != "", ~exists().where(_namesakes.username == _users.username, _namesakes.id != _users.id))
)
_ALL_ALIASES: Final = select(
    _aliases.alias_username, _aliases.alias_domain, _aliases.username, _aliases.domain, _aliases.id
)


class SubscriberPreloader:
    """Keeps the user cache filled. A reload replaces this object.

    A policy with `find_password` must not get the table's passwords, so nothing is read until the workers' queries show
    that the table is in use.
    """

    def __init__(self, process_context: ChildProcessContext, databases: DatabaseSet) -> None:
        config, tables = process_context.config, process_context.tables
        assert tables.access_control_tables is not None
        self._process_context, self._databases, self._settings = process_context, databases, config.auth
        self._default_domain = b"" if config.auth.use_domain else normalize_domain(default_sip_domain(process_context))
        self._cache = cache = build_query_cache(config.auth, tables.access_control_tables)
        query = ALL_SUBSCRIBERS_QUERY if config.auth.use_domain else _UNAMBIGUOUS_SUBSCRIBERS
        self._subscribers = UserTableCopier(databases, cache, query, _users.id, self._encode_subscriber)
        self._aliases = UserTableCopier(databases, cache, _ALL_ALIASES, _aliases.id, _encode_alias)
        self._wall_s = self._lookup_count = self._subscriber_count = 0
        self.renewed_at = 0  # the Unix time at which the last renewal started
        self._renewal: Iterator[bool] = iter(())
        self._next_renewal_at = self._demand_period_ends_at = 0.0
        self._earlier_demand = self._count_demand()
        self._standby_cycle = self._copy_for_standby()
        self._next_standby_page_at = inf
        self._are_passwords_used = False

    def on_lookups(self, count: int) -> None:
        """Record that workers have looked up `count` subscribers individually."""
        self._lookup_count += count

    def on_digest_algorithm_query(self) -> None:
        """Start the standby's cycle if it is needed. Workers send that query only if they use the table's passwords."""
        self._are_passwords_used = True
        if self._process_context.config.cluster.is_clustering_enabled:
            self._next_standby_page_at = 0.0

    def restore_credentials(self, addresses: Iterable[tuple[str, str]], wall_s: int) -> None:
        """Cache the credentials of changed users again, for an outage that begins before they next authenticate.

        Any change drops them, even one of a setting. Raise DatabaseUnavailable or SqlStatementRejected on failure.
        """
        auth, entries = self._settings, {}
        if not read_health_indicator(self._process_context.tables.periodic_task_runs, USES_SUBSCRIBER_DB_KEY):
            return
        names_by_domain = defaultdict(list)
        for user, host in addresses:
            names_by_domain[normalize_domain(host.encode()) or self._default_domain].append(user.encode())
        for domain, names in names_by_domain.items():
            rows = fetch_rows_by_username(
                self._databases, SUBSCRIBER_QUERY_KIND, domain if auth.use_domain else None, names
            )
            for name in names:
                query = SubscriberQuery(
                    name,
                    auth.realm.encode() or domain,
                    domain,
                    use_domain=auth.use_domain,
                    calculate_ha1=auth.calculate_ha1,
                )
                result = query.encode_result_rows(rows.get(name, []))
                if result is not None and result != self._cache.get_result(query.cache_key).encoded_rows:
                    entries[query.cache_key] = result
                elif result is None and self._cache.get_result(query.cache_key).lookup_status == RESULT_FOUND:
                    self._cache.invalidate(query.cache_key)
        if entries:
            self._subscribers.store_as_expired(entries, wall_s)

    def tick(self, now: float, wall_s: int) -> bool:
        """Read the next page if one is due; return True if another one should follow at once."""
        if not self._settings.enabled:
            return False
        self._wall_s = wall_s
        if next(self._renewal, False):
            return True
        if (
            self._next_standby_page_at == inf
            and self._are_passwords_used
            and is_directory_in_use(self._process_context)
        ):
            self._next_standby_page_at = 0.0
        if now >= self._next_standby_page_at:
            self._next_standby_page_at = now + next(self._standby_cycle)
        return now >= self._next_renewal_at and self._start_renewal_on_demand(now)

    def _count_demand(self) -> int:
        return self._lookup_count + self._process_context.tables.process_table.counter_total(AUTH_ACCEPTED)

    def _start_renewal_on_demand(self, now: float) -> bool:
        """Start a renewal, and return True, if it is cheaper than a lookup for each recent authentication."""
        if self._lookup_count < MIN_LOOKUPS_FOR_PRELOAD:
            return False
        demand = self._count_demand() - self._earlier_demand
        is_worthwhile = demand >= max(MIN_LOOKUPS_FOR_PRELOAD, self._subscriber_count / _ROWS_PER_LOOKUP)
        if is_worthwhile or now >= self._demand_period_ends_at:
            self._earlier_demand += demand
            self._demand_period_ends_at = now + self._cache.ttl * _RENEWAL_INTERVAL_SHARE
        if is_worthwhile:
            self._next_renewal_at, self._renewal = self._demand_period_ends_at, self._renew_subscribers()
        return is_worthwhile

    def _renew_subscribers(self) -> Iterator[bool]:
        limit = max_preloaded_entries(self._cache)
        had_room = self._subscriber_count <= limit
        with suppress(DatabaseUnavailable, SqlStatementRejected):
            self._subscriber_count = sum(count for (count,) in self._databases.fetch_rows(_COUNT_SUBSCRIBERS))
        if self._subscriber_count <= limit:  # otherwise idle users would take the room of active ones
            self.renewed_at = self._wall_s
            yield from self._copy_table(self._subscribers, age_s=0, max_age_s=0)
        elif had_room:
            self._process_context.log.warning(
                "users are not preloaded", users=self._subscriber_count, remedy="raise [auth] cache"
            )

    def _copy_for_standby(self) -> Iterator[float]:
        """Copy users and aliases endlessly; yield the seconds to wait after each page."""
        ttl, interval_s = self._cache.ttl, _FIRST_STANDBY_PAGE_INTERVAL_S
        max_age_s = ttl + min(_STANDBY_REWRITE_INTERVAL_S, (self._settings.stale_seconds - ttl) // 2)
        while True:
            for copier in (self._subscribers, self._aliases):
                for _ in self._copy_table(copier, ttl, max_age_s):
                    yield interval_s
            yield (interval_s := _STANDBY_PAGE_INTERVAL_S)

    def _copy_table(self, copier: UserTableCopier, age_s: int, max_age_s: int) -> Iterator[bool]:
        """Copy a table, a page per step. Entries that are older than `max_age_s` get the age `age_s`."""
        last_id = BEFORE_FIRST_ROW
        with suppress(DatabaseUnavailable, SqlStatementRejected):  # the table need not exist
            # The copier remembers its pages, which may be half empty. The cache's size limits that memory too.
            for _ in range(2 * max_preloaded_entries(self._cache) // ROWS_PER_PAGE + 1):
                last_id = copier.copy_page(last_id, self._wall_s, self._wall_s - age_s, self._wall_s - max_age_s)
                yield True
                if last_id == AFTER_LAST_ROW:
                    return

    def _encode_subscriber(self, column_names: Sequence[str], row: Sequence[Any]) -> tuple[bytes, bytes | None]:
        fields, settings = subscriber_row_to_fields(column_names, row), self._settings
        domain = normalize_domain(fields[1] or self._default_domain)
        realm = settings.realm.encode() or domain
        query = SubscriberQuery(fields[0] or b"", realm, domain, use_domain=True, calculate_ha1=settings.calculate_ha1)
        return query.cache_key, query.encode_result_rows([fields]) if domain else None


def _encode_alias(_column_names: Sequence[str], row: Sequence[Any]) -> tuple[bytes, bytes | None]:
    fields = [encode_column_value(value) for value in row]
    query = AliasQuery(fields[0] or b"", normalize_domain(fields[1] or b""))
    return query.cache_key, query.encode_result_rows([fields])
