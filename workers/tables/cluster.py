"""The shared files in which the clusterer publishes its state; recreated at every start."""

from __future__ import annotations

from typing import Final

from proxy.shm.arena import Arena
from proxy.shm.shared_byte_string import SharedByteString
from proxy.shm.shared_cluster_state import SharedClusterState
from workers.settings.cluster import DEFAULT_CLUSTER_TIMERS
from workers.settings.sections import Config
from workers.tables.file_specs import SharedFileSpec, TableSetupContext, make_reopen_function_for_upgrade

_CLUSTER_STATE_FILE: Final = "cluster.state"
_CLUSTER_STATUS_FILE: Final = "cluster.status"
# enough for all peers of all clusters; unused space costs nothing
CLUSTER_STATUS_BYTES: Final = 1 << 20


def _create_tag_and_sync_state_file(context: TableSetupContext) -> SharedClusterState | None:
    """Create the shared file that holds this node's sharing tag states and replication sync state.

    All sharing tags start as backup. Return None if clustering is off.
    """
    node, cluster = context.config.node.id, context.config.cluster
    if not cluster.is_clustering_enabled:
        return None
    # Until the clocks have been compared, assume the maximum allowed skew.
    grace_s = DEFAULT_CLUSTER_TIMERS.replica_expiry_grace_s + 2 * cluster.max_clock_lead_seconds
    path = context.delete_old_file_and_get_path(_CLUSTER_STATE_FILE)
    return SharedClusterState.create(path, node, cluster.sharing_tag_names, cluster.cluster_ids, grace_s)


def reopen_cluster_state_after_upgrade(arena: Arena, config: Config) -> SharedClusterState:
    """Open the running server's shared cluster state during an in-place upgrade.

    `arena` is the inherited memory mapping of its file.
    """
    cluster = config.cluster
    return SharedClusterState.from_shared_memory(arena, config.node.id, cluster.sharing_tag_names, cluster.cluster_ids)


def _create_status_report_file(context: TableSetupContext) -> SharedByteString | None:
    """Create the shared file for the clusterer's status report; None if clustering is off."""
    if not context.config.cluster.is_clustering_enabled:
        return None
    return SharedByteString.create(context.delete_old_file_and_get_path(_CLUSTER_STATUS_FILE), CLUSTER_STATUS_BYTES)


SHARED_FILE_SPECS: Final = (
    SharedFileSpec(
        "cluster_state", _CLUSTER_STATE_FILE, _create_tag_and_sync_state_file, reopen_cluster_state_after_upgrade
    ),
    SharedFileSpec(
        "cluster_status",
        _CLUSTER_STATUS_FILE,
        _create_status_report_file,
        make_reopen_function_for_upgrade(SharedByteString),
    ),
)
