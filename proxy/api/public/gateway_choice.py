"""Lets a policy find gateways and choose among them itself."""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.features.gateways.channels import is_below_call_limit
from proxy.features.gateways.deck_rate import order_by_cost
from proxy.features.gateways.failover import Gateways, has_free_channel
from proxy.features.gateways.results import REASON_PREFIX_OF_503, log_gateway_state
from proxy.gateways.gateway import PROBE_NEVER, Gateway, GatewaySet
from proxy.gateways.health import set_gateway_health
from proxy.gateways.routes import Routes
from proxy.shm.gateway_table import IS_DOWN_FIELD, GatewayTable

GATEWAY_SKIP_MODES: Final = ("unavailable", "unresponsive", "none")


def has_gateway_with_capacity(request: ProxyRequest, gateways: str | Routes, load_balancer_resource: str) -> bool:
    """Return True if any gateway of a set is enabled, up and below its call limit."""
    members = _resolve_gateway_set(request.worker.features[Gateways], gateways, load_balancer_resource).members
    return any(has_free_channel(request, member, load_balancer_resource) for member in members)


def select_gateways(
    request: ProxyRequest,
    gateways: str | Routes,
    key: bytes | None,
    load_balancer_resource: str,
    round_robin_position: int | None,
    skip: str,
) -> list[Routes]:
    """Return the usable gateways of a set, in the order in which `relay_to` would try them. Each is
    wrapped in a gateway list (`Routes`) of its own, so that it can be passed to `relay_to`. See
    `Request.select_gateways` for the arguments.
    """
    if skip not in GATEWAY_SKIP_MODES:
        raise ValueError(f"skip must be one of {', '.join(GATEWAY_SKIP_MODES)}, not {skip!r}")
    worker = request.worker
    feature = worker.features[Gateways]
    table, gateway_set = (feature.state_table, _resolve_gateway_set(feature, gateways, load_balancer_resource))
    if not isinstance(gateways, Routes):
        gateway_set = order_by_cost(request, feature, gateway_set)
    usable = [
        gateway
        for gateway in gateway_set.members
        if not table.is_disabled(gateway.state_table_row)
        and not (skip == "unresponsive" and _is_unresponsive(table, gateway))
        and is_below_call_limit(request, table, gateway, load_balancer_resource)
    ]
    available = [each for each in usable if table.is_gateway_available(each.state_table_row, worker.wall_ms)]
    if round_robin_position is None:
        selector = feature.create_gateway_selector(gateway_set, worker, key, load_balancer_resource)
        in_order = iter(partial(selector.next_gateway, worker.wall_ms), None)
        ordered = [gateway for gateway in in_order if gateway in available]
    else:
        ordered = _round_robin_order(available, round_robin_position)
    if skip != "unavailable":
        ordered += [gateway for gateway in usable if gateway not in available]
    selections = [Routes([gateway]) for gateway in ordered]
    for routes in selections:
        routes.set_name = "" if isinstance(gateways, Routes) else gateways
    return selections


def _is_unresponsive(table: GatewayTable, gateway: Gateway) -> bool:
    """Return True if a gateway is marked as down and is being probed with OPTIONS pings. A gateway
    that is down because it responded 503 to calls does not count.
    """
    return (
        bool(table.read_u32(gateway.state_table_row, IS_DOWN_FIELD))
        and not table.down_reason(gateway.state_table_row).startswith(REASON_PREFIX_OF_503)
        and gateway.definition.probing != PROBE_NEVER
    )


def _round_robin_order(gateways: list[Gateway], turn: int) -> list[Gateway]:
    """Return `gateways` rotated for weighted round robin. The counter `turn` selects the first
    gateway. Each gateway comes first in proportion to its weight, and its turns are spread out, so
    that two gateways of weight 50 alternate.
    """
    remaining_weight = sum(gateway.weight for gateway in gateways)
    for index, gateway in enumerate(gateways):
        if not remaining_weight:
            break
        # The gateway takes evenly spaced turns from those that the earlier gateways have left.
        earlier_turns = _divide_rounding_up(turn * gateway.weight, remaining_weight)
        if earlier_turns < _divide_rounding_up((turn + 1) * gateway.weight, remaining_weight):
            return gateways[index:] + gateways[:index]
        turn -= earlier_turns
        remaining_weight -= gateway.weight
    return gateways


def _divide_rounding_up(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor


def mark_gateway_down(worker: WorkerContext, name: str) -> None:
    """Mark a gateway as down, unless a reload has removed it."""
    feature = worker.features[Gateways]
    gateway = feature.gateway(name)
    if gateway and set_gateway_health(feature.state_table, gateway.state_table_row, True, b"policy", worker.wall_ms):
        log_gateway_state(worker, gateway)


def find_gateway(worker: WorkerContext, host: bytes, port: int, set_name: str) -> Gateway | None:
    """Return a gateway that has the IP address `host`, or None.

    A `port` of 0 matches any port. `set_name` limits the search to that gateway set, and ""
    searches all sets.
    """
    feature = worker.features.get(Gateways)
    if feature is None:
        return None
    candidates = feature.index_by_source_address.gateways_at_host(host)
    if set_name:
        gateway_sets = [item for name, item in feature.sets.items() if _matches_set_name(name, set_name)]
        candidates = {gateway for gateway in candidates if any(gateway in item.members for item in gateway_sets)}
    matching = [
        item for item in candidates if not port or feature.index_by_source_address.has_host_and_port(item, host, port)
    ]
    return min(matching, key=lambda item: item.name, default=None)


def _matches_set_name(name: str, requested_name: str) -> bool:
    """Return True if `requested_name` selects the gateway set `name`. A set from a database table,
    such as "lb:1", is also selected by its prefix "lb".
    """
    return requested_name in (name, name.partition(":")[0])


def _resolve_gateway_set(gateways_feature: Gateways, gateways: str | Routes, load_balancer_resource: str) -> GatewaySet:
    if isinstance(gateways, Routes):
        return gateways
    gateway_set = gateways_feature.get_gateway_set(gateways)
    return (
        gateways_feature.filter_by_load_balancer_resource(gateway_set, load_balancer_resource)
        if load_balancer_resource
        else gateway_set
    )
