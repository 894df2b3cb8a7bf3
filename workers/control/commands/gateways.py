"""Gateway commands, named as in the OpenSIPS dispatcher, load_balancer and drouting.

sipherd has one kind of gateway, so the commands of each module list and control all gateways. A
gateway that an operator disables stays disabled on every node, across restarts and regardless of
health checks.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from proxy.cluster.destinations import FOUND, Destinations
from proxy.dialog.profiles import GATEWAY, share_of
from proxy.errors import TableFull
from proxy.features.gateways.registration import STATES
from proxy.gateways import health
from proxy.gateways.gateway import ASKED_NEVER, GatewayEntry, counted_as
from proxy.gateways.routes import Router
from proxy.shm.gateway_table import (
    ANSWERED,
    CHANGED_AT,
    DISABLED,
    DOWN,
    FULL,
    RANG,
    REGISTERED_AT,
    REGISTERED_UNTIL,
    REGISTRATION,
    RESIZED,
    RESTS_UNTIL,
    RING_MS,
    TOO_FAST,
    TRIED,
    UNHEARD,
)
from proxy.storage.queries import Kind, StorageQuery, encode_question
from proxy.versions.hlc import HybridClock
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    SERVER_ERROR,
    CommandError,
    CommandGroup,
    command,
    text,
    typed,
)
from workers.runtime.child import Child
from workers.runtime.gateways import (
    DISPATCHER,
    GatewaySource,
    Group,
    carrier_entry,
    entries,
    gateways_from,
    switch,
    want,
)
from workers.runtime.storage_client import storage_mailbox
from workers.system.clocks import wall_ms

RELOAD_S: Final = 30.0
MOST_CAPACITY: Final = 0xFFFF_FFFE  # the table stores capacity + 1 in 32 bits
WANTED_STATES: Final = {  # ds_set_state value -> enabled
    **dict.fromkeys(("a", "active", "1", "p", "probing", "2"), True),
    **dict.fromkeys(("i", "inactive", "0"), False),
}
STATES_TOLD: Final = "state must be a (active), i (inactive) or p (probing)"


class StoredCommands(CommandGroup):
    """Base class for commands on gateways or media relays that may come from a database."""

    def __init__(self, child: Child) -> None:
        super().__init__(child)
        self._table = child.tables.gateways
        self._source = GatewaySource(child.config.node.runtime_dir, child.tables.gateways)
        node = child.config.node.id
        self._known = Destinations(child.tables.destinations, node, HybridClock())

    def _row(self, entry: GatewayEntry) -> int:
        """Return the gateway's row in the shared state table, allocating one if needed.

        Only the allocation takes the lock.
        """
        row = self._table.find(entry.name.encode())
        return row if row >= 0 else self._table.claim(entry.name.encode(), int(time.time()))

    def _read_tables(self) -> None:
        """Make the storage process reload the gateway tables, and wait until it has."""
        # A load already in progress may have missed the operator's latest changes.
        self._await(lambda: None if self._table.is_being_read else True, RELOAD_S)
        before, loads = self._table.generation, self._table.loads
        question = encode_question(StorageQuery(Kind.GATEWAYS, 0, 0, []))
        if not storage_mailbox(self._child).put(question):
            raise CommandError(SERVER_ERROR, "The storage process is busy: try again")
        if self._await(lambda: self._table.loads != loads or None, RELOAD_S) is None:
            raise CommandError(SERVER_ERROR, "The storage process is not responding")
        if self._table.generation == before:
            raise CommandError(SERVER_ERROR, "Failed to reload")


class GatewayCommands(StoredCommands):
    """Management commands for gateways, carriers, routing rules and trunk registrations."""

    @command
    def gateway_list(self) -> dict[str, Any]:
        """List all gateways with their state, concurrent calls and call statistics."""
        elsewhere = self._elsewhere()
        shown = [
            self._shown(entry, elsewhere.get(entry.name, {})) for entry in entries(self._groups())
        ]
        return {"Gateways": shown}

    # -- dispatcher ---------------------------------------------------------------------------

    @command
    def ds_list(self, full: bool = False, partition: str = "") -> dict[str, Any]:
        """List the gateway sets with each gateway's state. `full` adds weights and priorities."""
        sets = [
            {
                "id": group.number if group.table else title,
                "Destinations": [self._destination(each, group, full) for each in group.members],
            }
            for title, group in self._groups().items()
        ]
        return {"PARTITIONS": [{"name": partition or "default", "SETS": sets}]}

    @command
    def ds_set_state(self, state: str, group: str, address: str) -> str:
        """Enable (a, p) or disable (i) a gateway of a set. `address` is its URI or name."""
        enabled = WANTED_STATES.get(state.strip().lower())
        if enabled is None:
            raise CommandError(SERVER_ERROR, "Bad state value", STATES_TOLD)
        for each in self._sets_named(group):
            for entry in each.members:
                if address in {entry.uri, entry.name}:
                    self._want(entry, enabled)
                    return "OK"
        raise CommandError(NOT_FOUND, "destination not found")

    @command
    def ds_reload(self, partition: str = "", inherit_state: bool = True) -> str:
        """Reload the gateway tables from the database, preserving states and call counts."""
        return self._reload(inherit_state)

    # -- load_balancer ------------------------------------------------------------------------

    @command
    def lb_list(self) -> dict[str, Any]:
        """List the gateways that have a capacity, with their current load."""
        groups = self._groups()
        shown = [
            {
                "uri": entry.uri,
                "id": entry.number or entry.name,
                "group": group.number if group.table else title,
                "enabled": _yes(self._is_used(entry)),
                "auto-reenable": "on" if group.probe else "off",
                "Resources": self._resources(entry),
                **_attrs(entry, "attrs"),
            }
            for title, group in groups.items()
            for entry in group.members
            if entry.calls
        ]
        return {"Destinations": shown}

    @command
    def lb_status(self, destination_id: str, new_status: str = "") -> Any:
        """Show whether a gateway is in use, or enable (1) or disable (0) it."""
        entry = self._balanced(destination_id)
        if new_status:
            self._want(entry, typed("new_status", new_status, bool))
            return "OK"
        return {"enable": _yes(self._is_used(entry)), **_attrs(entry, "attrs")}

    @command
    def lb_resize(self, destination_id: str, res_name: str, new_capacity: int) -> str:
        """Change a gateway's capacity on this node until the next lb_reload."""
        entry = self._balanced(destination_id)
        capacities = {each["name"]: each["max"] for each in self._resources(entry)}
        if res_name not in capacities:
            raise CommandError(NOT_FOUND, "Destination has no such resource")
        if new_capacity > MOST_CAPACITY:
            raise CommandError(INVALID_PARAMS, "Invalid params: new_capacity is too large")
        capacities[res_name] = max(0, new_capacity)
        name = counted_as(entry.name, res_name).encode()
        if name in entry.counted_apart:  # a worker may not have allocated this row yet
            self._table.claim(name, int(time.time()))
        if (row := self._table.find(name)) >= 0:
            self._table.put(row, RESIZED, capacities[res_name] + 1)
        # A call that names no resource uses all of them.
        self._table.put(self._row(entry), RESIZED, min(capacities.values()) + 1)
        return "OK"

    @command
    def lb_reload(self) -> str:
        """Reload the gateway tables from the database, preserving states and call counts."""
        done = self._reload()
        for entry in entries(self._groups()):
            for name in (entry.name.encode(), *entry.counted_apart):
                row = self._table.find(name)
                if row >= 0:
                    self._table.put(row, RESIZED, 0)
        return done

    # -- drouting -----------------------------------------------------------------------------

    @command
    def dr_gw_status(self, gw_id: str = "", status: str = "", partition_name: str = "") -> Any:
        """Show the state of all gateways or of one, or enable (1, 2) or disable (0) a gateway."""
        if not gw_id:
            shown = [
                {
                    "ID": entry.name,
                    "IP": entry.uri.partition(":")[2],
                    **_attrs(entry, "ATTRS"),
                    "State": self._routing_state(entry),
                }
                for entry in entries(self._groups())
            ]
            return {"Gateways": shown}
        for entry in entries(self._groups()):
            if entry.name == gw_id:
                if status:
                    self._want(entry, typed("status", status, bool))
                    return "OK"
                return {**_attrs(entry, "ATTRS"), "State": self._routing_state(entry)}
        raise CommandError(NOT_FOUND, "GW ID not found")

    @command
    def dr_reload(self, partition_name: str = "", inherit_state: bool = True) -> str:
        """Reload the gateway and routing tables from the database, preserving states and call
        counts.
        """
        return self._reload(inherit_state)

    @command
    def dr_reload_status(self, partition_name: str = "") -> dict[str, str]:
        """Show when the routing tables were last loaded."""
        self._groups()
        if not self._source.read:
            raise CommandError(NOT_FOUND, "No Data available yet")
        return {"Date": time.ctime(self._source.read["read_at"])}

    @command
    def dr_number_routing(self, number: str, group_id: int = 0, partition_name: str = "") -> Any:
        """Show the prefix and the gateways that a number would currently be routed by."""
        found = self._router().rule_for(number, group_id)
        if found is None:
            return "No match"
        prefix, rule = found
        listed = [
            {"CARRIER": name[1:]} if name.startswith("#") else {"GATEWAY": name}
            for name, _ in rule.listed
        ]
        shown = {"Matched Prefix": prefix, "GW List": listed}
        return shown | ({"ATTRS": rule.attrs} if rule.attrs else {})

    @command
    def dr_carrier_status(
        self, carrier_id: str = "", status: str = "", partition_name: str = ""
    ) -> Any:
        """Show the state of all carriers or of one, or enable (1) or disable (0) a carrier."""
        carriers = self._router().carriers
        used = {each.name[1:]: self._is_wanted(each) for each in self._source.carriers}
        if not carrier_id:
            shown = [
                {
                    "ID": name,
                    **({"ATTRS": each.attrs} if each.attrs else {}),
                    "Enabled": _yes(used[name]),
                }
                for name, each in carriers.items()
            ]
            return {"Carriers": shown}
        carrier = carriers.get(carrier_id)
        if carrier is None:
            raise CommandError(NOT_FOUND, "Carrier ID not found")
        if status:
            self._want(carrier_entry(carrier_id, carrier.enabled), typed("status", status, bool))
            return "OK"
        return {"Enabled": _yes(used[carrier_id])}

    # -- uac_registrant -----------------------------------------------------------------------

    @command
    def reg_list(self, aor: str = "", contact: str = "", registrar: str = "") -> dict[str, Any]:
        """List all outbound registrations at carriers, or one of them, with their state."""
        if aor or contact or registrar:
            return {"Registrant": self._record(self._registrant(aor, contact, registrar))}
        return {"Records": [self._record(each) for each in self._registrants()]}

    @command
    def reg_reload(self, aor: str = "", contact: str = "", registrar: str = "") -> str:
        """Reload the outbound registration accounts. Changed accounts register immediately."""
        done = self._reload()
        if aor or contact or registrar:
            self._registrant(aor, contact, registrar, "No such registrant in database")
        return done

    @command
    def reg_enable(self, aor: str, contact: str, registrar: str) -> str:
        """Enable a gateway and register with it."""
        self._want(self._registrant(aor, contact, registrar), True)
        return "OK"

    @command
    def reg_disable(self, aor: str, contact: str, registrar: str) -> str:
        """Disable a gateway and unregister from it."""
        self._want(self._registrant(aor, contact, registrar), False)
        return "OK"

    @command
    def reg_force_register(self, aor: str, contact: str, registrar: str) -> str:
        """Refresh an outbound registration now, regardless of its remaining time."""
        row = self._row(self._registrant(aor, contact, registrar))
        if self._table.is_disabled(row):
            raise CommandError(SERVER_ERROR, "The registrant is disabled")
        self._table.put_time(row, REGISTERED_UNTIL, 0)
        self._table.put_time(row, REGISTERED_AT, 0)
        return "OK"

    def _registrants(self) -> Iterator[GatewayEntry]:
        return (each for each in entries(self._groups()) if each.register)

    def _registrant(
        self, aor: str, contact: str, registrar: str, otherwise: str = "No such registrant"
    ) -> GatewayEntry:
        """Return the registrant with the AoR, contact and registrar that `reg_list` shows.

        A registrant without a configured contact matches any contact.
        """
        for entry in self._registrants():
            where = entry.registrar or entry.uri
            if (entry.aor, entry.contact or contact, where) == (aor, contact, registrar):
                return entry
        raise CommandError(NOT_FOUND, otherwise)

    def _record(self, entry: GatewayEntry) -> dict[str, Any]:
        row = self._row(entry)
        until = self._table.time(row, REGISTERED_UNTIL)
        third_party = entry.third_party_registrant
        return {
            "AOR": entry.aor,
            "expires": entry.register,
            "state": STATES[self._table.get(row, REGISTRATION)],
            "enabled": _yes(not self._table.is_disabled(row)),
            "last_register_sent": time.ctime(self._table.time(row, REGISTERED_AT)),
            "registration_t_out": time.ctime(until),
            "registrar": entry.registrar or entry.uri,
            "binding": entry.contact,
            **({"binding_params": entry.contact_params} if entry.contact_params else {}),
            **({"third_party_registrant": third_party} if third_party else {}),
            **({"proxy": entry.uri} if entry.registrar not in {"", entry.uri} else {}),
            **({"socket": f"udp:{entry.socket}"} if entry.socket else {}),
            **({"shtag": entry.tag} if entry.tag else {}),
        }

    # -- Shared helpers -----------------------------------------------------------------------

    def _groups(self) -> dict[str, Group]:
        if self._source.look(self._child.config.gateways):
            for entry in (*entries(self._source.groups), *self._source.carriers):
                with suppress(TableFull):
                    self._row(entry)
            # the workers may not have applied the new tables yet
            switch(self._source, self._table, self._known)
        return self._source.groups

    def _sets_named(self, name: str) -> list[Group]:
        """Return the gateway set with this name, or else all with this id, dispatcher first."""
        groups, last = self._groups(), name.rpartition(":")[2]
        if name in groups:
            return [groups[name]]
        alike = [each for title, each in groups.items() if title.rpartition(":")[2] == last]
        return sorted(alike, key=lambda each: each.table != DISPATCHER)

    def _router(self) -> Router:
        self._groups()
        router = gateways_from(self._source, self._table).router
        if router is None:
            raise CommandError(NOT_FOUND, "No Data available yet")
        return router

    def _want(self, entry: GatewayEntry, enabled: bool) -> None:
        want(entry, enabled, self._known, wall_ms())
        self._table.put(self._row(entry), DISABLED, not enabled)

    def _is_wanted(self, entry: GatewayEntry) -> bool:
        return not self._table.is_disabled(self._row(entry))

    def _is_used(self, entry: GatewayEntry) -> bool:
        row = self._row(entry)
        return self._is_wanted(entry) and not self._table.get(row, DOWN)

    def _calls(self, entry: GatewayEntry) -> int:
        return self._counted(entry.name.encode())

    def _counted(self, name: bytes) -> int:
        profiles = self._child.tables.profiles
        return 0 if profiles is None else profiles.size(GATEWAY + b"\0" + name, int(time.time()))

    def _resources(self, entry: GatewayEntry) -> list[dict[str, Any]]:
        """Return each resource of a gateway with its capacity and load.

        A call that names no resource counts against every resource.
        """
        apart = {name: self._counted(name) for name in entry.counted_apart}
        unnamed = self._calls(entry) - sum(apart.values())
        found = []
        for resource, most in entry.resources.items():
            name = counted_as(entry.name, resource).encode()
            row = self._table.find(name if name in apart else entry.name.encode())
            resized = self._table.get(row, RESIZED) if row >= 0 else 0
            most = resized - 1 if resized else most
            found.append({"name": resource, "max": most, "load": unnamed + apart.get(name, 0)})
        return found

    def _destination(self, entry: GatewayEntry, group: Group, full: bool) -> dict[str, Any]:
        row = self._row(entry)
        down = self._table.get(row, DOWN)
        state = "Probing" if down else "Active"
        shown = {
            "URI": entry.uri,
            "state": "Inactive" if self._table.is_disabled(row) else state,
            "first_hit_counter": self._table.count(row, TRIED),
            **({"socket": f"udp:{entry.socket}"} if entry.socket else {}),
            **_attrs(entry, "attr"),
        }
        if full:
            priority = -entry.priority if group.table == DISPATCHER else entry.priority
            shown |= {"weight": entry.weight, "priority": priority}
            shown |= {"description": entry.description} if entry.description else {}
        return shown

    def _routing_state(self, entry: GatewayEntry) -> str:
        row = self._row(entry)
        if self._table.is_disabled(row):
            return "Disabled MI"
        if not self._table.get(row, DOWN):
            return "Active"
        return "Inactive" if entry.probing == ASKED_NEVER else "Probing"

    def _balanced(self, number: str) -> GatewayEntry:
        for entry in entries(self._groups()):
            if entry.calls and number in {str(entry.number or ""), entry.name}:
                return entry
        raise CommandError(NOT_FOUND, "Destination ID not found")

    def _shown(self, entry: GatewayEntry, elsewhere: dict[str, str]) -> dict[str, Any]:
        table, row = self._table, self._row(entry)
        down = bool(table.get(row, DOWN))
        tried, rang = table.count(row, TRIED), table.count(row, RANG)
        rests_ms = table.time(row, RESTS_UNTIL) - wall_ms()
        return {
            "name": entry.name,
            "uri": entry.uri,
            "enabled": not table.is_disabled(row),
            "up": not down,
            "reason": table.reason(row).decode("utf-8", "replace") if down else "",
            "since": table.time(row, CHANGED_AT) or None,
            "rests_seconds": max(0, rests_ms // 1_000),
            "calls": self._calls(entry),
            "most_calls": entry.calls or None,
            "share": self._share(entry),
            "per_second": entry.per_second or None,
            "tried": tried,
            "answered": table.count(row, ANSWERED),
            "unheard": table.count(row, UNHEARD),
            "refused_full": table.count(row, FULL),
            "refused_too_fast": table.count(row, TOO_FAST),
            "post_dial_delay_ms": round(table.count(row, RING_MS) / rang) if rang else None,
            "failures": {str(code): count for code, count in sorted(table.codes(row).items())},
            "other_sites": elsewhere,
        }

    def _share(self, entry: GatewayEntry) -> int | None:
        """Return this node's quota of a gateway's call limit, or None if it is not divided."""
        profiles = self._child.tables.profiles
        if profiles is None:
            return None
        return share_of(profiles, entry.name.encode(), int(time.time()))

    def _elsewhere(self) -> dict[str, dict[str, str]]:
        """Return the up/down state that other sites report, by gateway name and site."""
        here = self._child.config.node.site.encode()
        found: defaultdict[str, dict[str, str]] = defaultdict(dict)
        for fact in self._known.all(FOUND):
            site, name = (text(each) for each in (fact.about[0], fact.about[-1]))
            if fact.about[0] != here:
                found[name][site] = "down" if fact.payload[:1] == b"\1" else "up"
        return found

    def _reload(self, inherits: bool = True) -> str:
        if not any(each.table for each in self._child.config.gateways.values()):
            raise CommandError(
                SERVER_ERROR, "No [gateways] set uses a table: reload the configuration instead"
            )
        self._read_tables()
        if not inherits:
            self._begin_anew()
        return "OK"

    def _begin_anew(self) -> None:
        """Reset gateways to their database state, discarding manual and health-check changes."""
        now_ms = wall_ms()
        self._groups()
        read = (
            entry
            for group in self._source.groups.values()
            if group.table
            for entry in group.members
        )
        for entry in (*read, *self._source.carriers):
            self._want(entry, entry.enabled)
            health.switch(self._table, self._row(entry), False, b"", now_ms)


def _yes(value: bool) -> str:
    return "yes" if value else "no"


def _attrs(entry: GatewayEntry, name: str) -> dict[str, str]:
    return {name: entry.attrs} if entry.attrs else {}
