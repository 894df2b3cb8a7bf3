"""Refreshes the in-memory copies of domains, addresses, the dialplan, gateways and users after
their database rows have changed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from proxy.features.auth.directory_records import TENANT_NAME
from proxy.features.auth.user_queries import AliasQuery, AllowedUrisQuery
from proxy.registrar.domains import normalize_domain
from proxy.storage.provisioned import GATEWAY_ACCOUNTS_TABLE, RATE_DECKS_TABLE, TENANTS_TABLE
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateway_reloads import DR_RULES_TABLE, GatewayReload
from workers.runtime.gateways import DR_GATEWAYS_TABLE
from workers.runtime.internal_messages import InternalMessage, send_internal_message
from workers.runtime.user_cache import clear_subscriber_cache, get_subscriber_cache, subscriber_cache_keys
from workers.storage.directory_loader import DirectoryLoader
from workers.storage.gateway_tables import GatewayTableLoader
from workers.storage.route_patches import read_prefix
from workers.tables.users import ADDRESS_CACHED_TABLE_ID, DIALPLAN_CACHED_TABLE_ID, DOMAIN_CACHED_TABLE_ID

CACHED_TABLE_ID_BY_NAME: Final = {
    "domain": DOMAIN_CACHED_TABLE_ID,
    "address": ADDRESS_CACHED_TABLE_ID,
    "dialplan": DIALPLAN_CACHED_TABLE_ID,
}
# number of columns in each table's standard key
_KEY_COLUMN_COUNT_BY_TABLE: Final = {"subscriber": 2, "dbaliases": 2, "uri": 3}
# With more changed users, the cache is scanned and the whole directory is read. A sync response must stay below this.
MAX_CHANGED_USERS_BEFORE_SCAN: Final = 5_000

ChangedKeysByTable = Mapping[str, list[list[str]]]


def _list_changed_prefixes(changes: ChangedKeysByTable) -> set[str] | None:
    """Return the prefixes of the changed routing rules; None if a key is unknown."""
    keys = changes.get(DR_RULES_TABLE, [])
    if not all(keys):
        return None
    # The key of a row without a prefix has the text of None.
    spellings = {key[0] for key in keys} | {"" for key in keys if key[0] == str(None)}
    return {prefix for each in spellings if (prefix := read_prefix({"prefix": each})) is not None}


class RowCacheInvalidator:
    """Reloads or invalidates this node's cached users, domains, addresses, dialplan and gateways
    after their database rows have changed.
    """

    def __init__(
        self,
        process_context: ChildProcessContext,
        gateway_loader: GatewayTableLoader,
        directory_loader: DirectoryLoader,
    ) -> None:
        self._directory_loader = directory_loader
        self._process_context, self._gateway_loader = process_context, gateway_loader

    def on_rows_changed(self, changes: ChangedKeysByTable, has_same_passwords: bool = False) -> None:
        """Reload or invalidate this node's cached copies of the database rows that have changed."""
        for name in CACHED_TABLE_ID_BY_NAME.keys() & changes.keys():
            # any active worker will do
            worker = self._process_context.tables.worker_by_call_id_shard.owning_worker(0)
            list_id = bytes((CACHED_TABLE_ID_BY_NAME[name],))
            send_internal_message(self._process_context, worker, InternalMessage.RELOAD_CACHED_TABLE, list_id)
        config = self._process_context.config
        gateway_tables = {
            RATE_DECKS_TABLE,
            config.media.table,
            *(gateway.table for gateway in config.gateways.values()),
        }
        names = {DR_GATEWAYS_TABLE if name.startswith("dr_") else name for name in changes}
        if gateway_tables & names or (config.gateways and changes.keys() & {DR_GATEWAYS_TABLE, GATEWAY_ACCOUNTS_TABLE}):
            self._gateway_loader.on_reload_requested(GatewayReload(_list_changed_prefixes(changes)).to_query())
        self._directory_loader.mark_changed((TENANT_NAME, key[-1]) for key in changes.get(TENANTS_TABLE, ()) if key)
        if _KEY_COLUMN_COUNT_BY_TABLE.keys() & changes.keys():
            self._invalidate_users(changes, has_same_passwords)

    def reload_directory(self) -> None:
        """Read all tenants, users and aliases again. No cached credential is dropped."""
        self._directory_loader.restart_full_read()

    def _invalidate_users(self, changes: ChangedKeysByTable, has_same_passwords: bool) -> None:
        tables = self._process_context.tables.access_control_tables
        if tables is None:
            return
        user_cache = get_subscriber_cache(self._process_context, tables)
        is_standard_key = [
            len(key) == _KEY_COLUMN_COUNT_BY_TABLE[name]
            for name in _KEY_COLUMN_COUNT_BY_TABLE
            for key in changes.get(name, ())
        ]
        # a non-standard key does not identify the user
        if len(is_standard_key) > MAX_CHANGED_USERS_BEFORE_SCAN or not all(is_standard_key):
            names = (key[0].encode() for table in _KEY_COLUMN_COUNT_BY_TABLE for key in changes.get(table, ()))
            clear_subscriber_cache(self._process_context, user_cache, {*names} if all(is_standard_key) else None)
            self._directory_loader.restart_full_read()
            return
        keys = (*changes.get("subscriber", ()), *changes.get("dbaliases", ()))
        self._directory_loader.mark_changed([(name, domain) for name, domain in keys], has_same_passwords)
        for key in self._cache_keys(changes):
            user_cache.invalidate(key)

    def _cache_keys(self, changes: ChangedKeysByTable) -> Iterator[bytes]:
        for user, domain in changes.get("subscriber", ()):
            yield from subscriber_cache_keys(self._process_context.config, user, domain)
        for user, domain in changes.get("dbaliases", ()):
            yield AliasQuery(user.encode(), normalize_domain(domain.encode())).cache_key
        for user, domain, _ in changes.get("uri", ()):
            yield AllowedUrisQuery(user.encode(), normalize_domain(domain.encode())).cache_key
