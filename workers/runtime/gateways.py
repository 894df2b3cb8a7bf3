"""This node's gateways, loaded from `[gateways]` sections and from database tables.

Every process that needs the gateways builds its own objects from these two sources. The state of
each gateway is in shared memory, so all processes see the same state.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import orjson

from proxy.cluster.gateway_states import RECORD_KIND_ADMIN_STATE, GatewayStateRecord, GatewayStateStore
from proxy.errors import ShmError, TableFull
from proxy.gateways.gateway import REGISTRATION_FIELDS, Gateway, GatewayEntry, GatewaySet
from proxy.gateways.rate_table import RateTable
from proxy.gateways.roles import RECORDER, derive_role
from proxy.gateways.route_table import RouteTable
from proxy.gateways.routes import Carrier, DynamicRouter, DynamicRoutingRule
from proxy.gateways.selection import SELECTION_ORDERS_BY_NAME
from proxy.shm.arena import Arena
from proxy.shm.gateway_table import IS_DISABLED_FIELD, GatewayTable
from proxy.sip.uri import Uri, parse_uri
from workers.runtime.gateway_pools import PoolAddresses, expand_pool, list_pool_uris, read_pool_addresses
from workers.runtime.rate_tables import TABLE_DATA_KEY_FOR_DECKS, open_rate_table
from workers.settings import gateways as settings

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.features.gateways.failover import Gateways

DISPATCHER_TABLE: Final = "dispatcher"  # table whose priority only sets the failover order
DR_GATEWAYS_TABLE: Final = "dr_gateways"  # table whose gateways are selected by routing rules
TABLES_WITH_ONE_GATEWAY_SET: Final = {DR_GATEWAYS_TABLE, "registrant"}  # tables that form a single gateway set
# In the snapshot, by gateway name: its set, its positional fields, and the fields of its account.
TABLE_DATA_KEY_FOR_ACCOUNTS: Final = "accounts"
_RECORDER_PROBE_S: Final = 5
# Fields that have the same name in `GatewaySettings` and `GatewayEntry`.
_SETTINGS_COPIED_TO_GATEWAY_ENTRY: Final = settings.GatewaySettings.model_fields.keys() & {*GatewayEntry._fields}


@dataclass(frozen=True, slots=True)
class GatewaySetDefinition:
    """The definition of a gateway set: its members, selection order and health check interval.

    For a set loaded from the database, it also holds the table name and the set's id in that table.
    """

    selection_order: str
    probe_interval_s: int
    keeps_request_uri: bool
    database_table: str = ""
    database_set_id: int = 0
    members: list[GatewayEntry] = field(default_factory=list)


GatewaySetsByName = dict[str, GatewaySetDefinition]


def gateway_snapshot_path(directory: Path, generation: int) -> Path:
    """Return the path of a numbered snapshot file, which holds the gateways and routes loaded from the database."""
    return directory / f"gateways-{generation}.book"


class GatewayDefinitionSource:
    """Provides one process with the current definitions of all gateway sets.

    It combines the `[gateways]` configuration with the snapshot file that holds the database's
    gateway tables.
    """

    def __init__(self, directory: Path, table: GatewayTable) -> None:
        self._runtime_dir = directory
        self._gateway_table = table
        self._configured_sets: Mapping[str, settings.GatewaySetSettings] | None = None
        self._gateway_snapshot_generation = 0
        self._pools: PoolAddresses | None = None  # None if no gateway has `each_address`
        self.route_snapshot: RouteTable | None = None
        self.data_from_database: dict[str, Any] = {}
        self.gateway_sets: GatewaySetsByName = {}

    def reload_if_changed(self, configured_gateway_sets: Mapping[str, settings.GatewaySetSettings]) -> bool:
        """Rebuild the gateway sets if the configuration or the gateway data loaded from the
        database has changed. Return True if they were rebuilt.
        """
        generation = self._gateway_table.db_gateway_list_version
        if self._pools is not None and self._pools != read_pool_addresses(self._runtime_dir):
            self._configured_sets = None
        if _has_same_gateways(configured_gateway_sets, self._configured_sets):
            self._configured_sets = configured_gateway_sets
        if configured_gateway_sets is self._configured_sets and generation == self._gateway_snapshot_generation:
            return False
        if generation != self._gateway_snapshot_generation:
            try:
                path = gateway_snapshot_path(self._runtime_dir, generation)
                self.route_snapshot = RouteTable(Arena.open_shared(str(path)))
            except ShmError:  # the writer is restarting, or has already written the next snapshot
                if configured_gateway_sets is self._configured_sets:
                    return False
            else:
                self._gateway_snapshot_generation = generation
                self.data_from_database = orjson.loads(self.route_snapshot.encoded_metadata)
        self._configured_sets = configured_gateway_sets
        self._pools = read_pool_addresses(self._runtime_dir) if list_pool_uris(configured_gateway_sets) else None
        self.gateway_sets = build_gateway_set_definitions(configured_gateway_sets, self.data_from_database, self._pools)
        return True

    def open_rate_tables(self) -> dict[str, RateTable]:
        """Return the rate decks by gateway name. A deck is named after a gateway, its carrier or its set."""
        revision_ids = self.data_from_database.get(TABLE_DATA_KEY_FOR_DECKS, {})
        decks = {name: open_rate_table(self._runtime_dir, each) for name, each in revision_ids.items()}
        carriers = {name: Carrier(*item) for name, item in self.data_from_database.get("carriers", {}).items()}
        carrier_by_gateway = {gateway: name for name, item in carriers.items() for gateway, _ in item.gateway_names}
        tables: dict[str, RateTable] = {}
        for set_name, group in self.gateway_sets.items() if decks else ():
            for entry in group.members:
                names = entry.carrier, entry.name.partition("@")[0], carrier_by_gateway.get(entry.name)
                if table := next(filter(None, map(decks.get, (*names, set_name.partition(":")[0]))), None):
                    tables.setdefault(entry.name, table)
        return tables

    @property
    def carriers(self) -> list[GatewayEntry]:
        """The carriers (gateway lists) of the `dr_carriers` table.

        Each is a `GatewayEntry` that has only a name and an `enabled` flag, so that an operator can
        disable it like a gateway.
        """
        table_data = self.data_from_database.get("carriers", {})
        return [build_carrier_entry(name, Carrier(*item).enabled) for name, item in table_data.items()]


def _has_same_gateways(
    sets: Mapping[str, settings.GatewaySetSettings], previous_sets: Mapping[str, settings.GatewaySetSettings] | None
) -> bool:
    """Return True if two configurations have the same gateways in the same order."""
    return sets is previous_sets or (
        sets == previous_sets and all([*item.members] == [*previous_sets[n].members] for n, item in sets.items())
    )


def _select_probe_interval(name: str, gateway_set: settings.GatewaySetSettings) -> int:
    """Return the seconds between a set's pings. Calls that must be recorded are admitted until a recorder is down."""
    is_recorder = derive_role(name, gateway_set, frozenset()) == RECORDER
    return _RECORDER_PROBE_S if is_recorder and "probe" not in gateway_set.model_fields_set else gateway_set.probe


