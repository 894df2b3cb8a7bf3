"""Cluster state that the clusterer publishes to the other processes of its node.

The file `cluster.state` holds the sharing tag states, the sync status and the cutoffs for deleting
tombstones. Only the clusterer writes it. Each value is one word that is valid on its own, so
neither a concurrent read nor a crash exposes a partial update. The values stay in effect if the
clusterer dies.

Layout, by byte offset:

- 1024: 64 x u32: the failed anycast peers whose duties this node has adopted, ended by 0
- 2048: 65 x u64: the verdicts; see verdicts.py
- 4096: five u64: the number that identifies this run of the clusterer, the version
  below which tombstones can be dropped, the version below which every node has all
  changes, the expiry grace period in seconds, and the number of tag changes
- 4136: u64 `PEERS_*` constant: whether a peer's dialog updates may be missing here
- 4144: u64: the monotonic time in ms until which this node's leases are confirmed; 0 if it holds none
- 4160: 8 clusters, u64 each: cluster ID, with bit 32 set if synced
- 4224: 64 tags, u64 each: the tag's epoch, with bit 63 set if this node is active

A tag's epoch increases whenever its state changes. The supervisor creates a new file with every tag
in backup state. A restarted clusterer resumes with the same epochs, unless a tag's virtual IP has
moved away in the meantime.
"""

from __future__ import annotations

from collections.abc import Sequence

from proxy.errors import ShmError
from proxy.limits.bounds import MAX_CLUSTERS_PER_NODE, MAX_SHARING_TAGS
from proxy.shm import layout
from proxy.shm.arena import Arena

FILE_TYPE_TAG = b"cluster"
FILE_LAYOUT_DESCRIPTION = (
    "u64 incarnation, before, settled, grace s, tag changes | 8 x u64 cluster, synced at bit 32"
    " | 64 x u64 tag: active at bit 63, epoch"
)

_CLUSTERER_RUN_ID_OFFSET = layout.HEADER_BYTES
_TOMBSTONE_CUTOFF_OFFSET = layout.HEADER_BYTES + 8
_REPLICATION_WATERMARK_OFFSET = layout.HEADER_BYTES + 16
_EXPIRY_GRACE_SECONDS_OFFSET = layout.HEADER_BYTES + 24
_SHARING_TAG_CHANGE_COUNT_OFFSET = layout.HEADER_BYTES + 32
# not in `FILE_LAYOUT_DESCRIPTION`, because release 1.4 shares the file
_PEER_SYNC_STATE_OFFSET = layout.HEADER_BYTES + 40
_LEASE_DEADLINE_OFFSET = layout.HEADER_BYTES + 48
_ADOPTED_NODES_OFFSET = 1_024
_MAX_ADOPTED_NODES = 63
_CLUSTER_STATES_OFFSET = layout.HEADER_BYTES + layout.CACHE_LINE_BYTES
_SHARING_TAGS_OFFSET = _CLUSTER_STATES_OFFSET + layout.CACHE_LINE_BYTES
_FILE_BYTES = _SHARING_TAGS_OFFSET + 8 * MAX_SHARING_TAGS
_MAX_CLUSTERS = MAX_CLUSTERS_PER_NODE
_MAX_SHARING_TAGS = MAX_SHARING_TAGS
_CLUSTER_SYNCED_BIT = 1 << 32  # Cython would compile a literal over 31 bits to a Python int
_SHARING_TAG_ACTIVE_BIT = 1 << 63
_SHARING_TAG_STATE_VERSION_MASK = _SHARING_TAG_ACTIVE_BIT - 1

PEERS_IN_SYNC = 0  # this node knows what its peers know about calls, or has given up waiting
PEERS_RESYNC_PENDING = 1  # a peer is unreachable or has just returned, and may know more
PEERS_HEARTBEAT_LATE = 3  # a peer has missed heartbeats, but does not count as unreachable yet


