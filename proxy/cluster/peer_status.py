"""Human-readable replication status of a peer: up to date, behind or unreachable."""

from __future__ import annotations

from collections import Counter
from typing import Final

from proxy.cluster.backlog import ReplicationBacklog
from proxy.cluster.cluster import Cluster
from proxy.cluster.link import PeerLink
from proxy.cluster.membership import NEVER_SEEN_TIMESTAMP
from proxy.releases import describe_unsupported_version
from proxy.shm import table_ids

UP_TO_DATE_TEXT: Final = "has everything"
_LAG_WARNING_THRESHOLD_MS: Final = 1_000  # below this delay a change counts as in flight, not late
_REPLICATION_STALL_THRESHOLD_MS: Final = 5_000
# up to this many missing changes are broken down by table
_MAX_MISSING_CHANGES_SHOWN_BY_TABLE: Final = 1_000
_RECORD_DISPLAY_NAME_BY_TABLE: Final = {
    table_ids.LOCATION_TABLE_ID: "contact",
    table_ids.DIALOGS_TABLE_ID: "call",
    table_ids.GATEWAY_STATES_TABLE_ID: "gateway",
    table_ids.SUBSCRIPTIONS_TABLE_ID: "subscription",
    table_ids.STORED_REQUESTS_TABLE_ID: "waiting call",
    table_ids.SCRIPT_TABLES_TABLE_ID: "table value",
}


def describe_peer_status(cluster: Cluster, link: PeerLink, now: int) -> str:
    """Return a short description of a peer's replication status for operators."""
    membership, sender = cluster.membership, link.sender
    peer = membership.peers[link.peer_node_id]
    if not membership.is_peer_enabled(link.peer_node_id):
        return "switched off"
    if link.unsupported_version:
        return describe_unsupported_version(link.unsupported_version)
    if not link.next_hop_node_id or link.is_unresponsive:
        return _describe_unreachable_peer(peer.last_seen_at, membership.is_peer_alive(link.peer_node_id, now), now)
    if link.replication_stall_reason:
        return link.replication_stall_reason
    ack_wait_ms = sender.time_waiting_for_ack_ms(now)
    if ack_wait_ms >= _LAG_WARNING_THRESHOLD_MS or sender.frames_in_flight >= sender.max_frames_in_flight:
        missing_changes = describe_changes_peer_is_missing(
            cluster.replication.backlog_of_local_changes, sender.acked_backlog_position
        )
        if ack_wait_ms < _REPLICATION_STALL_THRESHOLD_MS:
            return f"{missing_changes} behind, catching up"
        return f"{missing_changes} behind, stalled for {ack_wait_ms // 1_000} s"
    is_synced = peer.last_heartbeat is None or peer.last_heartbeat.has_completed_initial_sync
    return (
        UP_TO_DATE_TEXT
        if sender.is_sending_changes and sender.is_peer_synced and is_synced
        else "compares, catching up"
    )


def _describe_unreachable_peer(last_seen_at: int, is_alive: bool, now: int) -> str:
    if is_alive:
        return "does not receive this node's heartbeats"
    return "silent" if last_seen_at == NEVER_SEEN_TIMESTAMP else f"silent for {(now - last_seen_at) // 1_000} s"


def describe_changes_peer_is_missing(backlog: ReplicationBacklog, peer_position: int) -> str:
    """Return a text for operators about the changes that a peer has not yet received.

    `peer_position` is how far the peer has got in the replication backlog. The text gives counts
    per table, such as "2 contacts, 1 call", or only a total if there are many changes.
    """
    count = backlog.next_change_position - peer_position
    if count > _MAX_MISSING_CHANGES_SHOWN_BY_TABLE or peer_position < backlog.oldest_change_position:
        return f"{count} changes"
    count_by_table = Counter(table for table, _ in {*backlog.changes_since(peer_position, count)})
    return ", ".join(
        f"{total} {_RECORD_DISPLAY_NAME_BY_TABLE.get(table, 'record')}{'s' * (total > 1)}"
        for table, total in sorted(count_by_table.items())
    )
