"""Runs this node's leases, and publishes their deadline to the other processes."""

from __future__ import annotations

from collections.abc import Collection

from proxy.cluster.cluster import Cluster
from proxy.cluster.lease.connectivity import Reach
from proxy.cluster.lease.messages import LeaseMessage
from proxy.cluster.lease.table import State
from proxy.cluster.lease.timing import LEASE_MS, NEVER, RENEWAL_INTERVAL_MS
from proxy.cluster.lease.voters import WitnessRequest
from proxy.limits.counters import (
    DATAGRAMS_HELD_WITHOUT_LEASE,
    KEEPALIVES_RECEIVED,
    REQUESTS_RECEIVED,
    RESPONSES_RECEIVED,
    STUN_REQUESTS_RECEIVED,
)
from proxy.shm.node_health import NO_ROUTER_KEY, publish_health_value
from workers.clusterer.lease import targets
from workers.clusterer.lease.exchange import LeaseExchange
from workers.clusterer.lease.network_watch import NetworkWatch
from workers.clusterer.lease.tag_lease import TagLease
from workers.clusterer.lease.witness import WitnessClient
from workers.clusterer.topology import ClusterTopology
from workers.clusterer.traffic import TrafficSensor
from workers.system.kernel_addresses import IpAddress


class LeaseKeeper:
    """The leases of all sharing tags that have a virtual IP. `tick` must run at `next_tick_at`."""

    def __init__(self, topology: ClusterTopology) -> None:
        self._topology = topology
        self._context = topology.process_context
        self.virtual_ips = self._context.config.cluster.virtual_ips
        self.leases: dict[str, TagLease] = {}
        self.exchanges: dict[int, LeaseExchange] = {}  # by cluster ID
        self.witness: WitnessClient | None = None
        self.next_tick_at = NEVER
        self._networks: dict[IpAddress, NetworkWatch] = {}  # by virtual IP; those on one interface share theirs
        self._handled_traffic = TrafficSensor(self._context, REQUESTS_RECEIVED, RESPONSES_RECEIVED)
        self._fenced_traffic = TrafficSensor(self._context, DATAGRAMS_HELD_WITHOUT_LEASE)
        self._keepalives = TrafficSensor(self._context, KEEPALIVES_RECEIVED, STUN_REQUESTS_RECEIVED)
        self._witness_url: str | None = None
        self._witness_requests: dict[str, WitnessRequest] = {}
        self._witness_asked_at = NEVER
        self._has_lost_router: bool | None = None  # as published; a former clusterer may have left either value

    @property
    def is_in_maintenance(self) -> bool:
        """True while this node must not take a lease."""
        return self._topology.saved_state.is_in_maintenance

    def add_cluster(self, cluster: Cluster, now: int) -> None:
        """Start the leases of a cluster whose tag states have been restored."""
        if names := [name for name in cluster.sharing_tags.names if name in self.virtual_ips]:
            self._networks = self._networks or self._watch_networks(now)
            exchange = self.exchanges[cluster.settings.cluster] = LeaseExchange(cluster, self.request_tick)
            for name in names:
                network = self._networks[self.virtual_ips[name]]
                self.leases[name] = TagLease(self._context, cluster, name, network, exchange.peers.values(), now)
            self.request_tick()

    def _watch_networks(self, now: int) -> dict[IpAddress, NetworkWatch]:
        addresses_by_interface: dict[int, list[IpAddress]] = {}
        for address in self.virtual_ips.values():
            addresses_by_interface.setdefault(targets.find_route_to_phones(address).interface_index, []).append(address)
        networks: dict[IpAddress, NetworkWatch] = {}
        for addresses in addresses_by_interface.values():
            networks |= dict.fromkeys(addresses, NetworkWatch(self._topology, addresses, now))
        return networks

    def request_tick(self) -> None:
        """Make `tick` due at once."""
        self.next_tick_at = NEVER

    def tick(self, now: int, wall_ms: int, local_addresses: Collection[IpAddress]) -> bool:
        """Evaluate the responses that have arrived, update the leases, and send the requests that are due.

        Return True if a tag or the right to a virtual IP has changed.
        """
        leases = self.leases.values()
        for exchange in self.exchanges.values():
            exchange.update_peers()
        self._collect_witness_responses(now)
        self._note_traffic(now)
        for network in dict.fromkeys(self._networks.values()):
            network.collect_responses(now)
        self._send_probes(now, local_addresses)
        for each in leases:
            each.seen.is_in_maintenance = self.is_in_maintenance
        changes = [each.update(now, wall_ms, each.address in local_addresses) for each in leases]
        times = [
            now + LEASE_MS // 2,
            *(each.send_probe(now) for each in leases),
            self._send_probes(now, local_addresses),
        ]
        times += (exchange.send(now, self._make_message(exchange.cluster, now)) for exchange in self.exchanges.values())
        self._ask_witness(now)
        self._publish_lost_router()
        self.next_tick_at = min(times)
        return any(changes)

    def _send_probes(self, now: int, local_addresses: Collection[IpAddress]) -> int:
        """Probe the networks where that is due. Return when it is due next."""
        is_in_doubt = dict.fromkeys(self._networks.values(), False)
        for each in self.leases.values():
            is_in_doubt[each.network] |= each.seen.are_peers_overdue(now) or each.seen.is_holder_unconnected(now)
        return min((x.send_probes(now, is_in_doubt[x], local_addresses) for x in is_in_doubt), default=now + LEASE_MS)

    def _publish_lost_router(self) -> None:
        """Report the loss of a router as an impairment, so that the node gives way to a peer that still has it."""
        has_lost_router = any(each.has_lost_router for each in self._networks.values())
        if has_lost_router != self._has_lost_router:
            self._has_lost_router = has_lost_router
            publish_health_value(self._context.tables.periodic_task_runs, NO_ROUTER_KEY, has_lost_router)

    def _note_traffic(self, now: int) -> None:
        """Pass on that SIP messages have arrived. Without the lease, those for a virtual IP get no further."""
        has_handled, has_fenced = self._handled_traffic.has_new_messages(), self._fenced_traffic.has_new_messages()
        has_keepalives = self._keepalives.has_new_messages()  # also the standby's probes
        for each in self.leases.values():
            if has_handled or has_keepalives:
                each.on_arrival()
            if has_handled and each.lease.is_active:
                each.seen.connectivity.on_traffic(now)
            elif has_fenced and each.lease.state is State.TRYING and each.seen.has_address:
                each.seen.connectivity.assume_connected()

    def force(self, tag: str, now: int) -> None:
        """Take a lease on the operator's word, whatever responds."""
        self.leases[tag].lease.force(now)
        self.request_tick()

    def hand_over(self, now: int, tag: str = "", node: int = 0) -> str:
        """Begin to hand this node's leases, or one tag's, over to `node`; to any peer if that is 0.

        Return why that is impossible, or "".
        """
        held = [each for each in self.leases.values() if each.lease.is_held and tag in ("", each.name)]
        if not held:
            return f"This node holds no lease for {tag}" if tag else "This node holds no lease"
        if not all(any(node in (0, peer.node) for peer in each.seen.list_successors(now)) for each in held):
            return f"{f'Node {node} cannot' if node else 'No peer can'} take over: see cluster_status"
        for each in held:
            each.lease.hand_over(node)
        self.request_tick()
        return ""

    def set_maintenance(self, is_on: bool) -> None:
        """Keep this node from taking a lease, also after a restart, or end that."""
        self._topology.saved_state.is_in_maintenance = is_on
        self._topology.saved_state.write()
        self.request_tick()

    def publish_deadline(self, now: int) -> None:
        """Extend the deadline, unless a lease has yet to be confirmed after a pause."""
        assert self._context.tables.cluster_state is not None
        if not any(each.lease.state is State.CONFIRMING for each in self.leases.values()):
            is_any_held = any(each.lease.is_held for each in self.leases.values())
            self._context.tables.cluster_state.set_lease_deadline_ms(now + LEASE_MS if is_any_held else 0)

    def _make_message(self, cluster: Cluster, now: int) -> LeaseMessage:
        leases = [each for each in self.leases.values() if each.cluster is cluster]
        claims = {x.name: x.lease.make_claim(now, cluster.sharing_tags.get(x.name).activation_epoch) for x in leases}
        is_available = not (self.is_in_maintenance or self._context.tables.worker_table.is_stopping)
        has_lost_witness = not any(each.seen.witness.is_responding(now) for each in leases)
        return LeaseMessage(now, 0, claims, is_available=is_available, has_lost_witness=has_lost_witness)

    # -- The witness -------------------------------------------------------------------------------

    def _collect_witness_responses(self, now: int) -> None:
        if (url := self._context.config.cluster.witness) != self._witness_url:  # at the start, or after a reload
            if self.witness is not None:
                self.witness.close()
            self._witness_url = url
            self.witness = WitnessClient(url, self._context.config.node.id) if url else None
        if self.witness is None:
            return
        for each in self.leases.values():
            if response := self.witness.take_response(each.witness_key):
                each.seen.witness.on_response(response, now)
                host = self.witness.address
                if each.seen.witness.is_fast and host is not None and each.network.is_behind_interface(host):
                    each.seen.connectivity.on_response(Reach.ROUND_TRIP, response.sent_at)

    def _ask_witness(self, now: int) -> None:
        if self.witness is None:
            return
        requests = {each.witness_key: each.lease.choose_witness_request() for each in self.leases.values()}
        if requests != self._witness_requests or now >= self._witness_asked_at + RENEWAL_INTERVAL_MS // 2:
            self._witness_requests = requests
            self._witness_asked_at = now
            self.witness.send(requests)
