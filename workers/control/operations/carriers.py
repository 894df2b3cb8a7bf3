"""The state, quality, calls and rate decks of the carriers and the other gateways."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import Any, Final, Literal

from pydantic import Field

from proxy.constants import SIP_PORT
from proxy.errors import BadMessage
from proxy.gateways.gateway import GatewayEntry
from proxy.sip.uri import parse_uri
from workers.control.commands.history import HistoryCommands
from workers.control.operations import access
from workers.control.operations.context import OperationContext
from workers.control.operations.failures import FailureReport
from workers.control.operations.parameters import CarrierName
from workers.control.operations.results import Result
from workers.provisioning.decks.store import list_decks
from workers.provisioning.problems import ApiProblem
from workers.runtime.gateways import GatewayDefinitionSource, GatewaySetsByName, unique_gateway_entries
from workers.system.clocks import wall_ms

REGISTERED_ELSEWHERE: Final = "see the active node"
FAILURE_BY_REGISTRATION_STATE: Final = {
    "REGISTER_TIMEOUT_STATE": "no response",
    "INTERNAL_ERROR_STATE": "cannot be sent",
    "WRONG_CREDENTIALS_STATE": "wrong credentials",
    "REGISTRAR_ERROR_STATE": "rejected",
}


class Quality(Result):
    """The totals of a gateway's calls on all nodes, as the command `gateway_quality` has them."""

    since: int
    attempts: int = 0
    answered: int = 0
    asr_percent: float | None = None
    acd_seconds: float | None = None
    pdd_ms: int | None = None
    cost: str | None = None
    failures: str = ""


class RateDeck(Result):
    """The rate deck in effect."""

    name: str
    prefix_count: int
    currency: str
    imported_at_ms: int


class Carrier(Result):
    """A gateway."""

    name: str
    uri: str
    state: Literal["up", "rejecting", "down", "disabled"]
    reason: str
    """Why it is down or rejecting."""
    since: int
    """When it last went down or came up, as a Unix time; 0 if it never has."""
    registration: str
    """The state of our registration with it; empty if it needs none."""
    shares: dict[str, str]
    """By gateway set: its share of the calls while all members are up, its rank, or `by price` with a rate deck."""
    calls: int
    call_limit: int | None
    is_configured: bool
    """True if the configuration file defines it, so that the API cannot change it."""
    quality: Quality
    """Of the last 24 hours."""
    hours: list[Quality] = Field(default_factory=list)
    """Only for one carrier: each hour with calls, the newest first."""
    deck: RateDeck | None

    @property
    def has_failed_registration(self) -> bool:
        """True if our registration with it should work and does not."""
        return self.registration in FAILURE_BY_REGISTRATION_STATE.values()


class CarrierList(Result):
    """The gateways, those with a problem first."""

    items: list[Carrier]


def list_carriers(context: OperationContext) -> CarrierList:
    """List the carriers and other gateways with their state, quality and calls."""
    return CarrierList(items=describe_carriers(context, read_failures(context)))


def get_carrier(context: OperationContext, name: CarrierName) -> Carrier:
    """Show a gateway with its quality by hour."""
    carrier = next((each for each in list_carriers(context).items if each.name == name), None)
    if carrier is None:
        raise access.make_not_found_error(f"The carrier {name}")
    carrier.hours = [Quality(**row) for row in context.show("gateway_quality", name).get("Hours", ())]
    return carrier


def enable_carrier(context: OperationContext, name: CarrierName) -> None:
    """Send calls to a disabled gateway again, on all nodes."""
    access.require_server_changes(context.operator)
    context.run("dr_gw_status", gw_id=name, status="1")


def disable_carrier(context: OperationContext, name: CarrierName) -> None:
    """Send a gateway no new calls, on all nodes. Its calls in progress continue."""
    access.require_server_changes(context.operator)
    context.run("dr_gw_status", gw_id=name, status="0")


def read_failures(context: OperationContext) -> FailureReport:
    """Return the newest failures in the history."""
    access.require_all_tenants(context.operator)
    return FailureReport(HistoryCommands(context.process).open_event_history(), wall_ms())


