"""The shared files in which the clusterer publishes its state; recreated at every start."""

from __future__ import annotations

from typing import Final

from proxy.shm.arena import Arena
from proxy.shm.cluster_page import ClusterPage
from proxy.shm.page import Page
from workers.settings.cluster import PACE
from workers.settings.sections import Config
from workers.tables.opening import Opening, SharedFile, by

CLUSTER: Final = "cluster.state"
CLUSTER_STATUS: Final = "cluster.status"
STATUS_BYTES: Final = 1 << 20  # enough for all peers of all clusters; unused space costs nothing


def open_cluster_page(opening: Opening) -> ClusterPage | None:
    """Create the cluster state page with all sharing tags in backup; None without a cluster."""
    node, cluster = opening.config.node.id, opening.config.cluster
    if not cluster.is_used:
        return None
    # Until the clocks have been compared, assume the maximum allowed skew.
    grace_s = PACE.grace_s + 2 * cluster.max_clock_lead_seconds
    path = opening.anew(CLUSTER)
    return ClusterPage.create(path, node, cluster.tag_names, cluster.numbers, grace_s)


def find_cluster_page(arena: Arena, config: Config) -> ClusterPage:
    """Return the cluster state page in a mapping inherited from a running node."""
    cluster = config.cluster
    return ClusterPage.over(arena, config.node.id, cluster.tag_names, cluster.numbers)


def open_cluster_status(opening: Opening) -> Page | None:
    """Create the page for the clusterer's status report; None without a cluster."""
    if not opening.config.cluster.is_used:
        return None
    return Page.create(opening.anew(CLUSTER_STATUS), STATUS_BYTES)


FILES: Final = (
    SharedFile("cluster", CLUSTER, open_cluster_page, find_cluster_page),
    SharedFile("cluster_status", CLUSTER_STATUS, open_cluster_status, by(Page)),
)
