"""Finds this node's router on the phones' side, and probes it to learn whether the node is fit."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from proxy.cluster.lease.fitness import Fitness, ProbeMethod
from proxy.cluster.lease.timing import NEVER, RENEWAL_INTERVAL_MS
from proxy.constants import SIP_PORT
from proxy.sip.uri import parse_uri
from workers.clusterer.lease.sockets import ArpProbe, OptionsProbe, TcpProbe
from workers.clusterer.topology import ClusterTopology
from workers.system.kernel_addresses import IpAddress, read_local_addresses
from workers.system.kernel_routes import KernelRoute, list_neighbours, query_kernel_route

_DISTANT_HOSTS: Final = {4: ip_address("203.0.113.254"), 6: ip_address("2001:db8:ffff::1")}  # only looked up
_ROUTE_CHECK_INTERVAL_MS: Final = 10_000
_MISSING_ROUTE_CHECK_INTERVAL_MS: Final = 1_000
_MISSED_PROBES_BEFORE_ASKING_SIP_PEERS: Final = 3
_MAX_PROBED_SIP_PEERS: Final = 4  # of the gateways, and again of the neighbours
_SIP_PEER_PROBE_INTERVAL_MS: Final = 2_000


def find_route_to_phones(sip_address: IpAddress) -> KernelRoute:
    """Return the default route for packets from the network of `sip_address`, which may be on another node."""
    with suppress(OSError):
        table = read_local_addresses()
        for source in table.list_all_addresses():
            if not source.is_loopback and sip_address in (table.network_of_address(source) or ()):
                return query_kernel_route(_DISTANT_HOSTS[sip_address.version], source)
    return query_kernel_route(_DISTANT_HOSTS[sip_address.version])


class RouterWatch:
    """Feeds `fitness` with the responses of the router and, while that is silent, of gateways and neighbours.

    The probe method is saved, so that a node that boots on a faulty link knows that its router used to respond.
    """

    def __init__(self, topology: ClusterTopology, sip_address: IpAddress) -> None:
        self._topology, self._saved_state, self._sip_address = topology, topology.saved_state, sip_address
        bind = topology.process_context.config.cluster.bind
        # The router says nothing about nodes that share a machine.
        self._is_enabled = bind is not None and not ip_address(bind.host).is_loopback and not sip_address.is_loopback
        self.fitness = Fitness(ProbeMethod(self._saved_state.router_probe_method * self._is_enabled))
        self._route = KernelRoute()
        self._probes: dict[ProbeMethod, ArpProbe | TcpProbe] = {}
        self._sip_peer_probes: list[OptionsProbe] | None = None
        self._next_route_check_at = NEVER

    def collect_responses(self) -> None:
        """Record the responses that have arrived."""
        for method, probe in self._probes.items():
            for sent_at in probe.collect():
                self.fitness.on_response(method, sent_at)
        for sip_peer in self._sip_peer_probes or ():
            for sent_at in sip_peer.collect():
                self.fitness.sip_peers.on_response(sent_at)

    def send_probes(self, now: int, may_ask_sip_peers: bool) -> None:
        """Send the probes that are due, and save a changed method."""
        if not self._is_enabled:
            return
        if now >= self._next_route_check_at:
            self._check_route(now)
        for method in self.fitness.take_due_probes(now):
            if probe := self._probes.get(method):
                probe.send(now)
        if may_ask_sip_peers and self.fitness.history.pending_count >= _MISSED_PROBES_BEFORE_ASKING_SIP_PEERS:
            self._probe_sip_peers(now)
        elif self._sip_peer_probes is not None:
            while self._sip_peer_probes:
                self._sip_peer_probes.pop().close()
            self._sip_peer_probes = None
        if self.fitness.method != self._saved_state.router_probe_method:
            self._saved_state.router_probe_method = int(self.fitness.method)
            self._saved_state.write()
            log = self._topology.process_context.log
            log.notice("router probe changed", router=self._saved_state.router, method=self.fitness.method.name.lower())

    def _check_route(self, now: int) -> None:
        """Follow a change of the router. A missing route counts as silence, because a link that is down has none."""
        route = find_route_to_phones(self._sip_address)
        self._next_route_check_at = now + (
            _ROUTE_CHECK_INTERVAL_MS if route.router else _MISSING_ROUTE_CHECK_INTERVAL_MS
        )
        if route.router is None or route == self._route:
            return
        for probe in self._probes.values():
            probe.close()
        self._route, target = route, (route.interface_index, route.router)
        self._probes = {ProbeMethod.ARP: ArpProbe(*target), ProbeMethod.TCP: TcpProbe(*target)}
        if str(route.router) != self._saved_state.router:
            self._saved_state.router = str(route.router)
            self.fitness.use_method(ProbeMethod.NONE)

    def _probe_sip_peers(self, now: int) -> None:
        history, is_new = self.fitness.sip_peers, not self.fitness.is_unfit(now)
        if now < history.sent_at + (RENEWAL_INTERVAL_MS // 2 if is_new else _SIP_PEER_PROBE_INTERVAL_MS):
            return
        if self._sip_peer_probes is None:
            self._sip_peer_probes = [OptionsProbe(*each, self._sip_address) for each in self._list_sip_peers()]
        history.on_sent(now)
        for probe in self._sip_peer_probes:
            probe.send(now)

    def _list_sip_peers(self) -> list[tuple[IpAddress, int]]:
        """Return the addresses of some gateways and neighbours that are neither this machine nor a cluster node."""
        gateways, neighbours = {}, {}
        for gateway_set in self._topology.process_context.config.gateways.values():
            for uri in (parse_uri(member.uri.encode()) for member in gateway_set.members.values()):
                with suppress(ValueError):  # a host name, which may not resolve now
                    gateways[ip_address(uri.host.decode().strip("[]"))] = uri.port or SIP_PORT
        with suppress(OSError):
            neighbours = dict.fromkeys(list_neighbours(self._route.interface_index, self._sip_address), SIP_PORT)
        own = {self._sip_address, *(ip_address(each.host) for each in self._topology.peer_addresses.values())}
        with suppress(OSError):
            own.update(read_local_addresses().list_all_addresses())
        groups = (
            [x for x in hosts.items() if x[0] not in own and not x[0].is_loopback] for hosts in (gateways, neighbours)
        )
        return [peer for group in groups for peer in group[:_MAX_PROBED_SIP_PEERS]]
