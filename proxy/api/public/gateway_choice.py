"""Lets a policy find gateways and choose among them itself."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.features.gateways.failover import Gateways, has_free_channel
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.routes import Routes


def has_free_gateway(request: ProxyRequest, gateways: str | Routes, resource: str) -> bool:
    """Return True if any gateway of a set is enabled, up and below its call limit."""
    members = _resolve_gateway_set(request.worker.features[Gateways], gateways, resource).members
    return any(has_free_channel(request, member, resource) for member in members)


def select_gateways(
    request: ProxyRequest, gateways: str | Routes, key: bytes | None, resource: str
) -> list[Routes]:
    """Return the usable gateways of a set in failover order, each in its own `Routes` object."""
    worker = request.worker
    installed = worker.features[Gateways]
    members = _resolve_gateway_set(installed, gateways, resource)
    selector = installed.create_gateway_selector(members, worker, key, resource)
    chosen = []
    while (gateway := selector.next_gateway(worker.wall_ms)) is not None:
        if has_free_channel(request, gateway, resource):
            routes = Routes([gateway])
            routes.set_name = "" if isinstance(gateways, Routes) else gateways
            chosen.append(routes)
    return chosen


def find_gateway(worker: WorkerContext, host: bytes, port: int, set_name: str) -> Gateway | None:
    """Return a gateway at an IP address; port 0 matches any port, and "" any set."""
    installed = worker.features.get(Gateways)
    if installed is None:
        return None
    found = installed.sources.gateways_at_host(host)
    if set_name:
        sets = [item for name, item in installed.sets.items() if _matches_set_name(name, set_name)]
        found = {gateway for gateway in found if any(gateway in item.members for item in sets)}
    matching = [
        item for item in found if not port or installed.sources.has_host_and_port(item, host, port)
    ]
    return min(matching, key=lambda item: item.name, default=None)


def _matches_set_name(name: str, requested_name: str) -> bool:
    """Return True if `requested_name` selects the gateway set `name`. A set from a database table,
    such as "lb:1", is also selected by its prefix "lb".
    """
    return requested_name in (name, name.partition(":")[0])


def _resolve_gateway_set(
    gateways_feature: Gateways, gateways: str | Routes, resource: str
) -> GatewaySet:
    if isinstance(gateways, Routes):
        return gateways
    members = gateways_feature.get_gateway_set(gateways)
    return gateways_feature.filter_by_resource(members, resource) if resource else members
