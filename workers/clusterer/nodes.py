"""The cluster node list, from the configuration or from OpenSIPS' `clusterer` table."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from proxy.cluster.cluster import Cluster
from proxy.cluster.link import PeerLink
from proxy.cluster.membership import DEFAULT_NODE_PRIORITY
from proxy.limits import bounds
from workers.settings.cluster import parse_cluster_url
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint

_DEFAULT_PING_RETRIES: Final = 3  # the default, as in OpenSIPS' table
DB_ID_OF_NODE_NOT_IN_TABLE: Final = -1
_SEED_NODE_FLAG: Final = "seed"
_CLUSTERER_COLUMN_COUNT: Final = 10


class ClusterNode(NamedTuple):
    """The definition of one cluster member, which may be this node. It comes from the configuration
    or from a row of OpenSIPS' `clusterer` table.
    """

    cluster_id: int
    node_id: int
    url: Endpoint
    enabled: bool = True
    ping_retry_count: int = _DEFAULT_PING_RETRIES
    priority: int = DEFAULT_NODE_PRIORITY
    sip_addr: str = ""
    is_seed_node: bool = False
    description: str = ""
    db_id: int = DB_ID_OF_NODE_NOT_IN_TABLE


def configured_nodes(config: Config) -> list[ClusterNode]:
    """Return the cluster nodes defined in the configuration file."""
    nodes = []
    for member in config.cluster.clusters:
        assert config.cluster.bind is not None
        nodes.append(ClusterNode(member.id, config.node.id, config.cluster.bind, is_seed_node=member.seed))
        nodes += [ClusterNode(member.id, node, url) for node, url in member.peers.items()]
    return nodes


def parse_node_rows(rows: Iterable[list[str | None]]) -> tuple[list[ClusterNode], list[str]]:
    """Return the nodes in `clusterer` rows, and an error message for each invalid row."""
    nodes: dict[tuple[int, int], ClusterNode] = {}
    errors = []
    for row in rows:
        try:
            node = _node_from_row(row)
        except ValueError as error:
            errors.append(f"row {row[0] if row else '?'}: {error}")
        else:
            nodes[node.cluster_id, node.node_id] = node
    return list(nodes.values()), errors


def links_to_reachable_peers(clusters: Iterable[Cluster]) -> Collection[tuple[Cluster, PeerLink]]:
    """Return a (cluster, link) pair for each reachable peer node. The link is this node's
    connection state for that peer. A peer that is in several clusters appears only once.
    """
    link_by_peer = {
        peer: (cluster, link)
        for cluster in clusters
        for peer, link in cluster.link_by_peer.items()
        if link.next_hop_node_id
    }
    return link_by_peer.values()


def _node_from_row(row: list[str | None]) -> ClusterNode:
    if len(row) != _CLUSTERER_COLUMN_COUNT:
        raise ValueError("does not have the columns of the clusterer table")
    db_id, cluster, node = (_int_or_zero(item) for item in row[:3])
    state, retries, priority = (_int_or_zero(item) for item in row[4:7])
    if not (0 < cluster <= 65_535 and 0 < node <= bounds.MAX_NODE_ID):
        raise ValueError(f"has invalid cluster_id {cluster} or node_id {node}")
    if not 0 < retries <= 1_000:
        raise ValueError(f"has invalid no_ping_retries {retries}")
    return ClusterNode(
        cluster,
        node,
        parse_cluster_url(row[3]),
        enabled=state != 0,
        ping_retry_count=retries,
        priority=priority,
        sip_addr=row[7] or "",
        is_seed_node=_SEED_NODE_FLAG in (row[8] or "").replace(",", " ").split(),
        description=row[9] or "",
        db_id=db_id,
    )


def _int_or_zero(text: str | None) -> int:
    return int(text or 0)


def node_failure_timeout_ms(config: Config, local_node: ClusterNode) -> int:
    """Return how many milliseconds without a heartbeat make a peer count as down.

    If this node is defined in the `clusterer` table, the configured timeout is scaled by the
    `ping_retry_count` column of its row.
    """
    if local_node.db_id == DB_ID_OF_NODE_NOT_IN_TABLE:
        return config.cluster.silence_ms
    return config.cluster.silence_ms * local_node.ping_retry_count // _DEFAULT_PING_RETRIES
