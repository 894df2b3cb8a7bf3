"""Gateway commands, named as in the OpenSIPS dispatcher, load_balancer and drouting.

sipherd has one kind of gateway, so the commands of each module list and control all gateways. A
gateway that an operator disables stays disabled on every node, across restarts and regardless of
health checks.
"""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any, Final

from proxy.cluster.gateway_states import RECORD_KIND_GATEWAY_HEALTH, GatewayStateStore
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE, gateway_quota
from proxy.errors import TableFull
from proxy.features.gateways.registration import REGISTRATION_STATE_NAMES
from proxy.gateways import health
from proxy.gateways.gateway import PROBE_NEVER, GatewayEntry, gateway_call_counter_key
from proxy.gateways.routes import DynamicRouter
from proxy.shm.gateway_table import (
    CALL_LIMIT_OVERRIDE_FIELD,
    CALLS_ANSWERED_COUNTER,
    CALLS_ATTEMPTED_COUNTER,
    CALLS_RINGING_OR_ANSWERED_COUNTER,
    IS_DISABLED_FIELD,
    IS_DOWN_FIELD,
    OVER_CALL_LIMIT_COUNTER,
    OVER_CPS_LIMIT_COUNTER,
    PAUSED_UNTIL_FIELD,
    POST_DIAL_DELAY_MS_COUNTER,
    RECOVERED_AT_FIELD,
    REGISTERED_AT_FIELD,
    REGISTERED_UNTIL_FIELD,
    REGISTRATION_STATE_FIELD,
    RESPONSE_TIMEOUTS_COUNTER,
    STATE_CHANGED_AT_FIELD,
)
from proxy.storage.queries import encode_storage_query
from proxy.versions.hlc import HybridClock
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    SERVER_ERROR,
    CommandError,
    CommandGroup,
    bytes_to_json_safe_str,
    convert_parameter,
)
from workers.control.commands.declaration import Scope, command
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateway_reloads import TABLE_DATA_KEY_FOR_REQUESTS, GatewayReload
from workers.runtime.gateways import (
    DISPATCHER_TABLE,
    GatewayDefinitionSource,
    GatewaySetDefinition,
    build_carrier_entry,
    build_gateways,
    override_gateway_admin_state,
    sync_gateway_disabled_flags,
    unique_gateway_entries,
)
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.storage_client import mailbox_for_storage_queries
from workers.system.clocks import wall_ms

_GATEWAY_RELOAD_TIMEOUT_S: Final = 30.0
_MAX_GATEWAY_CALL_CAPACITY: Final = 0xFFFF_FFFE  # the table stores capacity + 1 in 32 bits
_IS_ENABLED_BY_DS_STATE: Final = {  # ds_set_state value -> enabled
    **dict.fromkeys(("a", "active", "1", "p", "probing", "2"), True),
    **dict.fromkeys(("i", "inactive", "0"), False),
}
_INVALID_GATEWAY_STATE_HINT: Final = "state must be a (active), i (inactive) or p (probing)"


