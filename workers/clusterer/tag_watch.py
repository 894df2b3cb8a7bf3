"""Activation and release of this node's sharing tags.

A tag with a virtual IP is active on the node that holds its lease (workers/clusterer/lease). A tag without an address
is activated by the command `clusterer_shtag_set_active`.

Changes are published to the other processes, through shared memory, in the same loop iteration.
"""

from __future__ import annotations

from typing import Final

from proxy.cluster.cluster import Cluster
from proxy.cluster.lease.table import Reason
from proxy.cluster.lease.timing import STANDBY_LISTENING_MS
from proxy.cluster.membership import NEVER_SEEN_TIMESTAMP
from proxy.cluster.sharing_tags import NODE_ID_BITS_IN_TAG_EPOCH, NODE_ID_MASK_IN_TAG_EPOCH
from proxy.registrar.tombstone_collection import has_excess_tombstones
from proxy.shm.shared_cluster_state import SharedClusterState
from workers.clusterer.anycast_duties import AnycastDuties
from workers.clusterer.failed_peers import is_looking_for_peers
from workers.clusterer.lease.keeper import LeaseKeeper
from workers.clusterer.lease.status import describe_reason
from workers.clusterer.topology import ClusterTopology
from workers.runtime.health_problems import LeaseRank
from workers.system.kernel_addresses import IpAddress, NetlinkAddressWatcher
from workers.system.kernel_sockets import is_local_address

_DELETION_CUTOFF_UPDATE_INTERVAL_MS: Final = 1_000  # interval for publishing the expiry cutoffs


