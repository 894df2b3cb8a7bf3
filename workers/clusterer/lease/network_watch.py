"""Probes other machines through the interface of this node's virtual IPs, or of its anycast address.

Each round asks the router and `[cluster] probe_hosts`. Name servers are added while those are silent. Gateways and
neighbours are added only while no peer seems able to serve, and the node would otherwise count as cut off. Where
nothing else gives a round trip, they are also probed once a minute, so that the node knows whether to expect one.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from ipaddress import ip_address
from typing import Final, Protocol

from proxy.cluster.lease.connectivity import Connectivity, Reach
from proxy.cluster.lease.probes import ProbeHistory
from proxy.cluster.lease.timing import NEVER, RENEWAL_INTERVAL_MS
from workers.clusterer.lease import targets
from workers.clusterer.lease.sockets import ArpProbe, DnsProbe, OptionsProbe, TcpProbe
from workers.clusterer.topology import ClusterTopology
from workers.settings.value_types import DISCARD_PORT
from workers.system.kernel_addresses import IpAddress
from workers.system.kernel_routes import KernelRoute

_ROUTE_CHECK_INTERVAL_MS: Final = 10_000
_MISSING_ROUTE_CHECK_INTERVAL_MS: Final = 1_000
_REHEARSAL_INTERVAL_MS: Final = 60_000


class Probe(Protocol):
    """One of the classes in sockets.py."""

    def send(self, now: int) -> None:
        """Start a probe."""

    def collect(self) -> list[int]:
        """Return the times of the probes whose responses have arrived since the last call."""

    def close(self) -> None:
        """Abandon the pending probes."""


class RemoteProbe:
    """A probe whose responses count only while its target is another machine.

    The target may be a floating address of another service, which keepalived moves to this very machine when it is cut
    off. The machine then responds to its own probe.
    """

    def __init__(self, probe: Probe, route: KernelRoute, host: IpAddress) -> None:
        self._probe = probe
        self._route = route
        self._host = host

    def send(self, now: int) -> None:
        """Start a probe."""
        self._probe.send(now)

    def collect(self) -> list[int]:
        """Return the times of the probes to which another machine has responded since the last call."""
        responses = self._probe.collect()
        return responses if responses and targets.is_routed_through(self._route, self._host) else []

    def close(self) -> None:
        """Abandon the pending probes."""
        self._probe.close()


class NetworkWatch:
    """Feeds `connectivity`. `addresses` are SIP addresses on one interface, such as its IPv4 and IPv6 virtual IPs.

    What the node expects to respond is saved, so that one that boots on a faulty link notices the fault.
    """

    def __init__(self, topology: ClusterTopology, addresses: Sequence[IpAddress], now: int) -> None:
        self._topology = topology
        self._saved_state = topology.saved_state
        self._addresses = addresses
        bind = topology.process_context.config.cluster.bind
        # Other machines say nothing about nodes that share one.
        self._is_enabled = bind is not None and not ip_address(bind.host).is_loopback and not addresses[0].is_loopback
        self.router, expected = self._saved_state.get_router(str(addresses[0])) if self._is_enabled else ("", 0)
        self.connectivity = Connectivity(Reach(expected), now)
        self.address_confirmed_at = NEVER  # when a response has last come to a virtual IP
        self._has_lost_route = False  # the interface has had a route through a router, and has none now
        self._default_routers: list[IpAddress | None] = []  # for each of the addresses
        self._routes: dict[int, KernelRoute] = {}  # by IP version
        self._next_route_check_at = NEVER
        self._routed_hosts: dict[IpAddress, bool] = {}
        self._link_probes: dict[IpAddress, Probe] = {}  # by router
        self._link_histories: dict[IpAddress, ProbeHistory] = {}
        self._usual_probes: list[Probe] = []
        self._name_server_probes: list[Probe] = []
        self._address_probes: list[Probe] = []  # they have a virtual IP as their source
        self._last_resort_probes: list[Probe] = []
        self._last_resort_sources: Collection[IpAddress] | None = None  # the virtual IPs with which they were opened
        self._has_usual_response = True  # to the latest round
        self._others_probed_at = NEVER
        self._is_in_doubt = False
        self._waiting_since = now  # for the last resort, while in doubt
        # The last time that the last resort was probed without a need, the virtual IPs then, and the result.
        self._rehearsed_at = NEVER
        self._rehearsed_sources: list[IpAddress] = []
        self.has_last_resort = False

    @property
    def has_lost_router(self) -> bool:
        """True if a router has left the routing table, or has stopped responding to ARP or NDP.

        The node may still be connected, through its own link or in the other address family. But it cannot reach the
        phones behind that router.
        """
        histories = self._link_histories.values()
        return self._has_lost_route or any(each.confirmed_at != NEVER and each.is_lost for each in histories)

    def is_behind_interface(self, host: IpAddress) -> bool:
        """Return True if a response from this host counts as a round trip."""
        if host not in self._routed_hosts:
            self._routed_hosts[host] = any(targets.is_routed_through(route, host) for route in self._routes.values())
        return self._routed_hosts[host]

    def collect_responses(self, now: int) -> None:
        """Record the responses that have arrived."""
        for router, probe in self._link_probes.items():
            for sent_at in probe.collect():
                self.connectivity.on_response(Reach.LINK, sent_at)
                self._link_histories[router].on_response(sent_at)
        usual_responses = _collect(self._usual_probes)
        self._has_usual_response = self._has_usual_response or bool(usual_responses)
        for sent_at in usual_responses + _collect(self._name_server_probes):
            self.connectivity.on_response(Reach.ROUND_TRIP, sent_at)
        for sent_at in _collect(self._last_resort_probes):
            if sent_at == self._rehearsed_at:
                self.has_last_resort = True
            else:
                self.connectivity.on_response(Reach.ROUND_TRIP, sent_at)
        if _collect(self._address_probes):
            self.address_confirmed_at = now

    def send_probes(self, now: int, is_in_doubt: bool, local_addresses: Collection[IpAddress]) -> int:
        """Send a round of probes if it is due, and judge the responses so far. Return when the next round is due.

        `is_in_doubt` is True while no peer seems able to serve. `local_addresses` are this node's virtual IPs.
        """
        connectivity = self.connectivity
        if not self._is_enabled:
            return now + _ROUTE_CHECK_INTERVAL_MS
        if is_in_doubt:
            self._expect_last_resort(now)
        self._is_in_doubt = is_in_doubt
        is_round_due = now >= connectivity.next_round_at(now)
        if now >= self._next_route_check_at or (is_round_due and self._list_default_routers() != self._default_routers):
            self._check_routes(now)
        if now >= connectivity.next_round_at(now):
            self._send_round(now, is_in_doubt, [each for each in self._addresses if each in local_addresses])
        connectivity.update(now)
        if is_in_doubt and connectivity.is_lost:
            self.has_last_resort = False
        if self._saved_state.set_router(str(self._addresses[0]), self.router, connectivity.expected):
            log = self._topology.process_context.log
            log.notice("probe responses changed", router=self.router or "none", best=connectivity.expected.name.lower())
        return connectivity.next_round_at(now)

    def _expect_last_resort(self, now: int) -> None:
        """Start the wait for gateways and neighbours at the moments from which they are probed.

        Those are the start of the doubt, and the end of the traffic that has made their probes unnecessary.
        """
        connectivity = self.connectivity
        if not self._is_in_doubt:
            self._waiting_since = now
        is_needed = self.has_last_resort and (not self._is_in_doubt or connectivity.has_only_link(now))
        if is_needed or connectivity.has_traffic_ceased(self._waiting_since, now):
            self._waiting_since = now
            connectivity.expect_round_trip(now)

    def _send_round(self, now: int, is_in_doubt: bool, local_addresses: list[IpAddress]) -> None:
        connectivity = self.connectivity
        needs_last_resort = is_in_doubt and connectivity.needs_more_targets
        probes = [*self._link_probes.values(), *self._usual_probes]
        if now >= self._others_probed_at + RENEWAL_INTERVAL_MS and (needs_last_resort or not self._has_usual_response):
            self._others_probed_at = now
            probes += self._name_server_probes
            probes += self._open_last_resort_probes(local_addresses) if needs_last_resort else ()
        if not is_in_doubt:
            self._last_resort_sources = None  # the neighbours may have changed by the next time
            _close(self._last_resort_probes)
            probes += self._rehearse_last_resort(now, local_addresses)
        elif local_addresses and not needs_last_resort:
            probes += self._address_probes
        # Without traffic, a rehearsal that fails may be due to the very fault that it prepares for.
        if is_in_doubt and not needs_last_resort and (connectivity.has_traffic(now) or not self.has_last_resort):
            probes += self._rehearse_last_resort(now, local_addresses)
        self._has_usual_response = False
        connectivity.on_round_sent(now)
        for history in self._link_histories.values():
            history.on_sent(now)
        for probe in probes:
            probe.send(now)

    def _rehearse_last_resort(self, now: int, local_addresses: list[IpAddress]) -> list[Probe]:
        """Return the probes of gateways and neighbours if it is time to learn whether they respond to this node."""
        has_moved = local_addresses != self._rehearsed_sources  # a carrier may admit only the virtual IP
        if not has_moved and now < self._rehearsed_at + _REHEARSAL_INTERVAL_MS:
            return []
        self.has_last_resort = False
        if self.connectivity.reach != Reach.LINK:
            return []
        self._rehearsed_at = now
        self._rehearsed_sources = local_addresses
        return self._open_last_resort_probes(local_addresses)

    def _open_last_resort_probes(self, local_addresses: list[IpAddress]) -> list[Probe]:
        """Return the probes of gateways and neighbours. They use a virtual IP if they can, which a carrier admits."""
        if local_addresses != self._last_resort_sources:
            self._last_resort_sources = local_addresses
            _close(self._last_resort_probes)
            config = self._topology.process_context.config
            nodes = [*self._addresses, *(ip_address(each.host) for each in self._topology.peer_addresses.values())]
            for version, route in self._routes.items():
                source = next((each for each in local_addresses if each.version == version), route.source_address)
                chosen = targets.list_gateways(config, route) + targets.list_other_neighbours(route, nodes)
                self._last_resort_probes += (RemoteProbe(OptionsProbe(*x, source), route, x.host) for x in chosen)
        return self._last_resort_probes

    def _list_default_routers(self) -> list[IpAddress | None]:
        return [targets.find_default_router(each) for each in self._addresses]

    def _check_routes(self, now: int) -> None:
        """Follow changes of the routes and the settings. A link that is down has no route, which counts as silence."""
        self._default_routers = self._list_default_routers()
        self._has_lost_route = False
        for address in reversed(self._addresses):
            route = targets.find_route_to_phones(address)
            known = self._routes.get(address.version)
            if route.router or (route.interface_index and (known is None or known.router is None)):
                self._routes[address.version] = route
            elif known is not None and known.router is not None:
                self._has_lost_route = True
        routers = [str(route.router) for _, route in sorted(self._routes.items()) if route.router]
        has_routes = routers and not self._has_lost_route
        self._next_route_check_at = now + (_ROUTE_CHECK_INTERVAL_MS if has_routes else _MISSING_ROUTE_CHECK_INTERVAL_MS)
        if routers and routers[0] != self.router:
            self.router = routers[0]
            self.connectivity.assume_connected()
        self._routed_hosts.clear()
        if not self.connectivity.is_retrying(now):
            self._open_probes()

    def _open_probes(self) -> None:
        config = self._topology.process_context.config
        for probes in (self._usual_probes, self._name_server_probes, self._address_probes):
            _close(probes)
        _close([*self._link_probes.values()])
        self._link_probes = {x.router: ArpProbe(x.interface_index, x.router) for x in self._routes.values() if x.router}
        self._link_histories = {x: self._link_histories.get(x) or ProbeHistory() for x in self._link_probes}
        for version, route in self._routes.items():
            hosts = targets.list_configured_hosts(config, route)
            virtual_ip = next(each for each in self._addresses if each.version == version)
            self._usual_probes += _open_tcp_probes(route, hosts, route.source_address)
            self._address_probes += _open_tcp_probes(route, hosts, virtual_ip)
            for server in targets.list_name_servers(config, route):
                probe = DnsProbe(*server, route.source_address)
                self._name_server_probes.append(RemoteProbe(probe, route, server.host))


def _open_tcp_probes(route: KernelRoute, hosts: list[targets.Target], source: IpAddress | None) -> list[Probe]:
    """Return the probes of the router and of the configured hosts."""
    interface = route.interface_index
    probes: list[Probe] = [TcpProbe(interface, route.router, DISCARD_PORT, source)] if route.router else []
    return probes + [RemoteProbe(TcpProbe(interface, *each, source), route, each.host) for each in hosts]


def _collect(probes: list[Probe]) -> list[int]:
    return sorted(sent_at for probe in probes for sent_at in probe.collect())


def _close(probes: list[Probe]) -> None:
    while probes:
        probes.pop().close()
