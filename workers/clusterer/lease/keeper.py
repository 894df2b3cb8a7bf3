"""Runs this node's leases, and publishes their deadline to the other processes."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from proxy.cluster.lease.fitness import ProbeMethod
from proxy.cluster.lease.messages import LeaseMessage
from proxy.cluster.lease.state import NodeState
from proxy.cluster.lease.timing import LEASE_MS, NEVER, RENEWAL_INTERVAL_MS, RETRY_INTERVAL_MS
from proxy.cluster.lease.voters import PeerVoter, WitnessRequest, WitnessVoter
from workers.clusterer.lease.exchange import LeaseExchange
from workers.clusterer.lease.router_watch import RouterWatch
from workers.clusterer.lease.tag_lease import TagLease
from workers.clusterer.topology import ClusterTopology
from workers.system.kernel_addresses import IpAddress

if TYPE_CHECKING:
    from proxy.cluster.cluster import Cluster
    from workers.clusterer.lease.witness import WitnessClient


def open_witness(url: str, node: int) -> WitnessClient:
    """Return a client for the witness. Its library is optional, and slow to import."""
    from workers.clusterer.lease.witness import WitnessClient

    return WitnessClient(url, node)


class LeaseKeeper:
    """The leases of all sharing tags that have a virtual IP. `tick` must run at `next_tick_at`."""

    def __init__(self, topology: ClusterTopology) -> None:
        self._topology, self._context = topology, topology.process_context
        config = self._context.config
        self.virtual_ips = config.cluster.virtual_ips
        self.router_watch = RouterWatch(topology, next(iter(self.virtual_ips.values())))
        self.state = NodeState(config.node.id, self.router_watch.fitness, topology.saved_state.is_in_maintenance)
        self.leases: dict[str, TagLease] = {}
        self.exchanges: dict[int, LeaseExchange] = {}  # by cluster ID
        self.witness: WitnessClient | None = None
        self._witness_url: str | None = None
        self._witness_requests: dict[str, WitnessRequest] = {}
        self._witness_asked_at = NEVER
        self.next_tick_at = NEVER

    def add_cluster(self, cluster: Cluster, now: int) -> None:
        """Start the leases of a cluster whose tag states have been restored."""
        if names := [name for name in cluster.sharing_tags.names if name in self.virtual_ips]:
            exchange = self.exchanges[cluster.settings.cluster] = LeaseExchange(cluster, self.request_tick)
            for name in names:
                address, peers = self.virtual_ips[name], exchange.peers.values()
                self.leases[name] = TagLease(self._context, cluster, name, address, self.state, peers, now)
            self.request_tick()

    def request_tick(self) -> None:
        """Make `tick` due at once."""
        self.next_tick_at = NEVER

    def tick(self, now: int, wall_ms: int, local_addresses: Collection[IpAddress]) -> bool:
        """Evaluate the responses that have arrived, update the leases, and send the requests that are due.

        Return True if a tag or the right to a virtual IP has changed.
        """
        self.router_watch.collect_responses()
        self._collect_witness_responses(now)
        for exchange in self.exchanges.values():
            exchange.update_peers(now)
        changes = [each.update(now, wall_ms, each.address in local_addresses) for each in self.leases.values()]
        self._fall_back_if_router_changed(now)
        self.router_watch.send_probes(now, self._may_rely_on_sip_peers(now))
        times = [now + RENEWAL_INTERVAL_MS + RETRY_INTERVAL_MS, *(x.send_probe(now) for x in self.leases.values())]
        times += (exchange.send(now, self._make_message(exchange.cluster, now)) for exchange in self.exchanges.values())
        is_urgent = any(each.lease.is_urgent(now) for each in self.leases.values())
        self._ask_witness(now, is_urgent or min(times) <= now + RETRY_INTERVAL_MS)
        self.next_tick_at = min(*times, now + RETRY_INTERVAL_MS) if is_urgent else min(times)
        return any(changes)

    def force(self, tag: str, now: int) -> None:
        """Take a lease on the operator's word, which also overrules a silent router."""
        self.leases[tag].lease.force(now)
        if self.state.fitness.is_unfit(now):
            self.state.fitness.use_method(ProbeMethod.NONE)
        self.request_tick()

    def hand_over(self, now: int) -> str:
        """Begin to hand this node's leases over to a peer. Return why that is impossible, or ""."""
        held = [each.lease for each in self.leases.values() if each.lease.is_held]
        if not held:
            return "This node holds no lease"
        if not all(lease.has_successor(now) for lease in held):
            return "No peer can take over: see cluster_status"
        for lease in held:
            lease.hand_over(now)
        self.request_tick()
        return ""

    def set_maintenance(self, is_on: bool) -> None:
        """Keep this node from taking a lease, also after a restart, or end that."""
        self.state.is_in_maintenance = self._topology.saved_state.is_in_maintenance = is_on
        self._topology.saved_state.write()
        self.request_tick()

    def _list_peers(self) -> list[PeerVoter]:
        return [peer for exchange in self.exchanges.values() for peer in exchange.peers.values()]

    def publish_deadline(self, now: int) -> None:
        """Extend the deadline, unless a lease has yet to be confirmed after a pause."""
        assert self._context.tables.cluster_state is not None
        if not any(each.lease.is_unconfirmed for each in self.leases.values()):
            is_any_held = any(each.lease.is_held for each in self.leases.values())
            self._context.tables.cluster_state.set_lease_deadline_ms(now + LEASE_MS if is_any_held else 0)

    def _may_rely_on_sip_peers(self, now: int) -> bool:
        """Return True if this node has no peer to compare with, and is the one that should serve if it can."""
        peers = self._list_peers()
        if any(not peer.is_late(now) for peer in peers):
            return False
        return any(x.lease.is_last_holder for x in self.leases.values()) or not any(x.message for x in peers)

    def _fall_back_if_router_changed(self, now: int) -> None:
        """Probe less strictly if the router is silent for the peers too, or if this node serves without them."""
        fitness = self.state.fitness
        peers = [peer for peer in self._list_peers() if peer.is_in_contact(now)]
        if peers:
            has_changed = not any(x.message is not None and fitness.is_router_responding_to(x.message) for x in peers)
        else:
            has_changed = fitness.reaches_sip_peer or any(each.lease.is_held for each in self.leases.values())
        fitness.fall_back(now, has_changed)

    def _make_message(self, cluster: Cluster, now: int) -> LeaseMessage:
        leases = [each for each in self.leases.values() if each.cluster is cluster]
        claims = {x.name: x.lease.make_claim(now, cluster.sharing_tags.get(x.name).activation_epoch) for x in leases}
        is_available = not (self.state.is_in_maintenance or self._context.tables.worker_table.is_stopping)
        has_lost_witness = all(each.lease.witness is None or each.lease.witness.is_lost(now) for each in leases)
        return LeaseMessage(now, 0, claims, False, is_available, has_lost_witness, *self.state.fitness.describe(now))

    # -- The witness -------------------------------------------------------------------------------

    def _collect_witness_responses(self, now: int) -> None:
        if (url := self._context.config.cluster.witness) != self._witness_url:  # at the start, or after a reload
            if self.witness is not None:
                self.witness.close()
            self._witness_url, self.witness = url, open_witness(url, self.state.node) if url else None
            for each in self.leases.values():
                each.lease.witness = None
        for each in self.leases.values() if self.witness is not None else ():
            assert self.witness is not None
            voter = each.lease.witness = each.lease.witness or WitnessVoter()
            if response := self.witness.take_response(each.witness_key):
                voter.on_response(response, now)
            voter.is_refusing = self.witness.is_refusing

    def _ask_witness(self, now: int, is_urgent: bool) -> None:
        if self.witness is None:
            return
        requests = {each.witness_key: each.lease.choose_witness_request() for each in self.leases.values()}
        interval_ms = RETRY_INTERVAL_MS if is_urgent else RENEWAL_INTERVAL_MS - RETRY_INTERVAL_MS
        if requests != self._witness_requests or now >= self._witness_asked_at + interval_ms:
            self._witness_requests, self._witness_asked_at = requests, now
            self.witness.send(requests)
