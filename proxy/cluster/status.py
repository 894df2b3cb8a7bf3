"""Cluster status reports, in the format of OpenSIPS' MI commands where one exists."""

from __future__ import annotations

from proxy.cluster.cluster import Cluster
from proxy.cluster.link import PeerLink, ReplicationLinkState
from proxy.cluster.peer_status import describe_peer_status

StatusDict = dict[str, object]


def link_state(cluster: Cluster, link: PeerLink, now: int) -> str:
    """Return OpenSIPS' name for the state of a link: Up, Probe or Down."""
    if link.next_hop_node_id:
        return "Up"
    return "Probe" if cluster.membership.is_peer_alive(link.peer_node_id, now) else "Down"


def peer_links_report(cluster: Cluster, now: int) -> StatusDict:
    """Return one cluster's entry in the output of the `clusterer_list` command.

    It lists the link state of each peer, but not this node.
    """
    return {
        "cluster_id": cluster.settings.cluster,
        "Nodes": [
            {
                "node_id": peer,
                "link_state": link_state(cluster, link, now),
                "state": "enabled" if cluster.membership.is_peer_enabled(peer) else "disabled",
                "next_hop": str(link.next_hop_node_id) if link.next_hop_node_id else "none",
            }
            for peer, link in cluster.link_by_peer.items()
        ],
    }


def node_neighbours_report(cluster: Cluster, now: int) -> StatusDict:
    """Return one cluster's entry in the output of the `clusterer_list_topology` command.

    It lists every node, starting with this one, and the nodes to which each has a two-way link.
    """
    nodes: list[StatusDict] = [
        {
            "node_id": cluster.settings.node,
            "Neighbours": [node for node, is_two_way in cluster.membership.list_live_peers(now) if is_two_way],
        }
    ]
    for peer, peer_state in cluster.membership.peers.items():
        neighbours = (
            peer_state.last_heartbeat.live_peers
            if peer_state.last_heartbeat and cluster.membership.is_peer_alive(peer, now)
            else ()
        )
        nodes.append({"node_id": peer, "Neighbours": [node for node, is_two_way in neighbours if is_two_way]})
    return {"cluster_id": cluster.settings.cluster, "Nodes": nodes}


def replicated_tables_report(cluster: Cluster) -> StatusDict:
    """Return one cluster's entry in the output of the `clusterer_list_cap` command.

    The entry lists each replicated table (a "capability" in OpenSIPS), whether it is synced and
    whether it is enabled.
    """
    synced = cluster.anti_entropy.is_synced()
    return {
        "cluster_id": cluster.settings.cluster,
        "Capabilities": [
            {
                "name": cluster.settings.table_names.get(table, str(table)),
                "state": "Ok" if synced else "not synced",
                "enabled": "no" if table in cluster.replication.disabled_tables else "yes",
            }
            for table in cluster.settings.all_replicated_table_ids
            if table not in cluster.replication.tables_unsupported_by_peers
        ],
    }


def sharing_tags_report(cluster: Cluster) -> list[StatusDict]:
    """Return each sharing tag's state (active or backup) for the `clusterer_list_shtags` command."""
    return [
        {"Tag": name, "Cluster": cluster.settings.cluster, "State": cluster.sharing_tags.state(name)}
        for name in cluster.sharing_tags.names
    ]


def cluster_status(cluster: Cluster, now: int) -> StatusDict:
    """Return a report for operators on this node's replication state in one cluster.

    It says whether the node is synced and why, how far each peer lags, and when the last snapshot
    was received.
    """
    replication, links = cluster.replication, cluster.link_by_peer
    last_snapshot = dict(cluster.anti_entropy.last_snapshot_summary)
    if last_snapshot:
        last_snapshot["seconds_ago"] = (now - last_snapshot.pop("at")) // 1000
    return {
        "cluster_id": cluster.settings.cluster,
        "node_id": cluster.settings.node,
        "enabled": cluster.enabled,
        "synced": cluster.anti_entropy.is_synced(),
        "why": cluster.anti_entropy.describe_sync_state(),
        "nodes": {f"node {peer}": describe_peer_status(cluster, link, now) for peer, link in links.items()},
        "records": replication.checksums_of_records.live_record_count,
        "tombstones": replication.checksums_of_records.tombstone_record_count,
        "digest": f"{replication.checksums_of_records.root_digest:016x}",
        "last_repair": last_snapshot,
        "frames": dict(sorted(cluster.outbox.counters.items())),
        "peers": [_peer_status(cluster, link, now) for link in links.values()],
    }


def _peer_status(cluster: Cluster, link: PeerLink, now: int) -> StatusDict:
    peer_state = cluster.membership.peers[link.peer_node_id]
    receiver = link.receiver
    sender = link.sender
    peer_position = peer_state.last_heartbeat.change_stream_end_position if peer_state.last_heartbeat else 0
    return {
        "node_id": link.peer_node_id,
        "state": receiver.state.name.lower(),
        "next_hop": link.next_hop_node_id,
        "heard_ms_ago": now - peer_state.last_seen_at if peer_state.last_heartbeat else None,
        "clock_offset_ms": peer_state.clock_offset_ms,
        # The peer's changes not yet applied here, and local changes that it has not acknowledged.
        "behind": max(0, peer_position - receiver.applied_change_position)
        if receiver.state > ReplicationLinkState.DOWN
        else None,
        "it_is_behind": cluster.replication.backlog_of_local_changes.next_change_position
        - sender.acked_backlog_position
        if sender.is_sending_changes
        else None,
        "lag_ms": sender.time_waiting_for_ack_ms(now),
        "equal_ms_ago": now - link.checksums_matched_at if link.checksums_matched_at >= 0 else None,
        "trouble": link.replication_stall_reason,
    }
