"""Finds the interface of a virtual IP, and the machines that a node can probe through it."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from proxy.constants import SIP_PORT
from proxy.sip.uri import parse_uri
from workers.settings.sections import Config
from workers.settings.value_types import DNS_PORT
from workers.system.kernel_addresses import IpAddress, read_local_addresses
from workers.system.kernel_routes import KernelRoute, list_neighbours, list_routers, query_kernel_route

_DISTANT_HOSTS: Final = {4: ip_address("203.0.113.254"), 6: ip_address("2001:db8:ffff::1")}  # only looked up
# The second has the real name servers where the first names systemd's stub.
_RESOLVER_FILES: Final = (Path("/etc/resolv.conf"), Path("/run/systemd/resolve/resolv.conf"))
_MAX_TARGETS_OF_A_KIND: Final = 2


class Target(NamedTuple):
    """A machine to probe."""

    host: IpAddress
    port: int


def find_route_to_phones(sip_address: IpAddress) -> KernelRoute:
    """Return the interface of a SIP address that may be on another node, this node's address on it, and a router.

    That is the interface with the address's network. An address that is routed to the nodes uses the default route's.
    """
    distant_host = _DISTANT_HOSTS[sip_address.version]
    with suppress(OSError):
        table = read_local_addresses()
        for source in table.list_all_addresses():
            if source != sip_address and sip_address in (table.network_of_address(source) or ()):
                interface = table.interface_index_of_address(source)
                default_route = query_kernel_route(distant_host, source)
                routers = [default_route.router] if default_route.interface_index == interface else []
                routers += list_routers(interface, sip_address)
                return KernelRoute(interface, source, next(filter(None, routers), None))
    return query_kernel_route(distant_host)


def find_default_router(like: IpAddress) -> IpAddress | None:
    """Return the router of the default route in the address family of `like`. That is cheaper than any other check."""
    return query_kernel_route(_DISTANT_HOSTS[like.version]).router


def is_routed_through(route: KernelRoute, host: IpAddress) -> bool:
    """Return True if packets to another machine leave through the interface of `route`."""
    source = route.source_address
    if source is None or source.version != host.version or host.is_loopback:
        return False
    return query_kernel_route(host, source).interface_index == route.interface_index


def list_configured_hosts(config: Config, route: KernelRoute) -> list[Target]:
    """Return those of `[cluster] probe_hosts` that are behind the interface."""
    targets = (Target(ip_address(each.host), each.port) for each in config.cluster.probe_hosts)
    return [target for target in targets if is_routed_through(route, target.host)]


def list_name_servers(config: Config, route: KernelRoute) -> list[Target]:
    """Return some name servers that are behind the interface."""
    targets = [Target(ip_address(each.host), each.port) for each in config.resolver.nameservers]
    for path in _RESOLVER_FILES:
        with suppress(OSError, ValueError):
            lines = (line.split() for line in path.read_text(errors="replace").splitlines())
            targets += (Target(ip_address(x[1]), DNS_PORT) for x in lines if len(x) > 1 and x[0] == "nameserver")
    return _choose(targets, route)


def list_gateways(config: Config, route: KernelRoute) -> list[Target]:
    """Return some gateways that are behind the interface."""
    targets = []
    for gateway_set in config.gateways.values():
        for uri in (parse_uri(member.next_hop_uri.encode()) for member in gateway_set.members.values()):
            with suppress(ValueError):  # a host name, which may not resolve now
                targets.append(Target(ip_address(uri.host.decode().strip("[]")), uri.port or SIP_PORT))
    return _choose(targets, route)


def list_other_neighbours(route: KernelRoute, known_hosts: Iterable[IpAddress]) -> list[Target]:
    """Return some machines on the interface's link, other than `known_hosts` and the router."""
    excluded = {route.router, *known_hosts}
    with suppress(OSError):
        hosts = list_neighbours(route.interface_index, route.source_address) if route.source_address else []
        return _choose((Target(host, SIP_PORT) for host in hosts if host not in excluded), route)
    return []


def _choose(targets: Iterable[Target], route: KernelRoute) -> list[Target]:
    chosen: dict[IpAddress, Target] = {}
    for target in targets:
        if len(chosen) < _MAX_TARGETS_OF_A_KIND and is_routed_through(route, target.host):
            chosen.setdefault(target.host, target)
    return [*chosen.values()]