def build_gateway_set_definitions(
    sets: Mapping[str, settings.GatewaySetSettings], table_data: Mapping[str, Any], pools: PoolAddresses | None = None
) -> GatewaySetsByName:
    """Build the gateway sets from the configuration and the rows read from database tables.

    A gateway from a table can also be named in a `[gateways]` section. The carrier account settings
    given there, such as credentials, then apply to it in every set read from a table. A gateway that
    the API has put into a set follows that set's configured members.
    """
    groups: GatewaySetsByName = {}
    extra_fields = table_data.get("later", {}) | dict(_iter_account_fields(table_data))
    has_tables = any(gateway_set.table for gateway_set in sets.values())
    configured_gateways = [item for gateway_set in sets.values() if has_tables for item in gateway_set.members.items()]
    accounts = {
        name: carrier_account_settings(gateway_entry_from_settings(name, member))
        for name, member in configured_gateways
    }
    proxied = {name: member for name, member in configured_gateways if member.outbound_proxy}
    for section_name, gateway_set in sets.items():
        options = (gateway_set.order, _select_probe_interval(section_name, gateway_set), gateway_set.keep_uri)
        if not gateway_set.table:
            members = []
            for name, member in gateway_set.members.items():
                entry = gateway_entry_from_settings(name, member)
                members += expand_pool(entry, pools) if pools and member.each_address else [entry]
            members += list_added_gateways(sets, table_data, section_name)
            groups[section_name] = GatewaySetDefinition(*options, members=members)
            continue
        rows_by_set_id = table_data.get("groups", {}).get(section_name, {})
        if table_data and gateway_set.table in TABLES_WITH_ONE_GATEWAY_SET:
            rows_by_set_id = rows_by_set_id or {0: []}  # an empty table still yields a set
        for set_id, rows in rows_by_set_id.items():
            name = section_name if gateway_set.table in TABLES_WITH_ONE_GATEWAY_SET else f"{section_name}:{set_id}"
            members = [
                entry._replace(**{**extra_fields.get(entry.name, {}), **accounts.get(entry.name, {})})
                for entry in (GatewayEntry(*row) for row in rows)
            ]
            members = [_send_through(entry, proxied.get(entry.name)) for entry in members]
            if gateway_set.table == DISPATCHER_TABLE:
                members.sort(key=lambda entry: entry.priority)
            groups[name] = GatewaySetDefinition(*options, gateway_set.table, int(set_id), members)
    return groups


