"""Refreshes the in-memory copies of domains, addresses, the dialplan, gateways and users after
their database rows have changed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from proxy.features.auth.user_queries import AliasQuery, UrisQuery
from proxy.registrar.domains import normalize_domain
from proxy.storage.queries import QueryKind, StorageQuery
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import DR_GATEWAYS_TABLE
from workers.runtime.internal_messages import InternalMessage, send_internal_message
from workers.runtime.user_cache import (
    clear_subscriber_cache,
    get_subscriber_cache,
    subscriber_cache_keys,
)
from workers.storage.gateway_tables import GatewayTableLoader
from workers.tables.users import ADDRESSES_LIST, DIALPLAN_LIST, DOMAINS_LIST

LIST_IDS: Final = {"domain": DOMAINS_LIST, "address": ADDRESSES_LIST, "dialplan": DIALPLAN_LIST}
# number of columns in each table's standard key
KEY_COLUMN_COUNT_BY_TABLE: Final = {"subscriber": 2, "dbaliases": 2, "uri": 3}
MAX_SINGLE_INVALIDATIONS: Final = 200  # with more changed users, the whole cache is flushed

ChangedKeys = Mapping[str, list[list[str]]]


class RowCacheInvalidator:
    """Refreshes this node's caches of provisioned tables after their rows change."""

    def __init__(self, child: ChildProcessContext, gateway_loader: GatewayTableLoader) -> None:
        self._child, self._gateway_loader = child, gateway_loader

    def on_rows_changed(self, changes: ChangedKeys) -> None:
        """Reload or invalidate this node's cached copies of the database rows that have changed."""
        for name in LIST_IDS.keys() & changes.keys():
            worker = self._child.tables.shards.owning_worker(0)  # any active worker will do
            number = bytes((LIST_IDS[name],))
            send_internal_message(self._child, worker, InternalMessage.RELOAD_LIST, number)
        config = self._child.config
        read = {config.media.table, *(gateway.table for gateway in config.gateways.values())}
        if read & {DR_GATEWAYS_TABLE if name.startswith("dr_") else name for name in changes}:
            self._gateway_loader.request_load(StorageQuery(QueryKind.GATEWAYS, 0, 0, []))
        if KEY_COLUMN_COUNT_BY_TABLE.keys() & changes.keys():
            self._invalidate_users(changes)

    def _invalidate_users(self, changes: ChangedKeys) -> None:
        tables = self._child.tables.access_tables
        if tables is None:
            return
        user_cache = get_subscriber_cache(self._child, tables)
        are_usual = [
            len(key) == KEY_COLUMN_COUNT_BY_TABLE[name]
            for name in KEY_COLUMN_COUNT_BY_TABLE
            for key in changes.get(name, ())
        ]
        # a non-standard key does not identify the user
        if len(are_usual) > MAX_SINGLE_INVALIDATIONS or not all(are_usual):
            clear_subscriber_cache(self._child, user_cache)
            return
        for key in self._cache_keys(changes):
            user_cache.invalidate(key)

    def _cache_keys(self, changes: ChangedKeys) -> Iterator[bytes]:
        for user, domain in changes.get("subscriber", ()):
            yield from subscriber_cache_keys(self._child.config, user, domain)
        for user, domain in changes.get("dbaliases", ()):
            yield AliasQuery(user.encode(), normalize_domain(domain.encode())).cache_key
        for user, domain, _ in changes.get("uri", ()):
            yield UrisQuery(user.encode(), normalize_domain(domain.encode())).cache_key
