"""Lets a policy find gateways and choose among them itself."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.features.gateways.failover import Gateways, has_free_channel
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.routes import Routes


def has_free_gateway(request: ProxyRequest, where: str | Routes, resource: str) -> bool:
    """Return True if a member of a set is enabled, up and below its call limit."""
    members = _members(request.worker.features[Gateways], where, resource).members
    return any(has_free_channel(request, each, resource) for each in members)


def select_gateways(
    request: ProxyRequest, where: str | Routes, key: bytes | None, resource: str
) -> list[Routes]:
    """Return the usable members of a set in failover order, each as a set of its own."""
    worker = request.worker
    installed = worker.features[Gateways]
    members = _members(installed, where, resource)
    selector = installed.create_gateway_selector(members, worker, key, resource)
    chosen = []
    while (gateway := selector.next_gateway(worker.wall_ms)) is not None:
        if has_free_channel(request, gateway, resource):
            alone = Routes([gateway])
            alone.set_name = "" if isinstance(where, Routes) else where
            chosen.append(alone)
    return chosen


def find_gateway(worker: WorkerContext, host: bytes, port: int, set_name: str) -> Gateway | None:
    """Return a gateway at an IP address; port 0 matches any port, and "" any set."""
    installed = worker.features.get(Gateways)
    if installed is None:
        return None
    found = installed.sources.gateways_at_host(host)
    if set_name:
        sets = [each for name, each in installed.sets.items() if _is_named(name, set_name)]
        found = {gateway for gateway in found if any(gateway in each.members for each in sets)}
    matching = [each for each in found if not port or installed.sources.has_port(each, host, port)]
    return min(matching, key=lambda each: each.name, default=None)


def _is_named(name: str, wanted: str) -> bool:
    """Return True if `wanted` names this set, or the table that it comes from ("lb" for "lb:1")."""
    return wanted in (name, name.partition(":")[0])


def _members(installed: Gateways, where: str | Routes, resource: str) -> GatewaySet:
    if isinstance(where, Routes):
        return where
    members = installed.get_gateway_set(where)
    return installed.filter_by_resource(members, resource) if resource else members