class GatewayTableCommands(CommandGroup):
    """Base class for the management commands on gateways and media relays. It gives access to their
    definitions and shared state, and can reload their database tables.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        super().__init__(process_context)
        self._state_table = process_context.tables.gateways
        self._gateway_definitions = GatewayDefinitionSource(
            process_context.config.node.runtime_dir, process_context.tables.gateways
        )
        node = process_context.config.node.id
        self._cluster_wide_gateway_states = GatewayStateStore(
            process_context.tables.gateway_states, node, HybridClock()
        )

    def find_gateway(self, name: str) -> GatewayEntry | None:
        """Return the gateway with this name, or None."""
        self._gateway_definitions.reload_if_changed(self._process_context.config.gateways)
        entries = unique_gateway_entries(self._gateway_definitions.gateway_sets)
        return next((entry for entry in entries if entry.name == name), None)

    def _state_row(self, entry: GatewayEntry) -> int:
        """Return the number of the gateway's row in the shared-memory table of gateway states.

        A row is allocated if the gateway has none yet. Only that allocation locks the table.
        """
        row = self._state_table.find_row(entry.name.encode())
        return row if row >= 0 else self._state_table.find_or_allocate_row(entry.name.encode(), int(time.time()))

    def reload_tables(self, prefixes: Collection[str] | None = None) -> None:
        """Make the storage process reload the gateway tables, and wait until it has.

        With `prefixes`, it need not read the routing rules of any other.
        """
        # A load already in progress may have missed the operator's latest changes.
        self._poll_until(lambda: None if self._state_table.is_loading_from_db else True, _GATEWAY_RELOAD_TIMEOUT_S)
        old_generation = self._state_table.db_gateway_list_version
        old_attempts = self._state_table.db_load_attempts
        request = GatewayReload(prefixes, secrets.token_hex(8))
        if not mailbox_for_storage_queries(self._process_context).put(encode_storage_query(request.to_query())):
            raise CommandError(SERVER_ERROR, "The storage process is busy: try again")

        def is_loaded() -> bool | None:
            attempts = self._state_table.db_load_attempts - old_attempts
            snapshots = self._state_table.db_gateway_list_version - old_generation
            if attempts and snapshots and self._has_snapshot_for(request):
                return True
            if attempts > snapshots:
                raise CommandError(SERVER_ERROR, "Failed to reload")
            return None

        if not self._poll_until(is_loaded, _GATEWAY_RELOAD_TIMEOUT_S):
            raise CommandError(SERVER_ERROR, "The storage process is not responding")

    def _has_snapshot_for(self, request: GatewayReload) -> bool:
        """Return False if the published snapshot has read only the rules that other requests have named."""
        self._gateway_definitions.reload_if_changed(self._process_context.config.gateways)
        return request.id in self._gateway_definitions.data_from_database.get(TABLE_DATA_KEY_FOR_REQUESTS, [request.id])


class GatewayCommands(GatewayTableCommands):
    """Management commands for gateways, carriers, routing rules and trunk registrations."""

    @command(
        changes=False,
        fields={
            "name": "The gateway's name.",
            "uri": "Its SIP URI.",
            "enabled": "False if an operator has disabled it.",
            "up": "False if it fails its health checks or calls.",
            "reason": "Why it is down.",
            "since": "When it last went down or came up, as a Unix time.",
            "rests_seconds": "The seconds for which it gets no calls because it sent Retry-After.",
            "calls": "Its concurrent calls.",
            "most_calls": "Its concurrent call limit.",
            "share": "This node's present quota of that limit, in a cluster.",
            "per_second": "Its limit of calls per second.",
            "tried": "Calls that this node has sent to it since its start; see also gateway_quality.",
            "answered": "Calls that it answered.",
            "unheard": "Requests to which it sent no response in time.",
            "refused_full": "Calls that skipped it because of its concurrent call limit.",
            "refused_too_fast": "Calls that skipped it because of its limit of calls per second.",
            "post_dial_delay_ms": "The mean time from INVITE to ringing or answer (PDD).",
            "failures": "Its failure responses, counted by status code.",
            "other_sites": "Whether it is up or down as seen from each other site.",
        },
    )
    def gateway_list(self) -> dict[str, Any]:
        """List all gateways with their state, concurrent calls and call statistics."""
        state_by_site = self._states_at_other_sites()
        gateways = [
            self._format_gateway(entry, state_by_site.get(entry.name, {}))
            for entry in unique_gateway_entries(self._gateway_sets())
        ]
        return {"Gateways": gateways}

    @command(changes=True, scope=Scope.EVERY_NODE, parameters={"name": "The gateway's name."})
    def gateway_restarted(self, name: str) -> str:
        """Report that a PBX has lost its registrations, so that an edge proxy forwards each phone's next refresh."""
        entry = self.find_gateway(name)
        if entry is None:
            raise CommandError(NOT_FOUND, "No such gateway")
        # A registration of this very second may be older than the restart.
        self._state_table.write_u32(self._state_row(entry), RECOVERED_AT_FIELD, wall_ms() // 1_000 + 1)
        return "OK"

    # -- dispatcher ---------------------------------------------------------------------------

    @command(
        changes=False,
        parameters={"full": "Also show weight, priority and description."},
        fields={
            "name": "The partition.",
            "id": "The name of the set, or its setid in the dispatcher table.",
            "URI": "The gateway's SIP URI.",
            "state": "Active, Probing if it is down, or Inactive if an operator has disabled it.",
            "first_hit_counter": "Calls that were sent to it.",
            "socket": "The listener from which it is called.",
            "attr": "Its attrs.",
            "weight": "Its weight.",
            "priority": "Its priority.",
            "description": "Its description.",
        },
    )
    def ds_list(self, full: bool = False, partition: str = "") -> dict[str, Any]:
        """List the gateway sets with each gateway's state. `full` adds weights and priorities."""
        sets = [
            {
                "id": group.database_set_id if group.database_table else set_name,
                "Destinations": [self._format_ds_list_entry(member, group, full) for member in group.members],
            }
            for set_name, group in self._gateway_sets().items()
        ]
        return {"PARTITIONS": [{"name": partition or "default", "SETS": sets}]}

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        parameters={
            "state": "a (active) or p (probing) enables the gateway, and i (inactive) disables it.",
            "group": "The name of the set, or its setid.",
            "address": "The gateway's URI or name.",
        },
    )
    def ds_set_state(self, state: str, group: str, address: str) -> str:
        """Enable (a: active, p: probing) or disable (i: inactive) a gateway by URI or name."""
        enabled = _IS_ENABLED_BY_DS_STATE.get(state.strip().lower())
        if enabled is None:
            raise CommandError(SERVER_ERROR, "Bad state value", _INVALID_GATEWAY_STATE_HINT)
        for gateway_set in self._find_sets(group):
            for entry in gateway_set.members:
                if address in {entry.uri, entry.name}:
                    self._set_enabled(entry, enabled)
                    return "OK"
        raise CommandError(NOT_FOUND, "destination not found")

    @command(changes=True, scope=Scope.EVERY_NODE, worker_message=InternalMessage.APPLY_AND_CONFIRM_GATEWAYS)
    def ds_reload(self, partition: str = "", inherit_state: bool = True) -> str:
        """Reload the gateway tables from the database, preserving states and call counts."""
        return self._reload_gateways(inherit_state)

    # -- load_balancer ------------------------------------------------------------------------

    @command(
        changes=False,
        fields={
            "uri": "The gateway's SIP URI.",
            "id": "Its id in the load_balancer table, or its name.",
            "group": "Its group_id, or the name of its set.",
            "enabled": "Whether it is enabled and up.",
            "auto-reenable": "Whether health checks bring it back after a failure.",
            "name": "The name of a resource.",
            "max": "The resource's concurrent call limit.",
            "load": "Its concurrent calls.",
            "attrs": "The gateway's attrs.",
        },
    )
    def lb_list(self) -> dict[str, Any]:
        """List the gateways that have a limit on concurrent calls, with their current load."""
        groups = self._gateway_sets()
        destinations = [
            {
                "uri": entry.uri,
                "id": entry.number or entry.name,
                "group": group.database_set_id if group.database_table else set_name,
                "enabled": _yes_or_no(self._is_usable(entry)),
                "auto-reenable": "on" if group.probe_interval_s else "off",
                "Resources": self._format_load_balancer_resources(entry),
                **_format_attrs(entry, "attrs"),
            }
            for set_name, group in groups.items()
            for entry in group.members
            if entry.calls
        ]
        return {"Destinations": destinations}

    @command(
        changes="new_status",
        scope=Scope.EVERY_NODE,
        parameters={"new_status": "1 enables the gateway, and 0 disables it."},
        fields={"enable": "Whether it is enabled and up.", "attrs": "Its attrs."},
    )
    def lb_status(self, destination_id: str, new_status: str = "") -> Any:
        """Show whether a gateway is both enabled and up, or enable (1) or disable (0) it."""
        entry = self._find_lb_destination(destination_id)
        if new_status:
            self._set_enabled(entry, convert_parameter("new_status", new_status, bool))
            return "OK"
        return {"enable": _yes_or_no(self._is_usable(entry)), **_format_attrs(entry, "attrs")}

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        lasts_per=("destination_id", "res_name"),
        parameters={
            "res_name": "The name of the resource, as lb_list shows it.",
            "new_capacity": "The new concurrent call limit.",
        },
    )
    def lb_resize(self, destination_id: str, res_name: str, new_capacity: int) -> str:
        """Change a gateway's limit on concurrent calls, until lb_reload or until all nodes have stopped."""
        entry = self._find_lb_destination(destination_id)
        capacities = {resource["name"]: resource["max"] for resource in self._format_load_balancer_resources(entry)}
        if res_name not in capacities:
            raise CommandError(NOT_FOUND, "Destination has no such resource")
        if new_capacity > _MAX_GATEWAY_CALL_CAPACITY:
            raise CommandError(INVALID_PARAMS, "Invalid params: new_capacity is too large")
        capacities[res_name] = max(0, new_capacity)
        name = gateway_call_counter_key(entry.name, res_name).encode()
        if name in entry.resource_limits:  # a worker may not have allocated this row yet
            self._state_table.find_or_allocate_row(name, int(time.time()))
        if (row := self._state_table.find_row(name)) >= 0:
            self._state_table.write_u32(row, CALL_LIMIT_OVERRIDE_FIELD, capacities[res_name] + 1)
        # A call that names no resource uses all of them.
        self._state_table.write_u32(self._state_row(entry), CALL_LIMIT_OVERRIDE_FIELD, min(capacities.values()) + 1)
        return "OK"

    @command(
        changes=True,
        scope=Scope.EVERY_NODE,
        ends="lb_resize",
        worker_message=InternalMessage.APPLY_AND_CONFIRM_GATEWAYS,
    )
    def lb_reload(self) -> str:
        """Reload the gateway tables from the database, preserving states and call counts."""
        result = self._reload_gateways()
        for entry in unique_gateway_entries(self._gateway_sets()):
            for name in (entry.name.encode(), *entry.resource_limits):
                row = self._state_table.find_row(name)
                if row >= 0:
                    self._state_table.write_u32(row, CALL_LIMIT_OVERRIDE_FIELD, 0)
        return result

    # -- drouting -----------------------------------------------------------------------------

    @command(
        changes="status",
        scope=Scope.EVERY_NODE,
        parameters={"gw_id": "The gateway's name (gwid).", "status": "1 or 2 enables the gateway, and 0 disables it."},
        fields={
            "ID": "The gateway's name.",
            "IP": "Its address.",
            "ATTRS": "Its attrs.",
            "State": 'Active; Probing or Inactive if it is down, with or without health checks; or "Disabled MI".',
        },
    )
    def dr_gw_status(self, gw_id: str = "", status: str = "", partition_name: str = "") -> Any:
        """Show the state of all gateways or of one, or enable (1 or 2) or disable (0) one."""
        if not gw_id:
            gateways = [
                {
                    "ID": entry.name,
                    "IP": entry.uri.partition(":")[2],
                    **_format_attrs(entry, "ATTRS"),
                    "State": self._drouting_state(entry),
                }
                for entry in unique_gateway_entries(self._gateway_sets())
            ]
            return {"Gateways": gateways}
        for entry in unique_gateway_entries(self._gateway_sets()):
            if entry.name == gw_id:
                if status:
                    self._set_enabled(entry, convert_parameter("status", status, bool))
                    return "OK"
                return {**_format_attrs(entry, "ATTRS"), "State": self._drouting_state(entry)}
        raise CommandError(NOT_FOUND, "GW ID not found")

    @command(changes=True, scope=Scope.EVERY_NODE, worker_message=InternalMessage.APPLY_AND_CONFIRM_GATEWAYS)
    def dr_reload(self, partition_name: str = "", inherit_state: bool = True) -> str:
        """Reload the gateway and routing tables from the database, preserving states and call counts."""
        return self._reload_gateways(inherit_state)

    @command(changes=False, fields={"Date": "When the tables were last read."})
    def dr_reload_status(self, partition_name: str = "") -> dict[str, str]:
        """Show when the routing tables were last loaded."""
        self._gateway_sets()
        if not self._gateway_definitions.data_from_database:
            raise CommandError(NOT_FOUND, "No Data available yet")
        return {"Date": time.ctime(self._gateway_definitions.data_from_database["read_at"])}

    @command(
        changes=False,
        parameters={"number": "The dialled number.", "group_id": "The rule group."},
        fields={
            "Matched Prefix": "The longest prefix that has a rule.",
            "GATEWAY": "A gateway of that rule.",
            "CARRIER": "A carrier of that rule.",
            "ATTRS": "The rule's attrs.",
        },
    )
    def dr_number_routing(self, number: str, group_id: int = 0, partition_name: str = "") -> Any:
        """Show the prefix and the gateways that a number would currently be routed by."""
        match = self._require_dynamic_router().find_rule(number, group_id)
        if match is None:
            return "No match"
        prefix, rule = match
        gateway_list = [
            {"CARRIER": name[1:]} if name.startswith("#") else {"GATEWAY": name} for name, _ in rule.destinations
        ]
        result = {"Matched Prefix": prefix, "GW List": gateway_list}
        return result | ({"ATTRS": rule.attrs} if rule.attrs else {})

    @command(
        changes="status",
        scope=Scope.EVERY_NODE,
        worker_message=InternalMessage.APPLY_AND_CONFIRM_GATEWAYS,
        parameters={
            "carrier_id": "The carrier's name (carrierid).",
            "status": "1 enables the carrier, and 0 disables it.",
        },
        fields={
            "ID": "The carrier's name.",
            "ATTRS": "Its attrs.",
            "Enabled": "Whether it is used.",
        },
    )
    def dr_carrier_status(self, carrier_id: str = "", status: str = "", partition_name: str = "") -> Any:
        """Show the state of all carriers or of one, or enable (1) or disable (0) a carrier."""
        carriers = self._require_dynamic_router().carriers
        enabled_by_name = {item.name[1:]: self._is_enabled(item) for item in self._gateway_definitions.carriers}
        if not carrier_id:
            listing = [
                {
                    "ID": name,
                    **({"ATTRS": item.attrs} if item.attrs else {}),
                    "Enabled": _yes_or_no(enabled_by_name[name]),
                }
                for name, item in carriers.items()
            ]
            return {"Carriers": listing}
        carrier = carriers.get(carrier_id)
        if carrier is None:
            raise CommandError(NOT_FOUND, "Carrier ID not found")
        if status:
            self._set_enabled(
                build_carrier_entry(carrier_id, carrier.enabled), convert_parameter("status", status, bool)
            )
            return "OK"
        return {"Enabled": _yes_or_no(enabled_by_name[carrier_id])}

    # -- uac_registrant -----------------------------------------------------------------------

    @command(
        changes=False,
        fields={
            "AOR": "The address of record that this server registers.",
            "expires": "The requested lifetime in seconds.",
            "state": "OpenSIPS' name for the state, such as REGISTERED_STATE or WRONG_CREDENTIALS_STATE.",
            "enabled": "no if an operator has disabled the gateway.",
            "last_register_sent": "When the last REGISTER was sent.",
            "registration_t_out": "When the registration expires.",
            "registrar": "The registrar's URI.",
            "binding": "The Contact URI.",
            "binding_params": "The Contact header parameters.",
            "third_party_registrant": "The From URI, if it is not the AoR.",
            "proxy": "The outbound proxy.",
            "socket": "The listener that sends the REGISTER.",
            "shtag": "The sharing tag whose active node registers.",
        },
    )
    def reg_list(self, aor: str = "", contact: str = "", registrar: str = "") -> dict[str, Any]:
        """List all outbound registrations at carriers, or one of them, with their state."""
        if aor or contact or registrar:
            return {"Registrant": self._format_registrant(self._find_registrant(aor, contact, registrar))}
        return {"Records": [self._format_registrant(registrant) for registrant in self._gateways_with_registration()]}

    @command(changes=True, scope=Scope.EVERY_NODE, worker_message=InternalMessage.APPLY_AND_CONFIRM_GATEWAYS)
    def reg_reload(self, aor: str = "", contact: str = "", registrar: str = "") -> str:
        """Reload the outbound registration accounts. Changed accounts register immediately."""
        result = self._reload_gateways()
        if aor or contact or registrar:
            self._find_registrant(aor, contact, registrar, "No such registrant in database")
        return result

    @command(changes=True, scope=Scope.EVERY_NODE)
    def reg_enable(self, aor: str, contact: str, registrar: str) -> str:
        """Enable a gateway and register with it."""
        self._set_enabled(self._find_registrant(aor, contact, registrar), True)
        return "OK"

    @command(changes=True, scope=Scope.EVERY_NODE)
    def reg_disable(self, aor: str, contact: str, registrar: str) -> str:
        """Disable a gateway and unregister from it."""
        self._set_enabled(self._find_registrant(aor, contact, registrar), False)
        return "OK"

    @command(changes=True, scope=Scope.EVERY_NODE)
    def reg_force_register(self, aor: str, contact: str, registrar: str) -> str:
        """Refresh an outbound registration now, regardless of its remaining time."""
        row = self._state_row(self._find_registrant(aor, contact, registrar))
        if self._state_table.is_disabled(row):
            raise CommandError(SERVER_ERROR, "The registrant is disabled")
        self._state_table.write_u64(row, REGISTERED_UNTIL_FIELD, 0)
        self._state_table.write_u64(row, REGISTERED_AT_FIELD, 0)
        return "OK"

    def _gateways_with_registration(self) -> Iterator[GatewayEntry]:
        return (entry for entry in unique_gateway_entries(self._gateway_sets()) if entry.register)

    def _find_registrant(
        self, aor: str, contact: str, registrar: str, not_found_message: str = "No such registrant"
    ) -> GatewayEntry:
        """Return the gateway whose outbound registration has this AoR, contact and registrar.

        The values are those that `reg_list` shows. A gateway without a configured contact matches
        any contact. If no gateway matches, raise CommandError with the message `not_found_message`.
        """
        for entry in self._gateways_with_registration():
            registrar_uri = entry.registrar or entry.uri
            if (entry.aor, entry.contact or contact, registrar_uri) == (aor, contact, registrar):
                return entry
        raise CommandError(NOT_FOUND, not_found_message)

    def _format_registrant(self, entry: GatewayEntry) -> dict[str, Any]:
        row = self._state_row(entry)
        registered_until = self._state_table.read_u64(row, REGISTERED_UNTIL_FIELD)
        third_party = entry.third_party_registrant
        return {
            "AOR": entry.aor,
            "expires": entry.register,
            "state": REGISTRATION_STATE_NAMES[self._state_table.read_u32(row, REGISTRATION_STATE_FIELD)],
            "enabled": _yes_or_no(not self._state_table.is_disabled(row)),
            "last_register_sent": time.ctime(self._state_table.read_u64(row, REGISTERED_AT_FIELD)),
            "registration_t_out": time.ctime(registered_until),
            "registrar": entry.registrar or entry.uri,
            "binding": entry.contact,
            **({"binding_params": entry.contact_params} if entry.contact_params else {}),
            **({"third_party_registrant": third_party} if third_party else {}),
            **({"proxy": entry.uri} if entry.registrar not in {"", entry.uri} else {}),
            **({"socket": f"udp:{entry.socket}"} if entry.socket else {}),
            **({"shtag": entry.tag} if entry.tag else {}),
        }

    # -- Shared helpers -----------------------------------------------------------------------

    def _gateway_sets(self) -> dict[str, GatewaySetDefinition]:
        if self._gateway_definitions.reload_if_changed(self._process_context.config.gateways):
            for entry in (
                *unique_gateway_entries(self._gateway_definitions.gateway_sets),
                *self._gateway_definitions.carriers,
            ):
                with suppress(TableFull):
                    self._state_row(entry)
            # the workers may not have applied the new tables yet
            sync_gateway_disabled_flags(self._gateway_definitions, self._state_table, self._cluster_wide_gateway_states)
        return self._gateway_definitions.gateway_sets

    def _find_sets(self, name: str) -> list[GatewaySetDefinition]:
        """Return the gateway sets that match a set name or id given by the operator.

        An exact name match returns only that set. Otherwise all sets with that id are returned,
        with those from the `dispatcher` table first.
        """
        groups, set_id = self._gateway_sets(), name.rpartition(":")[2]
        if name in groups:
            return [groups[name]]
        matching = [item for set_name, item in groups.items() if set_name.rpartition(":")[2] == set_id]
        return sorted(matching, key=lambda item: item.database_table != DISPATCHER_TABLE)

    def _require_dynamic_router(self) -> DynamicRouter:
        self._gateway_sets()
        router = build_gateways(self._gateway_definitions, self._state_table).dynamic_router
        if router is None:
            raise CommandError(NOT_FOUND, "No Data available yet")
        return router

    def _set_enabled(self, entry: GatewayEntry, enabled: bool) -> None:
        override_gateway_admin_state(entry, enabled, self._cluster_wide_gateway_states, wall_ms())
        self._state_table.write_u32(self._state_row(entry), IS_DISABLED_FIELD, not enabled)
        if enabled:  # the operator knows better than an earlier Retry-After
            self._state_table.write_u64(self._state_row(entry), PAUSED_UNTIL_FIELD, 0)

    def _is_enabled(self, entry: GatewayEntry) -> bool:
        return not self._state_table.is_disabled(self._state_row(entry))

    def _is_usable(self, entry: GatewayEntry) -> bool:
        row = self._state_row(entry)
        return self._is_enabled(entry) and not self._state_table.read_u32(row, IS_DOWN_FIELD)

    def _active_calls(self, entry: GatewayEntry) -> int:
        return self._count_gateway_calls(entry.name.encode())

    def _count_gateway_calls(self, name: bytes) -> int:
        profiles = self._process_context.tables.dialog_profiles
        return 0 if profiles is None else profiles.member_count(GATEWAY_CALLS_PROFILE + b"\0" + name, int(time.time()))

    def _format_load_balancer_resources(self, entry: GatewayEntry) -> list[dict[str, Any]]:
        """Return the name, call limit and load of each load_balancer resource of a gateway.

        A call that was routed without naming a resource counts against every resource.
        """
        loads = {name: self._count_gateway_calls(name) for name in entry.resource_limits}
        unnamed_load = self._active_calls(entry) - sum(loads.values())
        resources = []
        for resource, limit in entry.call_limits_by_resource.items():
            name = gateway_call_counter_key(entry.name, resource).encode()
            row = self._state_table.find_row(name if name in loads else entry.name.encode())
            override = self._state_table.read_u32(row, CALL_LIMIT_OVERRIDE_FIELD) if row >= 0 else 0
            limit = override - 1 if override else limit
            resources.append({"name": resource, "max": limit, "load": unnamed_load + loads.get(name, 0)})
        return resources

    def _format_ds_list_entry(
        self, entry: GatewayEntry, gateway_set: GatewaySetDefinition, full: bool
    ) -> dict[str, Any]:
        row = self._state_row(entry)
        is_down = self._state_table.read_u32(row, IS_DOWN_FIELD)
        state = "Probing" if is_down else "Active"
        output = {
            "URI": entry.uri,
            "state": "Inactive" if self._state_table.is_disabled(row) else state,
            "first_hit_counter": self._state_table.read_counter(row, CALLS_ATTEMPTED_COUNTER),
            **({"socket": f"udp:{entry.socket}"} if entry.socket else {}),
            **_format_attrs(entry, "attr"),
        }
        if full:
            priority = -entry.priority if gateway_set.database_table == DISPATCHER_TABLE else entry.priority
            output |= {"weight": entry.weight, "priority": priority}
            output |= {"description": entry.description} if entry.description else {}
        return output

    def _drouting_state(self, entry: GatewayEntry) -> str:
        row = self._state_row(entry)
        if self._state_table.is_disabled(row):
            return "Disabled MI"
        if not self._state_table.read_u32(row, IS_DOWN_FIELD):
            return "Active"
        return "Inactive" if entry.probing == PROBE_NEVER else "Probing"

    def _find_lb_destination(self, destination_id: str) -> GatewayEntry:
        for entry in unique_gateway_entries(self._gateway_sets()):
            if entry.calls and destination_id in {str(entry.number or ""), entry.name}:
                return entry
        raise CommandError(NOT_FOUND, "Destination ID not found")

    def _format_gateway(self, entry: GatewayEntry, state_by_site: dict[str, str]) -> dict[str, Any]:
        table, row = self._state_table, self._state_row(entry)
        is_down = bool(table.read_u32(row, IS_DOWN_FIELD))
        attempted_calls, ringing_calls = (
            table.read_counter(row, CALLS_ATTEMPTED_COUNTER),
            table.read_counter(row, CALLS_RINGING_OR_ANSWERED_COUNTER),
        )
        pause_left_ms = table.read_u64(row, PAUSED_UNTIL_FIELD) - wall_ms()
        return {
            "name": entry.name,
            "uri": entry.uri,
            "enabled": not table.is_disabled(row),
            "up": not is_down,
            "reason": table.down_reason(row).decode("utf-8", "replace") if is_down else "",
            "since": table.read_u64(row, STATE_CHANGED_AT_FIELD) or None,
            "rests_seconds": max(0, pause_left_ms // 1_000),
            "calls": self._active_calls(entry),
            "most_calls": entry.calls or None,
            "share": self._local_node_call_quota(entry),
            "per_second": entry.per_second or None,
            "tried": attempted_calls,
            "answered": table.read_counter(row, CALLS_ANSWERED_COUNTER),
            "unheard": table.read_counter(row, RESPONSE_TIMEOUTS_COUNTER),
            "refused_full": table.read_counter(row, OVER_CALL_LIMIT_COUNTER),
            "refused_too_fast": table.read_counter(row, OVER_CPS_LIMIT_COUNTER),
            "post_dial_delay_ms": round(table.read_counter(row, POST_DIAL_DELAY_MS_COUNTER) / ringing_calls)
            if ringing_calls
            else None,
            "failures": {str(code): count for code, count in sorted(table.failures_by_code(row).items())},
            "other_sites": state_by_site,
        }

    def _local_node_call_quota(self, entry: GatewayEntry) -> int | None:
        """Return how many concurrent calls to a gateway this node may have at present.

        This quota is the node's part of the gateway's cluster-wide call limit. Return None if the
        limit is not divided among nodes.
        """
        profiles = self._process_context.tables.dialog_profiles
        if profiles is None:
            return None
        return gateway_quota(profiles, entry.name.encode(), int(time.time()))

    def _states_at_other_sites(self) -> dict[str, dict[str, str]]:
        """Return the gateways' health as reported by the cluster's other sites, as {gateway: {site:
        "up" or "down"}}.

        A site is a group of nodes with the same `[node] site` setting.
        """
        local_site = self._process_context.config.node.site.encode()
        states: defaultdict[str, dict[str, str]] = defaultdict(dict)
        for record in self._cluster_wide_gateway_states.iter_states_of_type(RECORD_KIND_GATEWAY_HEALTH):
            site, name = (
                bytes_to_json_safe_str(item) for item in (record.gateway_or_node_key[0], record.gateway_or_node_key[-1])
            )
            if record.gateway_or_node_key[0] != local_site:
                states[name][site] = "down" if record.payload[:1] == b"\1" else "up"
        return states

    def _reload_gateways(self, preserve_states: bool = True) -> str:
        if not any(gateway.table for gateway in self._process_context.config.gateways.values()):
            raise CommandError(SERVER_ERROR, "No [gateways] set uses a table: reload the configuration instead")
        self.reload_tables()
        if not preserve_states:
            self._reset_states()
        return "OK"

    def _reset_states(self) -> None:
        """Reset gateways to their database state, discarding manual and health-check changes."""
        now_ms = wall_ms()
        self._gateway_sets()
        database_entries = (
            entry
            for group in self._gateway_definitions.gateway_sets.values()
            if group.database_table
            for entry in group.members
        )
        for entry in (*database_entries, *self._gateway_definitions.carriers):
            self._set_enabled(entry, entry.enabled)
            health.set_gateway_health(self._state_table, self._state_row(entry), False, b"", now_ms)


def _yes_or_no(value: bool) -> str:
    return "yes" if value else "no"


def _format_attrs(entry: GatewayEntry, output_key: str) -> dict[str, str]:
    return {output_key: entry.attrs} if entry.attrs else {}
