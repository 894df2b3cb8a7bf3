"""Cluster topology: the clusters that this node belongs to and the peers in each."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from proxy.cluster.cluster import Cluster
from proxy.cluster.settings import make_secret_fingerprint
from proxy.versions.hlc import HybridClock
from workers.clusterer.anycast_relay import AnycastForwarder
from workers.clusterer.bus import ClusterBus
from workers.clusterer.gateway_quotas import GatewayChannelCounters
from workers.clusterer.nodes import ClusterNode, node_failure_timeout_ms
from workers.clusterer.saved_state import ClustererSavedState
from workers.clusterer.store import ReplicatedTableStore
from workers.clusterer.table_adapters import open_replicated_table_store
from workers.runtime.child import ChildProcessContext
from workers.runtime.watched_names import WatchedNames
from workers.settings.cluster import ClusterMembershipSettings
from workers.settings.cluster_rules import build_cluster_protocol_settings, gateway_quota_cluster_id
from workers.settings.host_values import family_of
from workers.settings.replicated_data import (
    OPENSIPS_CAPABILITY_BY_TABLE_ID,
    OPTIONAL_TABLE_IDS,
    REPLICATED_DATA_KINDS,
)
from workers.settings.value_types import Endpoint


class ClusterTopology:
    """The membership of this node's clusters. It holds the list of all nodes, and one `Cluster`
    object, which runs the replication protocol, for each cluster that this node belongs to.
    """

    def __init__(
        self,
        process_context: ChildProcessContext,
        peer_connections: ClusterBus,
        saved_state: ClustererSavedState,
        wake: Callable[[], None],
    ) -> None:
        self.process_context = process_context
        self.peer_connections = peer_connections
        self.saved_state = saved_state
        self.wake_main_loop = wake  # wakes the main loop
        self.record_version_clock = HybridClock(process_context.config.cluster.max_clock_lead_seconds * 1_000)
        self.clusters: dict[int, Cluster] = {}
        # called for each new cluster
        self.cluster_created_callbacks: list[Callable[[Cluster], None]] = []
        self.table_stores: list[ReplicatedTableStore] = []
        self.nodes: list[ClusterNode] = []
        self.peer_public_keys = dict(process_context.config.cluster.peer_keys)
        self._peer_urls: dict[int, Endpoint] = {}
        self.peer_addresses: dict[int, Endpoint] = {}  # lacks the peers whose names have not resolved yet
        assert process_context.config.cluster.bind is not None
        self._peer_names = WatchedNames(family_of(process_context.config.cluster.bind.host))
        # (cluster, node) pairs disabled by an operator
        self.disabled_nodes: set[tuple[int, int]] = set()
        self.anycast_relay = AnycastForwarder(process_context, self.clusters)
        if process_context.config.cluster.anycast:
            self.cluster_created_callbacks.append(self.anycast_relay.register_frame_handlers)
        self.last_tick_at = 0  # time of the clusters' last tick

    def set_nodes(self, nodes: list[ClusterNode]) -> None:
        """Replace the list of cluster nodes. Create any `Cluster` object that is still missing,
        update each cluster's peers, and open or close the connections to those peers.
        """
        self.nodes = nodes
        node_id = self.process_context.config.node.id
        urls: dict[int, Endpoint] = {}
        for member in self.process_context.config.cluster.clusters:
            cluster_node = self.find_node(member.id, node_id)
            peers = self._enabled_peers(member.id)
            urls |= {peer.node_id: peer.url for peer in peers}
            cluster = self._get_or_create_cluster(member, tuple(peer.node_id for peer in peers))
            cluster.set_is_seed_node(cluster_node is not None and cluster_node.is_seed_node)
            cluster.membership.failure_timeout_ms = (
                node_failure_timeout_ms(self.process_context.config, cluster_node) if cluster_node else 0
            )
            cluster.set_peers(tuple(peer.node_id for peer in peers), {peer.node_id: peer.priority for peer in peers})
            is_disabled = (member.id, node_id) in self.disabled_nodes
            is_member = cluster_node is not None and cluster_node.enabled and not is_disabled
            if is_member != cluster.enabled:
                cluster.set_enabled(is_member)
        self._peer_urls = urls
        if self.process_context.config.cluster.shared_key:
            self.peer_public_keys = dict.fromkeys(urls, self.peer_connections.public_key)
        self._connect(self._resolve_peer_urls())
        if not self.process_context.config.cluster.insecure:
            for node in sorted(set(urls) - set(self.peer_public_keys)):
                self.process_context.log.error("no public key for node", node=node)
        self.wake_main_loop()

    def follow_peer_names(self) -> None:
        """Reconnect to each peer whose host name has a new address."""
        if (addresses := self._resolve_peer_urls()) != self.peer_addresses:
            self._connect(addresses)

    def _resolve_peer_urls(self) -> dict[int, Endpoint]:
        return {
            node: Endpoint(host, url.port)
            for node, url in self._peer_urls.items()
            if (host := self._peer_names.find_address(url.host, self.last_tick_at / 1_000))
        }

    def _connect(self, addresses: dict[int, Endpoint]) -> None:
        self.peer_addresses = addresses
        self.peer_connections.set_peers(addresses, self.peer_public_keys)

    def _enabled_peers(self, cluster: int) -> list[ClusterNode]:
        """Return the enabled peers of a cluster."""
        return [
            node
            for node in self.nodes
            if node.cluster_id == cluster
            and node.node_id != self.process_context.config.node.id
            and node.enabled
            and (cluster, node.node_id) not in self.disabled_nodes
        ]

    def find_node(self, cluster: int, node: int) -> ClusterNode | None:
        """Return a node's definition in a cluster, or None if it is not a member."""
        matches = (
            cluster_node
            for cluster_node in self.nodes
            if (cluster_node.cluster_id, cluster_node.node_id) == (cluster, node)
        )
        return next(matches, None)

    def replicated_counter_types(self, cluster_id: int) -> list[int]:
        """Return the kinds of counts that the nodes of the cluster with the ID `cluster_id` exchange.

        The kinds are dialog profile counts and rate-limit counts. Each is returned as the number
        that identifies it in cluster messages.
        """
        config = self.process_context.config
        member = next(item for item in config.cluster.clusters if item.id == cluster_id)
        contents = config.replicated_data_kinds(member)
        return [
            item.counter_type_on_wire
            for item in REPLICATED_DATA_KINDS
            if item.counter_type_on_wire and item.name in contents
        ]

    def _get_or_create_cluster(self, cluster_settings: ClusterMembershipSettings, peers: tuple[int, ...]) -> Cluster:
        if cluster_settings.id in self.clusters:
            return self.clusters[cluster_settings.id]
        config = self.process_context.config
        store = open_replicated_table_store(
            self.process_context, sorted(config.replicated_data_kinds(cluster_settings))
        )
        settings = replace(
            build_cluster_protocol_settings(config, cluster_settings, peers),
            tables=tuple(sorted(store.record_codec_by_table_id.keys() - OPTIONAL_TABLE_IDS)),
            optional_tables=tuple(sorted(store.record_codec_by_table_id.keys() & OPTIONAL_TABLE_IDS)),
            secret_fingerprint=make_secret_fingerprint(self.process_context.secret, cluster_settings.id),
            table_names=OPENSIPS_CAPABILITY_BY_TABLE_ID,
        )
        was_synced = cluster_settings.id in self.saved_state.synced_clusters
        profile_table = self.process_context.tables.dialog_profiles
        channel_counters = None
        if profile_table is not None and cluster_settings.id == gateway_quota_cluster_id(config):
            channel_counters = GatewayChannelCounters(self.process_context, profile_table)
        cluster = Cluster(
            settings, store, self.record_version_clock, self.saved_state.start_epoch, was_synced, channel_counters
        )
        for callback in self.cluster_created_callbacks:
            callback(cluster)
        self.table_stores.append(store)
        self.clusters[cluster_settings.id] = cluster
        return cluster
