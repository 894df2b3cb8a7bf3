"""Commands for cached users, domains and address groups, named as in OpenSIPS if possible."""

from __future__ import annotations

import time
from ipaddress import ip_network
from typing import Any, Final

from proxy.features.auth.address_groups import AddressGroups, AddressRow
from proxy.features.auth.directory_results import read_directory_result
from proxy.features.auth.result_cache import RESULT_FOUND, RESULT_NOT_FOUND, CachedUserQueryResult, UserCache
from proxy.features.auth.user_queries import SubscriberQuery
from proxy.features.policy_tools.dialplan import Dialplan
from workers.control.commands.command import (
    NOT_FOUND,
    CommandError,
    CommandGroup,
    bytes_to_json_safe_str,
)
from workers.control.commands.declaration import Scope, command
from workers.runtime.internal_messages import InternalMessage, send_internal_message
from workers.runtime.user_cache import (
    clear_subscriber_cache,
    get_subscriber_cache,
    invalidate_peer_credentials,
    subscriber_cache_keys,
    user_cache_keys,
)
from workers.runtime.user_directory import (
    is_directory_in_use,
    open_directory_records,
    open_trunk_records,
    request_directory_refresh,
)
from workers.runtime.worker_sync import refresh_caches_in_all_workers
from workers.tables.users import (
    ADDRESS_CACHED_TABLE_ID,
    DIALPLAN_CACHED_TABLE_ID,
    DOMAIN_CACHED_TABLE_ID,
    AccessControlTables,
)

_CACHE_NAME_BY_KEY_PREFIX: Final = {b"s": "subscribers", b"a": "aliases", b"u": "uris"}
_UNAVAILABLE_ERROR_CODE: Final = 500
_DB_TABLE_RELOAD_EXTRA_WAIT_S: Final = 1.0
_DIRECTORY_READ_WAIT_S: Final = 10.0
_TRUNK_READ_WAIT_S: Final = 3.0

_ADDRESS_FIELDS: Final = {
    "name": 'The partition, which is always "default".',
    "grp": "The address group.",
    "ip": "The IP address or network.",
    "mask": "The prefix length of a host, or the netmask of a network.",
    "port": "The source port; 0 matches any.",
    "proto": "The transport, or any.",
    "pattern": "The shell pattern that check_source_address() tests.",
    "context_info": "The free text that check_source_address() returns.",
}