def _iter_account_fields(table_data: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    for name, (_, _, fields) in table_data.get(TABLE_DATA_KEY_FOR_ACCOUNTS, {}).items():
        yield name, fields | {"sources": tuple(fields["sources"])}


def list_added_gateways(
    sets: Mapping[str, settings.GatewaySetSettings], table_data: Mapping[str, Any], set_name: str
) -> list[GatewayEntry]:
    """Return the gateways that the API has put into a set, by name. A member in the file replaces one of its name."""
    accounts = table_data.get(TABLE_DATA_KEY_FOR_ACCOUNTS, {})
    return [
        GatewayEntry(*accounts[name][1])._replace(**fields)
        for name, fields in sorted(_iter_account_fields(table_data))
        if accounts[name][0] == set_name and not any(name in each.members for each in sets.values())
    ]


def _send_through(entry: GatewayEntry, member: settings.GatewaySettings | None) -> GatewayEntry:
    """Return a table's gateway with the outbound proxy of the member that has its name, if there is one."""
    if member is None:
        return entry
    return entry._replace(uri=member.model_copy(update={"uri": entry.uri}).next_hop_uri, domain_uri=entry.uri)


def carrier_account_settings(gateway: GatewayEntry) -> dict[str, Any]:
    """Return a gateway's carrier account settings as a dict of field name to value.

    These settings describe this server's account with the carrier. They include the credentials, the limits,
    the outbound registration and `gateway.our_name`, the name by which the gateway knows this
    server. They apply in every gateway set that contains the gateway.
    """
    account_fields = {*REGISTRATION_FIELDS} - {"uri", "socket"} if gateway.username else ()
    extension_names = [
        item for item in ("our_name", "user", "sources", "calls", "per_second", "carrier") if getattr(gateway, item)
    ]
    return {item: getattr(gateway, item) for item in (*account_fields, *extension_names)}


def gateway_entry_from_settings(name: str, gateway_settings: settings.GatewaySettings) -> GatewayEntry:
    """Convert the settings of the gateway `name` in a `[gateways]` section to a `GatewayEntry`, the
    gateway definition used at run time.
    """
    user, uri = gateway_settings.username, parse_uri(gateway_settings.uri.encode())
    default_aor = "sip:" + f"{user}@" * bool(user) + uri.host.decode()
    aor = gateway_settings.aor or (f"sip:{user}" if "@" in user else default_aor)
    entry = GatewayEntry(
        name, **{field: getattr(gateway_settings, field) for field in _SETTINGS_COPIED_TO_GATEWAY_ENTRY}
    )
    if gateway_settings.outbound_proxy:
        entry = entry._replace(uri=gateway_settings.next_hop_uri, domain_uri=gateway_settings.uri)
    return entry._replace(
        socket="" if gateway_settings.listener is None else str(gateway_settings.listener),
        register=gateway_settings.register_seconds,
        registrar=gateway_settings.registrar or (entry.domain_uri if aor == default_aor else _aor_domain_uri(aor)),
        aor=aor,
        sources=tuple(map(str, gateway_settings.sources)),
        contact=gateway_settings.contact or _build_register_contact(aor, entry.our_name, parse_uri(entry.uri.encode())),
    )


def _build_register_contact(aor: str, our_name: str, gateway: Uri) -> str:
    """Return the Contact URI to register at a gateway, built from this server's host name.

    `our_name` is the name by which the gateway knows this server. Return "" if it is not
    configured.
    """
    if not our_name:
        return ""
    transport = "tls" if gateway.scheme == b"sips" else gateway.transport.decode()
    user = aor.partition(":")[2].rpartition("@")[0]
    return "sip:" + f"{user}@" * bool(user) + our_name + f";transport={transport}" * bool(transport)


def _aor_domain_uri(aor: str) -> str:
    """Return the Request-URI with which to register an address of record (RFC 3261 §10.2).

    For example, `sip:alice@example.com` gives `sip:example.com`.
    """
    scheme, _, rest = aor.partition(":")
    return f"{scheme}:{rest.rpartition('@')[2].partition(';')[0]}"


def unique_gateway_entries(gateway_sets: GatewaySetsByName) -> Iterator[GatewayEntry]:
    """Yield every gateway in `gateway_sets`. A gateway that belongs to several sets is yielded only once."""
    seen = set()
    for group in gateway_sets.values():
        for entry in group.members:
            if entry.name not in seen:
                seen.add(entry.name)
                yield entry


def build_gateways(
    definitions: GatewayDefinitionSource, shared_state: GatewayTable, random_float: Callable[[], float] = random.random
) -> Gateways:
    """Build the `Gateways` object through which a worker's policy routes requests to gateway sets.
    `definitions` provides the definitions, `shared_state` holds the gateways' shared state, and
    `random_float` supplies random numbers for gateway selection.
    """
    from proxy.features.gateways.failover import Gateways  # imports all of routing, which only workers load

    now = int(time.time())
    gateway_cache: dict[tuple[GatewayEntry, bool], Gateway] = {}  # the same gateway may have a prefix in one set only
    sets = {}
    router = None
    for set_name, group in definitions.gateway_sets.items():
        members = []
        for entry in group.members:
            gateway = gateway_cache.get((entry, group.keeps_request_uri))
            if gateway is None:
                try:
                    row = shared_state.find_or_allocate_row(entry.name.encode(), now)
                except TableFull:
                    continue
                gateway = gateway_cache[entry, group.keeps_request_uri] = Gateway(entry, row, group.keeps_request_uri)
            members.append(gateway)
        is_dispatcher_set = group.database_table == DISPATCHER_TABLE
        sets[set_name] = GatewaySet(members, SELECTION_ORDERS_BY_NAME[group.selection_order], is_dispatcher_set)
        if group.database_table == DR_GATEWAYS_TABLE and definitions.route_snapshot is not None:
            router = build_router_from_dr_rules(
                definitions.route_snapshot, definitions.data_from_database, members, shared_state
            )
    gateways = Gateways(sets, shared_state, random_float, router)
    gateways.rate_tables = definitions.open_rate_tables()
    for name in (
        name
        for gateway_entry in unique_gateway_entries(definitions.gateway_sets)
        for name in gateway_entry.resource_limits
    ):
        with suppress(ShmError):
            shared_state.find_or_allocate_row(name, now)
    return gateways


def build_router_from_dr_rules(
    route_table: RouteTable,
    table_data: Mapping[str, Any],
    gateway_set: list[Gateway],
    gateway_state_table: GatewayTable,
) -> DynamicRouter:
    """Build the `DynamicRouter`, the equivalent of OpenSIPS' drouting module.

    It selects gateways by the number prefix rules in `dr_rules`.

    Args:
        route_table: The routing rules, by group and prefix.
        table_data: The other data loaded from the database, including the carriers and each user's
            routing group.
        gateway_set: The gateways of the `dr_gateways` table.
        gateway_state_table: The shared-memory table that records which gateways and carriers are
            disabled.
    """
    carriers = {name: Carrier(*item) for name, item in table_data["carriers"].items()}
    now, rows = int(time.time()), {}
    for name in carriers:
        with suppress(TableFull):
            rows[name] = gateway_state_table.find_or_allocate_row(build_carrier_entry(name, True).name.encode(), now)

    def is_enabled(name: str) -> bool:
        return not gateway_state_table.is_disabled(rows[name]) if name in rows else carriers[name].enabled

    gateways = {item.name: item for item in gateway_set}
    return DynamicRouter(route_table, gateways, carriers, table_data["users"], decode_routing_rules, is_enabled)


def build_carrier_entry(name: str, enabled: bool) -> GatewayEntry:
    """Return a placeholder `GatewayEntry` named "#NAME" for a carrier in `dr_carriers`.

    It lets an operator enable and disable the carrier in the same way as a gateway.
    """
    return GatewayEntry(f"#{name}", "", enabled)


def decode_routing_rules(value: bytes) -> list[DynamicRoutingRule]:
    """Decode a JSON list of dynamic routing rules (`dr_rules`), as stored for one routing group and number prefix."""
    return [DynamicRoutingRule(*fields) for fields in orjson.loads(value)]


def treat_advertised_hosts_as_local(worker: WorkerContext, gateway_sets: GatewaySetsByName) -> None:
    """Make a worker treat the host names that this server advertises to gateways as local.

    The names come from the gateways' `our_name` setting.
    """
    members = (entry for group in gateway_sets.values() for entry in group.members)
    worker.server_identity.add_host_names({member.our_name.encode() for member in members if member.our_name})
    worker.registrar.rules.domains.add_hosts([host for host, _ in worker.server_identity.advertised_name_by_hostport])


def sync_gateway_disabled_flags(
    source: GatewayDefinitionSource, table: GatewayTable, state_store: GatewayStateStore | None
) -> None:
    """Update the disabled flag of every gateway and carrier in shared memory from its definition
    and from operator commands.
    """
    for entry in (*unique_gateway_entries(source.gateway_sets), *source.carriers):
        row = table.find_row(entry.name.encode())
        if row >= 0:
            table.write_u32(row, IS_DISABLED_FIELD, not is_gateway_enabled(entry, state_store))


def is_gateway_enabled(entry: GatewayEntry, state_store: GatewayStateStore | None) -> bool:
    """Return True if a gateway is enabled, by its definition or by an operator command.

    A command's override lasts until the `enabled` value in the definition changes.
    """
    override = None if state_store is None else state_store.get(RECORD_KIND_ADMIN_STATE, entry.name.encode())
    if override is None or len(override.payload) != 2 or override.payload[1] != entry.enabled:
        return entry.enabled
    return override.payload[0] != 0


def find_outdated_admin_state_overrides(
    definitions: GatewayDefinitionSource, state_store: GatewayStateStore, previous: set[GatewayStateRecord], now_ms: int
) -> set[GatewayStateRecord]:
    """Return the outdated overrides that an operator has set to enable or disable gateways.

    An override is outdated once the `enabled` value in the gateway's definition has changed. It is
    then ignored but not deleted, because other nodes may still have the old definition.

    If that value changes back, the override would take effect again, so this function deletes it.
    It detects that case with `previous`, the result of its last call.
    """
    commands = {
        item.gateway_or_node_key[-1]: item
        for item in state_store.iter_states_of_type(RECORD_KIND_ADMIN_STATE)
        if len(item.payload) == 2
    }
    outdated = set()
    for entry in (*unique_gateway_entries(definitions.gateway_sets), *definitions.carriers) if commands else ():
        command = commands.get(entry.name.encode())
        if command is not None and command.payload[1] != entry.enabled:
            outdated.add(command)
        elif command in previous:
            state_store.remove_state(RECORD_KIND_ADMIN_STATE, entry.name.encode(), now_ms)
    return outdated


def override_gateway_admin_state(
    gateway: GatewayEntry, enabled: bool, state_store: GatewayStateStore, now_ms: int
) -> None:
    """Store an operator's command to enable or disable a gateway on all nodes. It overrides the
    `enabled` value in the gateway's definition. If the two agree, any stored override is removed
    instead.
    """
    if enabled == gateway.enabled:
        state_store.remove_state(RECORD_KIND_ADMIN_STATE, gateway.name.encode(), now_ms)
    else:
        state_store.write_state(
            RECORD_KIND_ADMIN_STATE, gateway.name.encode(), bytes((enabled, gateway.enabled)), now_ms
        )
