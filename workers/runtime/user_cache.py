"""Helpers for invalidating the shared cache of subscriber lookups."""

from __future__ import annotations

from collections.abc import Container
from typing import Final, NamedTuple

import orjson

from proxy.features.auth.result_cache import RESULT_NOT_FOUND, UserCache
from proxy.features.auth.user_queries import AliasQuery, AllowedUrisQuery, subscriber_cache_key
from proxy.registrar.domains import normalize_domain
from proxy.shm.batch_scan import iter_batches
from proxy.storage.provisioned import RATE_DECKS_TABLE, list_replicated_tables
from proxy.storage.queries import encode_storage_query
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateway_reloads import DR_RULES_TABLE, GatewayReload
from workers.runtime.gateways import DR_GATEWAYS_TABLE
from workers.runtime.internal_messages import (
    CLUSTERER_PSEUDO_WORKER_INDEX,
    InternalMessage,
    count_lost_message,
    send_internal_message,
)
from workers.runtime.storage_client import mailbox_for_storage_queries
from workers.settings.sections import Config
from workers.system.clocks import wall_ms
from workers.tables.users import ADDRESS_CACHED_TABLE_ID, DOMAIN_CACHED_TABLE_ID, AccessControlTables, build_query_cache

_CACHE_ENTRIES_PER_SCAN_BATCH: Final = 500
CACHED_TABLE_ID_BY_NAME: Final = {"domain": DOMAIN_CACHED_TABLE_ID, "address": ADDRESS_CACHED_TABLE_ID}
# How long a peer denies a removed user without asking its own copy of the table `subscriber`.
# Replication can hold a deletion back for a minute (workers/storage/provisioning.py).
_REMOVED_USER_NEGATIVE_CACHE_S: Final = 90


class CacheInvalidationRequest(NamedTuple):
    """A request that other nodes drop a user's cached credentials. An empty `user` means all users."""

    user: str
    realm: str
    is_user_deleted: bool  # the user was deleted, not merely changed
    issued_at_ms: int
    # If set, the node reloads this table instead.
    table_to_reload: str = ""


def subscriber_cache_keys(config: Config, user: str, realm: str) -> list[bytes]:
    """Return all cache keys under which a user's credentials may be stored.

    A realm can serve several domains, so there are keys for each domain.
    """
    realm = normalize_domain(realm.encode()).decode()
    realms = dict.fromkeys([realm, config.auth.realm or realm])
    if not config.auth.use_domain:  # the same row authenticates the user in every domain
        realms |= dict.fromkeys(config.node.domains)
    domains = dict.fromkeys([*realms, *config.node.domains])
    return [
        subscriber_cache_key(user.encode(), item.encode(), domain.encode(), full_name.encode())
        for item in realms
        for domain in domains
        for full_name in ("", f"{user}@{domain}")
    ]


def user_cache_keys(config: Config, user: str, realm: str) -> list[bytes]:
    """Return the cache keys of a name as a subscriber, as an alias, and for its rows in the table `uri`."""
    name, domain = user.encode(), normalize_domain(realm.encode())
    other_keys = [query(name, domain).cache_key for query in (AliasQuery, AllowedUrisQuery)]
    return subscriber_cache_keys(config, user, realm) + other_keys


def get_subscriber_cache(process_context: ChildProcessContext, tables: AccessControlTables) -> UserCache:
    """Return the subscriber lookup cache that all workers share."""
    return build_query_cache(process_context.config.auth, tables)


def clear_subscriber_cache(
    process_context: ChildProcessContext, cache: UserCache, names: Container[bytes] | None = None
) -> None:
    """Remove the cached entries of these names in any domain, or all, so that they are read from the database again."""
    for rows in iter_batches(cache.table.scan, _CACHE_ENTRIES_PER_SCAN_BATCH):
        for key, _ in rows:
            if names is None or _read_name(key) in names:
                cache.invalidate(key)
        process_context.heartbeat()


def _read_name(cache_key: bytes) -> bytes:
    """Return the user or alias in a key. It follows the domain in every kind of key."""
    return cache_key.partition(b"\0")[2].partition(b"\0")[0]


def invalidate_peer_credentials(
    process_context: ChildProcessContext, user: str, realm: str, is_removed: bool, table: str = ""
) -> bool:
    """Tell all other cluster nodes to drop the cached credentials of `user` in `realm`.

    Return False if the request was lost because the inbox of the cluster replication process is
    full.

    Args:
        is_removed: True if the user was deleted.
        table: The name of a cached database table, such as `domain`. If it is given, the nodes
            reload that table instead of dropping credentials.
    """
    if process_context.clusterer_mailbox is None:
        return True
    body = orjson.dumps(tuple(CacheInvalidationRequest(user, realm, is_removed, wall_ms(), table)))
    return send_internal_message(
        process_context, CLUSTERER_PSEUDO_WORKER_INDEX, InternalMessage.INVALIDATE_CREDENTIALS, body
    )


def apply_credential_invalidation(process_context: ChildProcessContext, invalidation: CacheInvalidationRequest) -> None:
    """Remove the credentials that another node has invalidated from this node's cache."""
    tables, config = process_context.tables.access_control_tables, process_context.config
    if tables is None:
        return
    if invalidation.table_to_reload:
        _request_cached_table_reload(process_context, invalidation.table_to_reload)
        return
    cache = get_subscriber_cache(process_context, tables)
    if not invalidation.user:
        clear_subscriber_cache(process_context, cache)
        return
    for key in user_cache_keys(config, invalidation.user, invalidation.realm):
        cache.invalidate(key)
    user, domain = invalidation.user.encode(), normalize_domain(invalidation.realm.encode())
    if invalidation.is_user_deleted:
        # The directory has the user until the deletion is replicated and read, which clears these entries again.
        # Without them the user could register here in the meantime.
        is_replicated = "subscriber" in list_replicated_tables(config.cluster.provisioned)
        denied_at = invalidation.issued_at_ms // 1_000 + (_REMOVED_USER_NEGATIVE_CACHE_S if is_replicated else 0)
        realm = config.auth.realm.encode() or domain
        for full_name in (b"", user + b"@" + domain):
            cache.store_result(subscriber_cache_key(user, realm, domain, full_name), RESULT_NOT_FOUND, b"", denied_at)


def _request_cached_table_reload(process_context: ChildProcessContext, table: str) -> None:
    """Start reloading the domain, address or routing table after another node has changed it.

    If both nodes use the same database, this node's copy in memory would otherwise be outdated.
    """
    gateway_sets = process_context.config.gateways.values()
    if table in CACHED_TABLE_ID_BY_NAME:
        worker = process_context.tables.worker_by_call_id_shard.owning_worker(0)  # any active worker will do
        send_internal_message(
            process_context, worker, InternalMessage.RELOAD_CACHED_TABLE, bytes((CACHED_TABLE_ID_BY_NAME[table],))
        )
    elif (gateway_sets and table in (RATE_DECKS_TABLE, DR_GATEWAYS_TABLE)) or any(
        each.table == DR_GATEWAYS_TABLE for each in gateway_sets
    ):
        query = GatewayReload(None if table == DR_RULES_TABLE else ()).to_query()
        if not mailbox_for_storage_queries(process_context).put(encode_storage_query(query)):
            count_lost_message(process_context)