class SharingTagManager:
    """Activates and releases this node's sharing tags, in all of its clusters.

    A sharing tag determines which node of a cluster is active and which is backup.
    """

    def __init__(self, topology: ClusterTopology) -> None:
        process_context = topology.process_context
        cluster_state = process_context.tables.cluster_state
        assert cluster_state is not None
        self._log = process_context.log
        self._cluster_state: SharedClusterState = cluster_state
        self._location_table = process_context.tables.location
        self._config = process_context.config
        self._clusters = topology.clusters
        self._virtual_ip_by_tag = process_context.config.cluster.virtual_ips
        self.lease_keeper = LeaseKeeper(topology) if self._virtual_ip_by_tag else None
        self._local_virtual_ips: list[IpAddress] = []
        # clusters whose tags have been restored after a restart
        self._clusters_with_restored_tags: set[int] = set()
        self._next_deletion_cutoff_update_ms = self._last_tick_at = 0
        self._started_at: int | None = None
        self._anycast_duties = AnycastDuties(cluster_state)
        self._address_watcher = self._open_address_watcher() if self._virtual_ip_by_tag else None

    def _open_address_watcher(self) -> NetlinkAddressWatcher | None:
        try:
            return NetlinkAddressWatcher()
        except OSError as error:
            self._log.error("cannot monitor local addresses", reason=error)
            return None

    @property
    def ip_address_monitor_fd(self) -> int:
        """A file descriptor that becomes readable when this machine's IP addresses change, or -1 if
        they are not monitored.
        """
        return -1 if self._address_watcher is None else self._address_watcher.fd

    def list_local_virtual_ips(self) -> list[str]:
        """Return the tags' addresses that this machine had at the last check."""
        return [*map(str, self._local_virtual_ips)]

    def tick(self, now: int, wall_time: int) -> bool:
        """Update the sharing tags from the local addresses and the clusters, and publish them.

        Return True if a tag has changed, which must be announced to the peers at once.
        """
        self._last_tick_at, self._started_at = now, self._started_at or now
        for cluster_id, cluster in self._clusters.items():
            if cluster_id not in self._clusters_with_restored_tags:
                self._clusters_with_restored_tags.add(cluster_id)
                self._restore_tag_states(cluster)
                if self.lease_keeper is not None:
                    self.lease_keeper.add_cluster(cluster, now)
        self._read_local_addresses()
        self._follow_addresses_without_cluster(wall_time)
        self._take_over_tags(now, wall_time)
        self.adopt_failed_peers()
        changed = self.publish_tag_states()
        if now >= self._next_deletion_cutoff_update_ms:
            self._next_deletion_cutoff_update_ms = now + _DELETION_CUTOFF_UPDATE_INTERVAL_MS
            self._publish_record_deletion_cutoffs(wall_time)
        return changed

    def update_leases(self, now: int, wall_time: int) -> bool:
        """Run the leases. Return True if a tag or the right to a virtual IP has changed."""
        assert self.lease_keeper is not None
        has_changed = self.lease_keeper.tick(now, wall_time, self._local_virtual_ips)
        has_changed |= self.publish_tag_states()  # a peer's heartbeat may have changed one too
        self.lease_keeper.publish_deadline(now)  # last, because paused workers then resume
        return has_changed

    def list_address_obstacles(self, now: int) -> dict[str, str]:
        """Return, for each tag with a virtual IP, why this node must not have the address; "" if it may.

        A trial counts as an obstacle here. It needs a priority below the holder's, which only `LeaseRank` can express.
        """
        leases = {} if self.lease_keeper is None else self.lease_keeper.leases
        is_active = self._cluster_state.is_sharing_tag_active_here  # if only the clusterer has restarted
        obstacles = {
            name: "" if self._has_waited_for_node_list or is_active(name.encode()) else Reason.LISTENING.value
            for name in self._virtual_ip_by_tag
        }
        return obstacles | {
            name: "" if each.rank >= LeaseRank.ELIGIBLE else describe_reason(each, now) for name, each in leases.items()
        }

    @property
    def _has_waited_for_node_list(self) -> bool:
        return self._started_at is not None and self._last_tick_at >= self._started_at + STANDBY_LISTENING_MS

    @property
    def are_all_tags_stable(self) -> bool:
        """True if no sharing tag is about to need a new active node.

        False if a tag's active node is unreachable or has left the cluster, and until the tag states
        have been restored after a restart. The tags are checked more often while this is False.
        """
        if self._clusters.keys() - self._clusters_with_restored_tags:
            return False
        for cluster in self._clusters.values():
            peers = cluster.membership.peers  # a node that sends BYE is marked down there at once
            reachable = {
                node
                for node, link in cluster.link_by_peer.items()
                if link.next_hop_node_id and peers[node].last_seen_at != NEVER_SEEN_TIMESTAMP
            }
            for name in cluster.sharing_tags.names:
                active_node = cluster.sharing_tags.get(name).active_node
                if active_node not in {0, cluster.settings.node, *reachable}:
                    return False
        return True

    def _restore_tag_states(self, cluster: Cluster) -> None:
        """Restore a cluster's sharing tag states after the clusterer process has restarted.

        The previous process left the states in shared memory.
        """
        for name in cluster.sharing_tags.names:
            tag = name.encode()
            epoch = self._cluster_state.version_of_sharing_tag(tag)
            if epoch:
                cluster.sharing_tags.restore_saved_state(name, epoch, _previously_active_node(self._cluster_state, tag))
        self._cluster_state.set_clusterer_instance_id(cluster.outbox.node_start_epoch)

    def _read_local_addresses(self) -> None:
        addresses, watcher = self._virtual_ip_by_tag.values(), self._address_watcher
        if watcher is not None:
            watcher.read_pending_messages()
            if not watcher.table.is_initial_netlink_dump_complete:
                return
        local = [ip for ip in addresses if (watcher.table.has_address(ip) if watcher else is_local_address(str(ip)))]
        if local != self._local_virtual_ips and self.lease_keeper is not None:
            self._local_virtual_ips = local
            self.lease_keeper.request_tick()

    def _follow_addresses_without_cluster(self, wall_time: int) -> None:
        """Set each tag from its virtual IP while the node list cannot be read, so that the node can serve."""
        known_tags = {name for cluster in self._clusters.values() for name in cluster.sharing_tags.names}
        for name in self._virtual_ip_by_tag.keys() - known_tags:
            is_local, tag = self._virtual_ip_by_tag[name] in self._local_virtual_ips, name.encode()
            if is_local != self._cluster_state.is_sharing_tag_active_here(tag) and (
                self._has_waited_for_node_list or not is_local
            ):
                self._log.warning("virtual IP acquired" if is_local else "virtual IP lost", tag=name)
                epoch = wall_time << NODE_ID_BITS_IN_TAG_EPOCH | self._config.node.id
                self._cluster_state.set_sharing_tag_state(tag, epoch, is_local)

    def _take_over_tags(self, now: int, wall_time: int) -> None:
        """Become active for the sharing tags of a peer that has shut down cleanly.

        This applies only to tags that do not follow a virtual IP address, and only if this node is
        the peer's successor.
        """
        for cluster in self._clusters.values():
            for name in cluster.sharing_tags.names:
                active_node = cluster.sharing_tags.get(name).active_node
                if name not in self._virtual_ip_by_tag and should_inherit_sharing_tags(cluster, active_node, now):
                    self._log.notice("sharing tag taken over", tag=name, node=active_node)
                    cluster.activate_sharing_tag(name, now, wall_time)

    @property
    def _anycast_cluster(self) -> Cluster | None:
        return self._clusters.get(self._config.cluster.id) if self._config.cluster.anycast else None

    def on_iteration(self, now: int) -> None:
        """Record that the main loop runs, before it does anything else."""
        if cluster := self._anycast_cluster:
            self._anycast_duties.update(cluster, now)

    def adopt_failed_peers(self) -> None:
        """Take over the duties of failed anycast peers, which no tag can follow, or return them."""
        if cluster := self._anycast_cluster:
            nodes = self._anycast_duties.list_peers_to_adopt(cluster, self._last_tick_at)
            if nodes is not None and self._cluster_state.set_adopted_nodes(nodes):
                self._log.notice("acting for failed nodes", nodes=" ".join(map(str, nodes)) or "none")

    def publish_tag_states(self) -> bool:
        """Write the sharing tag states and sync status to shared memory for other processes.

        Return True if the state of a sharing tag has changed.
        """
        cluster_state, changed = self._cluster_state, False
        for cluster_id, cluster in self._clusters.items():
            for name in cluster.sharing_tags.names:
                tag, tag_state = name.encode(), cluster.sharing_tags.get(name)
                is_active = cluster.sharing_tags.is_active(name)
                if (cluster_state.version_of_sharing_tag(tag), cluster_state.is_sharing_tag_active_here(tag)) != (
                    tag_state.activation_epoch,
                    is_active,
                ):
                    cluster_state.set_sharing_tag_state(tag, tag_state.activation_epoch, is_active)
                    changed = True
            is_synced = cluster.anti_entropy.is_synced()
            if cluster_state.is_synced(cluster_id) != is_synced and not (
                is_synced and is_looking_for_peers(cluster, self._last_tick_at)
            ):
                cluster_state.set_node_in_sync_with_cluster(cluster_id, is_synced)
        return changed

    def _publish_record_deletion_cutoffs(self, wall_time: int) -> None:
        """Tell the other processes, through shared memory, which replicated records may be deleted.

        Each cluster computes time limits for deleting expired records and tombstones (deletion
        markers). The limits that keep records longest are published.
        """
        table_clusters = [cluster for cluster in self._clusters.values() if cluster.settings.all_replicated_table_ids]
        if table_clusters:
            has_excess = has_excess_tombstones(self._location_table)
            for cluster in table_clusters:
                cluster.replication.is_low_on_table_space = has_excess
            all_cutoffs = [cluster.replication.compute_expiry_cutoffs(wall_time) for cluster in table_clusters]
            self._cluster_state.set_expiry_cutoffs(
                min(cluster_cutoffs.tombstone_cutoff_version for cluster_cutoffs in all_cutoffs),
                min(cluster.replication.fully_replicated_version() for cluster in table_clusters),
                max(cluster_cutoffs.replica_expiry_grace_s for cluster_cutoffs in all_cutoffs),
            )


def should_inherit_sharing_tags(cluster: Cluster, departed_node: int, now: int) -> bool:
    """Return True if this node should take over the sharing tags of `departed_node`.

    That is the case if `departed_node` shut down cleanly, and this node has the lowest ID among the
    enabled nodes that it has a two-way link with.
    """
    peer = cluster.membership.peers.get(departed_node)
    if peer is None or peer.last_heartbeat is None or peer.last_seen_at != NEVER_SEEN_TIMESTAMP or not cluster.enabled:
        return False
    live_peers = [node for node, is_mutual in cluster.membership.list_live_peers(now) if is_mutual]
    return all(cluster.settings.node < item for item in live_peers if cluster.membership.is_peer_enabled(item))


def _previously_active_node(cluster_state: SharedClusterState, tag: bytes) -> int:
    """Return the node that was active for a sharing tag before the clusterer restarted, or 0.

    The result is derived from the cluster state in shared memory.
    """
    if cluster_state.is_sharing_tag_active_here(tag):
        return cluster_state.local_node_id
    claimed_by = cluster_state.version_of_sharing_tag(tag) & NODE_ID_MASK_IN_TAG_EPOCH
    return 0 if claimed_by == cluster_state.local_node_id else claimed_by
