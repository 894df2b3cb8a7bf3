"""Cluster topology: the clusters that this node belongs to and the peers in each."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from proxy.cluster.cluster import Cluster
from proxy.cluster.settings import secret_mark
from proxy.versions.hlc import HybridClock
from workers.clusterer.anycast_relay import StrayMessenger
from workers.clusterer.bus import Bus
from workers.clusterer.gateway_quotas import GatewayPlaces
from workers.clusterer.nodes import ClusterNode, silence_ms
from workers.clusterer.replicated import open_store
from workers.clusterer.saved_state import SavedState
from workers.clusterer.store import TableStore
from workers.runtime.child import Child
from workers.settings.cluster import MemberSettings
from workers.settings.cluster_rules import cluster_settings, dividing_places
from workers.settings.contents import CAPABILITIES, CONTENTS, LATER
from workers.settings.value_types import Endpoint


class Topology:
    """The nodes of all configured clusters, and this node's `Cluster` object for each."""

    def __init__(
        self, child: Child, bus: Bus, memory: SavedState, wake: Callable[[], None]
    ) -> None:
        self.child = child
        self.bus = bus
        self.memory = memory
        self.wake = wake  # wakes the main loop
        self.clock = HybridClock(child.config.cluster.max_clock_lead_seconds * 1_000)
        self.clusters: dict[int, Cluster] = {}
        self.listeners: list[Callable[[Cluster], None]] = []  # called for each new cluster
        self.stores: list[TableStore] = []
        self.nodes: list[ClusterNode] = []
        self.keys = dict(child.config.cluster.peer_keys)
        # (cluster, node) pairs disabled by an operator
        self.switched_off: set[tuple[int, int]] = set()
        self.strays = StrayMessenger(child, self.clusters)
        if child.config.cluster.anycast:
            self.listeners.append(self.strays.listen)
        self.ticked_at = 0  # time of the clusters' last tick

    def set_nodes(self, nodes: list[ClusterNode]) -> None:
        """Apply a node list: create the clusters if needed and update their peers and the bus."""
        self.nodes = nodes
        me = self.child.config.node.id
        urls: dict[int, Endpoint] = {}
        for member in self.child.config.cluster.clusters:
            own = self.node(member.id, me)
            peers = self.peers(member.id)
            urls |= {each.node: each.url for each in peers}
            cluster = self._cluster(member, tuple(each.node for each in peers))
            cluster.set_seed(own is not None and own.seed)
            cluster.membership.silence_ms = silence_ms(self.child.config, own) if own else 0
            cluster.set_peers(
                tuple(each.node for each in peers), {each.node: each.priority for each in peers}
            )
            off = (member.id, me) in self.switched_off
            takes_part = own is not None and own.enabled and not off
            if takes_part != cluster.enabled:
                cluster.set_enabled(takes_part)
        self.bus.set_peers(urls, self.keys)
        if not self.child.config.cluster.insecure:
            for node in sorted(set(urls) - set(self.keys)):
                self.child.log.error("no public key for node", node=node)
        self.wake()

    def peers(self, cluster: int) -> list[ClusterNode]:
        """Return the enabled peers of a cluster."""
        return [
            each
            for each in self.nodes
            if each.cluster == cluster
            and each.node != self.child.config.node.id
            and each.enabled
            and (cluster, each.node) not in self.switched_off
        ]

    def node(self, cluster: int, node: int) -> ClusterNode | None:
        """Return a node's definition in a cluster, or None if it is not a member."""
        same = (each for each in self.nodes if (each.cluster, each.node) == (cluster, node))
        return next(same, None)

    def kinds(self, cluster: int) -> list[int]:
        """Return the kinds of counts that a cluster shares."""
        config = self.child.config
        member = next(each for each in config.cluster.clusters if each.id == cluster)
        contents = config.contents_of(member)
        return [each.counts for each in CONTENTS if each.counts and each.name in contents]

    def _cluster(self, member: MemberSettings, peers: tuple[int, ...]) -> Cluster:
        if member.id in self.clusters:
            return self.clusters[member.id]
        config = self.child.config
        store = open_store(self.child, sorted(config.contents_of(member)))
        settings = replace(
            cluster_settings(config, member, peers),
            tables=tuple(sorted(store.forms.keys() - LATER)),
            later=tuple(sorted(store.forms.keys() & LATER)),
            mark=secret_mark(self.child.secret, member.id),
            names=CAPABILITIES,
        )
        synced = member.id in self.memory.synced
        members = self.child.tables.profiles
        places = None
        if members is not None and member.id == dividing_places(config):
            places = GatewayPlaces(self.child, members)
        cluster = Cluster(settings, store, self.clock, self.memory.epoch, synced, places)
        for listen in self.listeners:
            listen(cluster)
        self.stores.append(store)
        self.clusters[member.id] = cluster
        return cluster