class SharedClusterState:
    """The node's cluster state in shared memory: sharing tags, sync status and expiry cutoffs.

    The supervisor creates it, only the clusterer process writes it, and every process reads it.
    """

    def __init__(
        self, arena: Arena, local_node_id: int, sharing_tags: Sequence[str], offset_by_cluster_id: Sequence[int]
    ) -> None:
        if len(sharing_tags) > _MAX_SHARING_TAGS or len(offset_by_cluster_id) > _MAX_CLUSTERS:
            raise ShmError(f"at most {_MAX_SHARING_TAGS} sharing tags and {_MAX_CLUSTERS} clusters")
        self.arena = arena
        self.local_node_id = local_node_id
        self.sharing_tags = tuple(sharing_tags)
        self.offset_by_sharing_tag = {
            tag.encode(): _SHARING_TAGS_OFFSET + 8 * index for index, tag in enumerate(sharing_tags)
        }
        self.offset_by_cluster_id = {
            number: _CLUSTER_STATES_OFFSET + 8 * offset for offset, number in enumerate(offset_by_cluster_id)
        }

    @staticmethod
    def create(
        path: str | None, node: int, tags: Sequence[str] = (), clusters: Sequence[int] = (1,), grace_s: int = 0
    ) -> SharedClusterState:
        """Create the shared cluster state for a node that has just started.

        All sharing tags are in backup state, no cluster is synced, and no tombstone may be dropped
        yet.
        """
        arena = layout.allocate_shared_file(path, _FILE_BYTES)
        layout.write_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION, (_MAX_SHARING_TAGS, _MAX_CLUSTERS))
        state = SharedClusterState(arena, node, tags, clusters)
        state.set_expiry_cutoffs(0, 0, grace_s)
        return state

    @staticmethod
    def from_shared_memory(
        arena: Arena, node: int, tags: Sequence[str] = (), clusters: Sequence[int] = (1,)
    ) -> SharedClusterState:
        """Attach to the cluster state in an existing shared memory mapping, without modifying it."""
        header = layout.read_shared_file_header(arena, FILE_TYPE_TAG, FILE_LAYOUT_DESCRIPTION)
        layout.raise_if_file_header_invalid(
            arena, header.sizes_and_offsets[:2] != (_MAX_SHARING_TAGS, _MAX_CLUSTERS) or arena.size != _FILE_BYTES
        )
        return SharedClusterState(arena, node, tags, clusters)

    # -- sharing tags ------------------------------------------------------------------------------

    def is_sharing_tag_active_here(self, tag: bytes) -> bool:
        """Return True if a sharing tag is configured on this node and active here."""
        offset = self.offset_by_sharing_tag.get(tag)
        if offset is None:
            return False
        return self.arena.u64(offset) & _SHARING_TAG_ACTIVE_BIT != 0

    def is_this_node_responsible_for_record(self, sharing_tag: bytes, owner_node_id: int) -> bool:
        """Return True if this node, rather than a peer, must act on a replicated record.

        An example is sending NAT keepalives for a binding. If the record's sharing tag is
        configured here, the node that is active for that tag is responsible. Otherwise the node
        with the ID `owner_node_id` is, or the anycast node that has adopted its duties.
        """
        offset = self.offset_by_sharing_tag.get(sharing_tag)
        if offset is None:
            return owner_node_id == self.local_node_id or self.has_adopted(owner_node_id)
        return self.arena.u64(offset) & _SHARING_TAG_ACTIVE_BIT != 0

    def has_adopted(self, node: int) -> bool:
        """Return True if `node` is a failed anycast peer for which this node acts."""
        for index in range(_MAX_ADOPTED_NODES):
            adopted = self.arena.u32(_ADOPTED_NODES_OFFSET + 4 * index)
            if adopted == 0 or adopted == node:
                return adopted != 0
        return False

    def set_adopted_nodes(self, nodes: Sequence[int]) -> bool:
        """Store the peers for which this node acts; return True if they have changed. Only the clusterer may call this.

        The other processes react as they do to a change of a sharing tag.
        """
        has_changed = False
        for index, node in enumerate([*nodes[:_MAX_ADOPTED_NODES], 0]):
            if self.arena.u32(_ADOPTED_NODES_OFFSET + 4 * index) != node:
                self.arena.put_u32(_ADOPTED_NODES_OFFSET + 4 * index, node)
                has_changed = True
        if has_changed:
            self.arena.add_u64(_SHARING_TAG_CHANGE_COUNT_OFFSET, 1)
        return has_changed

    def has_sharing_tag(self, tag: bytes) -> bool:
        """Return True if the sharing tag is configured on this node."""
        return tag in self.offset_by_sharing_tag

    def version_of_sharing_tag(self, tag: bytes) -> int:
        """Return a sharing tag's epoch, a number that increases whenever its state changes.

        Return 0 if the tag has never changed or is not configured.
        """
        offset = self.offset_by_sharing_tag.get(tag)
        return 0 if offset is None else self.arena.u64(offset) & _SHARING_TAG_STATE_VERSION_MASK

    def set_sharing_tag_state(self, tag: bytes, state_version: int, is_active: bool) -> None:
        """Set a sharing tag to active or backup. Only the clusterer may call this."""
        offset = self.offset_by_sharing_tag.get(tag)
        if offset is None or state_version > _SHARING_TAG_STATE_VERSION_MASK:
            raise ShmError(f"there is no sharing tag {tag!r} with an epoch of {state_version}")
        state = state_version
        if is_active:
            state |= _SHARING_TAG_ACTIVE_BIT
        self.arena.put_u64(offset, state)
        self.arena.add_u64(_SHARING_TAG_CHANGE_COUNT_OFFSET, 1)

    def sharing_tag_change_count(self) -> int:
        """Return a counter that increases whenever a sharing tag changes."""
        return self.arena.u64(_SHARING_TAG_CHANGE_COUNT_OFFSET)

    def lease_deadline_ms(self) -> int:
        """Return the monotonic time until which no peer can have taken over this node's leases or its anycast calls.

        Return 0 if the node has neither.
        """
        deadline_ms: int = self.arena.u64(_LEASE_DEADLINE_OFFSET)
        return deadline_ms

    def set_lease_deadline_ms(self, deadline_ms: int) -> None:
        """Store the result of `lease_deadline_ms`. Only the clusterer may call this."""
        self.arena.put_u64(_LEASE_DEADLINE_OFFSET, deadline_ms)

    # -- expiry horizon ----------------------------------------------------------------------------

    def expiry_cutoffs(self, sharing_tag: bytes = b"") -> tuple[int, int, int]:
        """Return the limits for removing expired records and tombstones from a replicated table.

        The result is (node ID, grace period in seconds, tombstone cutoff). Records created by that
        node expire on time. All other records are kept for the grace period after they expire,
        because their expiry times refer to another node's clock. Tombstones (markers of deleted
        records) with a version below the cutoff can be dropped.

        The node ID is normally this node's. If `sharing_tag` names a sharing tag, all records are
        treated alike instead. On the tag's active node the grace period is 0, so all records expire
        on time. On a backup node the node ID is 0, so all records get the grace period.
        """
        local_node = self.local_node_id
        grace_s = self.arena.u64(_EXPIRY_GRACE_SECONDS_OFFSET)
        offset = self.offset_by_sharing_tag.get(sharing_tag)
        if offset is not None:
            if self.arena.u64(offset) & _SHARING_TAG_ACTIVE_BIT != 0:
                grace_s = 0
            else:
                local_node = 0
        return local_node, grace_s, self.arena.u64(_TOMBSTONE_CUTOFF_OFFSET)

    def replication_watermark(self) -> int:
        """Return the record version below which every change has reached all cluster nodes.

        No replication frame with an older change is still in transit.
        """
        return self.arena.u64(_REPLICATION_WATERMARK_OFFSET)

    def set_expiry_cutoffs(self, tombstone_cutoff: int, replicated_version: int, grace_s: int) -> None:
        """Store the limits by which all processes decide when to delete replicated records.

        Tombstones with versions below `tombstone_cutoff` can be dropped. All nodes have every
        change with a version below `replicated_version`. Records from other nodes are kept for
        `grace_s` seconds after they expire. Only the clusterer may call this.
        """
        self.arena.put_u64(_TOMBSTONE_CUTOFF_OFFSET, tombstone_cutoff)
        self.arena.put_u64(_REPLICATION_WATERMARK_OFFSET, replicated_version)
        self.arena.put_u64(_EXPIRY_GRACE_SECONDS_OFFSET, grace_s)

    # -- clusterer status --------------------------------------------------------------------------

    def is_synced(self, cluster: int) -> bool:
        """Return True if this node has all the data of the reachable nodes in a cluster."""
        offset = self.offset_by_cluster_id.get(cluster)
        return offset is not None and self.arena.u64(offset) & _CLUSTER_SYNCED_BIT != 0

    def set_node_in_sync_with_cluster(self, cluster_id: int, is_in_sync: bool) -> None:
        """Publish whether this node is in sync with a cluster. Only the clusterer may call this."""
        offset = self.offset_by_cluster_id.get(cluster_id)
        if offset is None:
            raise ShmError(f"there is no cluster {cluster_id}")
        state = cluster_id
        if is_in_sync:
            state |= _CLUSTER_SYNCED_BIT
        self.arena.put_u64(offset, state)

    def peer_sync_state(self) -> int:
        """Return whether this node may be missing a peer's dialog updates, as a `PEERS_*` constant.

        - `PEERS_IN_SYNC`: no updates are missing, or the wait for them has timed out.
        - `PEERS_RESYNC_PENDING`: a peer is unreachable or has just reconnected.
        - `PEERS_HEARTBEAT_LATE`: a peer may be about to count as unreachable.
        """
        state: int = self.arena.u64(_PEER_SYNC_STATE_OFFSET)
        return state

    def set_peer_sync_state(self, state: int) -> None:
        """Tell the other processes whether this node may be missing a peer's dialog updates.

        `state` is one of the `PEERS_*` constants. Only the clusterer process may call this.
        """
        self.arena.put_u64(_PEER_SYNC_STATE_OFFSET, state)

    def clusterer_instance_id(self) -> int:
        """Return the ID of the latest run of the clusterer process. It changes whenever that process restarts.

        Return 0 if the clusterer has not been started since the supervisor started.
        """
        return self.arena.u64(_CLUSTERER_RUN_ID_OFFSET)

    def set_clusterer_instance_id(self, instance_id: int) -> None:
        """Store the ID of the current run of the clusterer process.

        Only the clusterer may call this.
        """
        self.arena.put_u64(_CLUSTERER_RUN_ID_OFFSET, instance_id)
