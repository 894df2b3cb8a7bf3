"""The shared files in which the clusterer publishes its state; recreated at every start."""

from __future__ import annotations

from typing import Final

from proxy.shm.arena import Arena
from proxy.shm.cluster_page import ClusterPage
from proxy.shm.page import SharedPage
from workers.settings.cluster import DEFAULT_TIMING
from workers.settings.sections import Config
from workers.tables.opening import OpenContext, SharedFile, inherit_as

CLUSTER_STATE_FILE: Final = "cluster.state"
CLUSTER_STATUS_FILE: Final = "cluster.status"
STATUS_BYTES: Final = 1 << 20  # enough for all peers of all clusters; unused space costs nothing


def _open_cluster_page(opening: OpenContext) -> ClusterPage | None:
    """Create the cluster state page with all sharing tags in backup; None without a cluster."""
    node, cluster = opening.config.node.id, opening.config.cluster
    if not cluster.is_used:
        return None
    # Until the clocks have been compared, assume the maximum allowed skew.
    grace_s = DEFAULT_TIMING.grace_s + 2 * cluster.max_clock_lead_seconds
    path = opening.fresh_path(CLUSTER_STATE_FILE)
    return ClusterPage.create(path, node, cluster.tag_names, cluster.cluster_ids, grace_s)


def inherit_cluster_page(arena: Arena, config: Config) -> ClusterPage:
    """Return the cluster state page in a mapping inherited from a running node."""
    cluster = config.cluster
    return ClusterPage.from_arena(arena, config.node.id, cluster.tag_names, cluster.cluster_ids)


def _open_cluster_status(opening: OpenContext) -> SharedPage | None:
    """Create the page for the clusterer's status report; None without a cluster."""
    if not opening.config.cluster.is_used:
        return None
    return SharedPage.create(opening.fresh_path(CLUSTER_STATUS_FILE), STATUS_BYTES)


FILES: Final = (
    SharedFile("cluster", CLUSTER_STATE_FILE, _open_cluster_page, inherit_cluster_page),
    SharedFile("cluster_status", CLUSTER_STATUS_FILE, _open_cluster_status, inherit_as(SharedPage)),
)
