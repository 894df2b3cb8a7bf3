"""What needs attention on this node, its traffic, and whether a failover would succeed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, Literal

from proxy.cluster.peer_status import UP_TO_DATE_TEXT
from workers.control.health import HealthStatus, collect_health_check_inputs, evaluate_current_health
from workers.control.node_warnings import spending_warnings
from workers.control.operations.carriers import Carrier, describe_carriers, read_failures
from workers.control.operations.context import OperationContext
from workers.control.operations.failures import FailureGroup
from workers.control.operations.results import Result
from workers.runtime.metric_samples import count_calls_and_users
from workers.runtime.spending import read_spending_alerts

_MAX_CALLS_COUNTED_BY_RELAY: Final = 1_000  # that reads every call


class Attention(Result):
    """Something that an operator should look into."""

    severity: Literal["fraud", "problem", "warning"]
    text: str
    account: str = ""
    """The user or the tenant that it concerns."""
    carrier: str = ""


class Component(Result):
    """Something that calls depend on."""

    kind: Literal["node", "media relay", "database"]
    name: str
    state: str
    is_healthy: bool
    details: str = ""


class Failover(Result):
    """Whether another node could take over, as `sipherd cluster status` says."""

    is_ready: bool
    is_standby: bool
    problems: list[str]
    leases: list[str]


class Overview(Result):
    """The state of this node."""

    attention: list[Attention]
    """Fraud first, then problems, then warnings."""
    call_count: int
    registered_count: int
    failover: Failover | None
    """Null without a cluster."""
    components: list[Component]
    carriers: list[Carrier]
    failures: list[FailureGroup]
    failures_since_ms: int
    policy: str


def get_overview(context: OperationContext) -> Overview:
    """Show what needs attention, the traffic, and whether a failover would succeed."""
    failures = read_failures(context)
    carriers, cluster = describe_carriers(context, failures), context.show("cluster_status")
    relays = [(each["Set"], node) for each in context.show("rtpengine_show") for node in each["Nodes"]]
    failover = _describe_failover(context, cluster.get("Failover"))
    call_count, registered_count = count_calls_and_users(context.process)
    health = evaluate_current_health(collect_health_check_inputs(context.process.tables))
    problems = [] if health.status == HealthStatus.SERVING else [health.reason]
    problems += [*failures.find_service_problems(), *_find_relay_problems(relays)]
    problems += [f"not ready for a failover: {text}" for text in (failover.problems[:1] if failover else ())]
    report = context.show("warnings")
    listed = {*problems, *spending_warnings(context.process)}
    attention = [
        *(
            Attention(severity="fraud", text=alert.describe(), account=alert.account)
            for alert in reversed(read_spending_alerts(context.process))
        ),
        *(Attention(severity="problem", text=text) for text in problems),
        *(each for carrier in carriers for each in _find_carrier_problems(carrier)),
        *(Attention(severity="warning", text=text) for text in report.get("Warnings", ()) if text not in listed),
    ]
    return Overview(
        attention=attention,
        call_count=call_count,
        registered_count=registered_count,
        failover=failover,
        components=[
            *_list_nodes(context, cluster),
            *_list_relays(context, relays, call_count),
            *_list_databases(context),
        ],
        carriers=carriers,
        failures=failures.list_groups(),
        failures_since_ms=failures.counted_since_ms,
        policy=report.get("Policy", ""),
    )


def _find_carrier_problems(carrier: Carrier) -> Iterator[Attention]:
    texts = {"down": f"is down: {carrier.reason}", "rejecting": carrier.reason}
    if carrier.state in texts:
        yield Attention(severity="problem", text=f"gateway {carrier.name} {texts[carrier.state]}", carrier=carrier.name)
    if carrier.has_failed_registration:
        text = f"the trunk registration with {carrier.name} fails: {carrier.registration}"
        yield Attention(severity="problem", text=text, carrier=carrier.name)


def _find_relay_problems(relays: list[tuple[int, dict[str, Any]]]) -> Iterator[str]:
    is_down = {relay["url"].removeprefix("udp:"): relay["down"] for _, relay in relays if not relay["disabled"]}
    if relays and all(is_down.values()):
        yield f"no media relay is {'up' if is_down else 'enabled'}, so calls that need one fail"
    else:
        yield from (f"media relay {address} is down" for address in is_down if is_down[address])


def _describe_failover(context: OperationContext, failover: dict[str, Any] | None) -> Failover | None:
    if not failover:
        return None
    roles = {member["node_id"]: member["role"] for member in failover.get("members", ())}
    return Failover(
        is_ready=bool(failover.get("ready")),
        is_standby=roles.get(context.config.node.id) == "standby",
        problems=failover.get("problems", []),
        leases=[*map(_describe_lease, failover.get("leases", ()))],
    )


def _describe_lease(lease: dict[str, Any]) -> str:
    holder = f"Node {lease['holder']}" if lease["holder"] else "No node"
    reason = f" This node has none: {lease['reason']}." if lease["reason"] else ""
    return f"{holder} holds the lease of {lease['tag']}.{reason} {lease['guarantee_text']}"


def _list_nodes(context: OperationContext, status: dict[str, Any]) -> Iterator[Component]:
    members = {f"node {each['node_id']}": each for each in status.get("Failover", {}).get("members", ())}
    own_name = f"node {context.config.node.id}"
    states = {own_name: "this node"} if members else {}
    for cluster in status.get("Clusters", ()):
        states |= cluster.get("nodes", {})
    for name, state in states.items():
        member = members.get(name)
        details = "" if member is None else f"{member['role']}, sipherd {member['version']}"
        is_healthy = name == own_name or state == UP_TO_DATE_TEXT
        yield Component(kind="node", name=name, state=state, is_healthy=is_healthy, details=details)


def _list_relays(
    context: OperationContext, relays: list[tuple[int, dict[str, Any]]], call_count: int
) -> Iterator[Component]:
    loads = {}
    if relays and call_count <= _MAX_CALLS_COUNTED_BY_RELAY:
        loads = {each["url"]: each for each in context.show("rtpengine_calls")}
    for set_number, relay in sorted(relays, key=lambda item: not item[1]["down"]):
        state = "disabled" if relay["disabled"] else "down" if relay["down"] else "up"
        details = [f"set {set_number}", f"weight {relay['weight']}"]
        if load := loads.get(relay["url"]):
            details += [f"{load['calls']:,} calls", *([f"{load['moving']:,} moving"] if load["moving"] else [])]
        name = f"media relay {relay['url'].removeprefix('udp:')}"
        yield Component(
            kind="media relay", name=name, state=state, is_healthy=state == "up", details=", ".join(details)
        )


def _list_databases(context: OperationContext) -> Iterator[Component]:
    for number, each in enumerate(context.show("db_status").get("databases", ())):
        yield Component(
            kind="database", name=f"database {number}", state=each["state"], is_healthy=each["state"] == "up"
        )