def describe_carriers(context: OperationContext, failures: FailureReport) -> list[Carrier]:
    """Return all gateways, those with a problem first."""
    if not (gateways := context.show("gateway_list").get("Gateways")):
        return []
    sets, report = _read_gateway_sets(context), context.show("gateway_quality")
    entries = {entry.name: entry for entry in unique_gateway_entries(sets)}
    quality = {row["name"]: row for row in report["Gateways"]}
    rejections, shares, decks = failures.find_rejecting_gateways(), _describe_shares(sets), _read_decks(context)
    registrations = {(x["AOR"], x["registrar"]): x for x in context.show("reg_list").get("Records", ())}
    configured = {name for each in context.config.gateways.values() for name in each.members}
    carriers = []
    for gateway in gateways:
        name = gateway["name"]
        entry = entries.get(name) or GatewayEntry(name, gateway["uri"])
        state = "down" if not gateway["up"] else "rejecting" if name in rejections else "up"
        deck = next(filter(None, map(decks.get, (name, entry.carrier, *shares[name]))), None)
        fields = {
            "state": state if gateway["enabled"] else "disabled",
            "reason": gateway["reason"] or rejections.get(name, ""),
            "since": gateway["since"] or 0,
            "registration": _describe_registration(
                context, registrations.get((entry.aor, entry.registrar or entry.uri))
            ),
            "shares": dict.fromkeys(shares[name], "by price") if deck else shares[name],
            "call_limit": gateway["most_calls"],
            "is_configured": name in configured,
            "quality": {"since": report["since"], **quality.get(name, {})},
            "deck": deck,
        }
        carriers.append(Carrier.model_validate(gateway | fields))
    return sorted(carriers, key=lambda each: each.state == "up" and not each.has_failed_registration)


def name_addresses(context: OperationContext) -> dict[str, str]:
    """Return the names of this server's and the gateways' addresses, by "host:port" and for gateways by host."""
    names, listen = {}, context.config.listen
    for entry in unique_gateway_entries(_read_gateway_sets(context)):
        with suppress(BadMessage):
            uri = parse_uri(entry.uri.encode())
            host = uri.host.decode()
            names[f"{host}:{uri.port or SIP_PORT}"] = entry.name
            if host not in listen.hosts:
                names[host] = entry.name if names.get(host, entry.name) == entry.name else ""
    listeners = (each for listeners in listen.by_transport.values() for each in listeners)
    return names | dict.fromkeys(map(str, listeners), "sipherd")


def _read_gateway_sets(context: OperationContext) -> GatewaySetsByName:
    definitions = GatewayDefinitionSource(context.config.node.runtime_dir, context.process.tables.gateways)
    definitions.reload_if_changed(context.config.gateways)
    return definitions.gateway_sets


def _read_decks(context: OperationContext) -> dict[str, RateDeck]:
    try:
        decks = context.read(list_decks)
    except ApiProblem:  # the carriers' state matters most while the database is down
        return {}
    return {
        x.carrier: RateDeck(
            name=x.carrier, prefix_count=x.prefix_count, currency=x.currency, imported_at_ms=x.imported_at_ms
        )
        for x in decks
    }


def _describe_shares(sets: GatewaySetsByName) -> defaultdict[str, dict[str, str]]:
    shares = defaultdict[str, dict[str, str]](dict)
    for set_name, group in sets.items():
        best = min((entry.priority for entry in group.members), default=0)
        total = sum(entry.weight for entry in group.members if entry.priority == best)
        for position, entry in enumerate(group.members, 1):
            text = f"{100 * entry.weight / (total or 1):.0f} %"
            if entry.priority != best:
                text = "spare"
            elif group.selection_order != "weight":
                text = f"position {position}" if group.selection_order == "listed" else "by free capacity"
            shares[entry.name][set_name] = text
    return shares


def _describe_registration(context: OperationContext, record: dict[str, Any] | None) -> str:
    if record is None:
        return ""
    tag = (record.get("shtag") or context.config.dialog.sharing_tag).encode()
    cluster = context.process.tables.cluster_state
    if record["enabled"] != "yes":
        return "disabled"
    if cluster is not None and cluster.has_sharing_tag(tag) and not cluster.is_sharing_tag_active_here(tag):
        return REGISTERED_ELSEWHERE
    other_state: str = record["state"].removesuffix("_STATE").replace("_", " ").lower()
    return FAILURE_BY_REGISTRATION_STATE.get(record["state"], other_state)