class AccessCommands(CommandGroup):
    """Management commands for the subscriber cache, domains, addresses and the dialplan."""

    # Users

    @command(
        changes=False,
        fields={
            "subscribers": "Cached users.",
            "aliases": "Cached results from the dbaliases table.",
            "uris": "Cached results from the uri table.",
            "absent": "Cached lookups that found nothing.",
            "capacity": "The maximum number of cached results.",
            "nonces": "The nonces that are tracked against replays.",
            "nonces_capacity": "The maximum number of tracked nonces.",
            "nonces_evicted": "Nonces that were dropped early because the table was full.",
        },
    )
    def auth_cache(self) -> dict[str, Any]:
        """Show the number of cached user lookups and of nonces in use."""
        tables = self._require_access_control_tables()
        counts = {f"{name}": 0 for name in _CACHE_NAME_BY_KEY_PREFIX.values()}
        not_found_count = 0
        for key, payload in self._scan_records(tables.query_cache):
            if payload[:1] == bytes((RESULT_FOUND,)):
                counts[_CACHE_NAME_BY_KEY_PREFIX.get(key[:1], "subscribers")] += 1
            elif payload[:1] == bytes((RESULT_NOT_FOUND,)):
                not_found_count += 1
        nonces = tables.nonces
        return {
            **counts,
            "absent": not_found_count,
            "capacity": tables.query_cache.capacity,
            "nonces": nonces.occupied_slot_count if nonces else 0,
            "nonces_capacity": nonces.capacity if nonces else 0,
            "nonces_evicted": nonces.evicted_nonce_count if nonces else 0,
        }

    @command(
        changes=False,
        is_fast=True,
        parameters={"user": "The user name, without a domain.", "realm": "The digest realm."},
        fields={
            "user": "The user name.",
            "realm": "The digest realm.",
            "state": "known, or absent if the database has no such user.",
            "age": "The seconds since the database was read.",
            "algorithms": "The digest algorithms for which the user has a hash.",
        },
    )
    def auth_show(self, user: str, realm: str) -> dict[str, Any]:
        """Show the cache entry of a user, without the password and hashes."""
        cached_results = [
            self._get_subscriber_cache().get_result(key)
            for key in subscriber_cache_keys(self._process_context.config, user, realm)
        ]
        if all(each.lookup_status != RESULT_NOT_FOUND for each in cached_results):
            cached_results += self._read_directory(user, realm)
        entry = next(
            (cached_result for cached_result in cached_results if cached_result.lookup_status == RESULT_FOUND),
            cached_results[0],
        )
        if entry.lookup_status not in (RESULT_FOUND, RESULT_NOT_FOUND):
            raise CommandError(NOT_FOUND, "User not cached")
        hash_flags = entry.encoded_rows[0] if entry.lookup_status == RESULT_FOUND else 0
        return {
            "user": user,
            "realm": realm,
            "state": "known" if entry.lookup_status == RESULT_FOUND else "absent",
            "age": int(time.time()) - entry.result_received_at,
            "algorithms": [name for bit, name in enumerate(("MD5", "SHA-256", "SHA-512-256")) if hash_flags >> bit & 1],
        }

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        is_removal=True,
        parameters={
            "user": "The user name, without a domain. Without it, the whole cache is cleared.",
            "realm": "The user's digest realm.",
            "removed": "1 if the user was deleted.",
        },
    )
    def auth_drop(self, user: str = "", realm: str = "", removed: int = 0) -> str:
        """Drop the cached credentials of a user, or of all users, on every node, and read their settings again.

        `removed=1` says that the user was deleted: nodes with their own copy of the table then
        deny the user without waiting for the deletion to be replicated.
        """
        if not invalidate_peer_credentials(self._process_context, user, realm, bool(removed)):
            raise CommandError(_UNAVAILABLE_ERROR_CODE, "The clusterer's inbox is full: try again")
        was_in_directory = bool(self._read_directory(user, realm))
        self._refresh_directory(user, realm)
        if user:
            keys = user_cache_keys(self._process_context.config, user, realm)
            if not any([was_in_directory, *map(self._get_subscriber_cache().invalidate, keys)]):
                raise CommandError(NOT_FOUND, "User not cached")
            return "OK"
        clear_subscriber_cache(self._process_context, self._get_subscriber_cache())
        return "OK"

    def _read_directory(self, user: str, realm: str) -> list[CachedUserQueryResult]:
        """Return the directory's credentials of a user, for each domain that a realm may stand for."""
        config, records = self._process_context.config, open_directory_records(self._process_context)
        auth, name = config.auth, user.encode()
        domains = config.node.domains if realm == auth.realm else (realm.lower(),)
        queries = [
            SubscriberQuery(name, realm.encode(), x.encode(), auth.use_domain, auth.calculate_ha1) for x in domains
        ]
        return [] if records is None else [x for query in queries if (x := read_directory_result(records, query))]

    def _refresh_directory(self, user: str, realm: str) -> None:
        """Ask the storage process to read a user or all users into the directory, and wait a limited time for that."""
        context, requested_at = self._process_context, time.time()
        records = open_directory_records(context) if is_directory_in_use(context) else None
        trunks = open_trunk_records(context)
        if records is None and trunks is None:
            return
        if not request_directory_refresh(context, [(user, realm)] if user else None):
            raise CommandError(_UNAVAILABLE_ERROR_CODE, "The storage process's inbox is full: try again")
        if records is None and trunks is not None and trunks.read_summary().is_empty:
            return  # nothing is outdated, and the workers find a first trunk within a second

        def is_read() -> bool | None:
            states = [records.read_state()] if records else []
            summaries = [trunks.read_summary()] if trunks else []
            return all(each is not None and each.read_at >= requested_at for each in (*states, *summaries)) or None

        if not user:
            self._poll_until(is_read, _DIRECTORY_READ_WAIT_S if records else _TRUNK_READ_WAIT_S)
        refresh_caches_in_all_workers(context, InternalMessage.APPLY_AND_CONFIRM_CACHED_TABLES)

    # Domains

    @command(changes=True, scope=Scope.EVERY_NODE, worker_message=InternalMessage.APPLY_AND_CONFIRM_CACHED_TABLES)
    def domain_reload(self) -> str:
        """Reload the `domain` table. Workers apply it within a second of the OK."""
        return self._reload_cached_db_table(DOMAIN_CACHED_TABLE_ID)

    @command(
        changes=False,
        fields={
            "name": "The domain.",
            "attributes": "Its attrs column.",
            "accept_subdomain": "1 if its subdomains are local too.",
        },
    )
    def domain_dump(self) -> dict[str, Any]:
        """List the domains in the `domain` table."""
        return {
            "Domains": [
                {
                    "name": bytes_to_json_safe_str(row[0] or b""),
                    "attributes": bytes_to_json_safe_str(row[1] or b""),
                    "accept_subdomain": int((row[2] or b"0") != b"0"),
                }
                for row in self._read_cached_db_table_rows(DOMAIN_CACHED_TABLE_ID)
            ]
        }

    # Addresses

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        worker_message=InternalMessage.APPLY_AND_CONFIRM_CACHED_TABLES,
        opensips4_name="permissions:address_reload",
    )
    def address_reload(self) -> str:
        """Reload the `address` table. Workers apply it within a second of the OK."""
        return self._reload_cached_db_table(ADDRESS_CACHED_TABLE_ID)

    @command(changes=False, opensips4_name="permissions:address_dump", fields=_ADDRESS_FIELDS)
    def address_dump(self) -> dict[str, Any]:
        """List the host addresses in the `address` table."""
        return self._dump_addresses(hosts_not_subnets=True)

    @command(changes=False, opensips4_name="permissions:subnet_dump", fields=_ADDRESS_FIELDS)
    def subnet_dump(self) -> dict[str, Any]:
        """List the subnets in the `address` table."""
        return self._dump_addresses(hosts_not_subnets=False)

    # Dialplan

    @command(changes=True, scope=Scope.EVERY_NODE, worker_message=InternalMessage.APPLY_AND_CONFIRM_CACHED_TABLES)
    def dp_reload(self) -> str:
        """Reload the `dialplan` table. Workers apply it within a second of the OK."""
        return self._reload_cached_db_table(DIALPLAN_CACHED_TABLE_ID)

    @command(
        changes=False,
        parameters={"dpid": "The number of the dial plan.", "input": "The number to translate."},
        fields={"Output": "The translated number.", "ATTRIBUTES": "The attrs column of the matching rule."},
    )
    def dp_translate(self, dpid: int, input: str) -> dict[str, str]:
        """Translate the number `input` with the rules of dial plan `dpid`."""
        rules = Dialplan()
        rules.replace_rules(self._read_cached_db_table_rows(DIALPLAN_CACHED_TABLE_ID))
        translation = rules.translate(input, dpid)
        if translation is None:
            raise CommandError(NOT_FOUND, "No translation")
        return {
            "Output": bytes_to_json_safe_str(translation.number),
            "ATTRIBUTES": bytes_to_json_safe_str(translation.attrs),
        }

    def _dump_addresses(self, hosts_not_subnets: bool) -> dict[str, Any]:
        groups = AddressGroups()
        groups.replace_entries(self._read_cached_db_table_rows(ADDRESS_CACHED_TABLE_ID))
        rows = [
            _format_address_row(entry) for entry in groups.entries if _is_single_ip_address(entry) == hosts_not_subnets
        ]
        return {"Partitions": [{"name": "default", "Destinations": rows}]}

    def _reload_cached_db_table(self, table_id: int) -> str:
        """Make one worker reload the domain, address or dialplan list from the database.

        `table_id` identifies the list. Return "OK" once the new rows are available to all workers.
        """
        shared_lists, list_index = self._require_access_control_tables().locate_cached_database_table(table_id)
        old_generation = shared_lists.table_version(list_index)
        worker = self._process_context.tables.worker_by_call_id_shard.owning_worker(0)  # any active worker will do
        if not send_internal_message(
            self._process_context, worker, InternalMessage.RELOAD_CACHED_TABLE, bytes((table_id,))
        ):
            raise CommandError(_UNAVAILABLE_ERROR_CODE, "The first worker's inbox is full: try again")

        def check_published() -> str | None:
            return "OK" if shared_lists.table_version(list_index) != old_generation else None

        result = self._poll_until(
            check_published, self._process_context.config.storage.wait_seconds + _DB_TABLE_RELOAD_EXTRA_WAIT_S
        )
        if result is None:
            raise CommandError(
                _UNAVAILABLE_ERROR_CODE, "The table was not reloaded, so the old rows remain in use: see the log"
            )
        return result

    def _read_cached_db_table_rows(self, table_id: int) -> list[list[bytes | None]]:
        shared_lists, list_index = self._require_access_control_tables().locate_cached_database_table(table_id)
        for _ in range(10):
            published = shared_lists.read_rows(list_index)
            if published is not None:
                return published[1]
        raise CommandError(_UNAVAILABLE_ERROR_CODE, "The list is being reloaded: try again")

    def _require_access_control_tables(self) -> AccessControlTables:
        tables = self._process_context.tables.access_control_tables
        if tables is None:
            raise CommandError(_UNAVAILABLE_ERROR_CODE, "No database is in use: set [storage] urls")
        return tables

    def _get_subscriber_cache(self) -> UserCache:
        return get_subscriber_cache(self._process_context, self._require_access_control_tables())


def _is_single_ip_address(entry: AddressRow) -> bool:
    return entry.mask == (128 if ":" in entry.ip else 32)


def _format_address_row(entry: AddressRow) -> dict[str, Any]:
    """Format an `address` row as address_dump does in OpenSIPS.

    The mask is a bit count for a host and a netmask for a network.
    """
    network = ip_network(f"{entry.ip}/{entry.mask}", strict=False)
    return {
        "grp": entry.group,
        "ip": entry.ip if _is_single_ip_address(entry) else str(network.network_address),
        "mask": str(entry.mask) if _is_single_ip_address(entry) else str(network.netmask),
        "port": entry.port,
        "proto": entry.proto,
        "pattern": entry.pattern or None,
        "context_info": entry.context_info or None,
    }
