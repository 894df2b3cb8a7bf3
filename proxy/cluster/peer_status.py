"""Human-readable replication status of a peer: up to date, behind or unreachable."""

from __future__ import annotations

from collections import Counter
from typing import Final

from proxy.cluster.backlog import ReplicationBacklog
from proxy.cluster.cluster import Cluster
from proxy.cluster.link import PeerLink
from proxy.cluster.membership import NEVER_SEEN
from proxy.shm import table_ids

UP_TO_DATE_TEXT: Final = "has everything"
LAGGING_AFTER_MS: Final = 1_000  # below this delay a change counts as in flight, not late
STALLED_AFTER_MS: Final = 5_000
MAX_ITEMIZED_CHANGES: Final = 1_000  # up to this many missing changes are broken down by table
RECORD_NOUN_BY_TABLE: Final = {
    table_ids.LOCATION: "contact",
    table_ids.DIALOGS: "call",
    table_ids.GATEWAY_STATES: "gateway",
    table_ids.SUBSCRIPTIONS: "subscription",
    table_ids.STORED_REQUESTS: "waiting call",
    table_ids.SCRIPT_TABLES: "table value",
}


def describe_peer_status(cluster: Cluster, link: PeerLink, now: int) -> str:
    """Return a short description of a peer's replication status for operators."""
    membership, sending = cluster.membership, link.sender
    peer = membership.peers[link.peer]
    if not membership.is_peer_enabled(link.peer):
        return "switched off"
    if not link.next_hop or link.is_unresponsive:
        return _describe_unreachable(
            peer.last_seen_at, membership.is_peer_alive(link.peer, now), now
        )
    if link.stall_reason:
        return link.stall_reason
    quiet_ms = sending.ack_wait_ms(now)
    if quiet_ms >= LAGGING_AFTER_MS or sending.frames_in_flight >= sending.max_frames_in_flight:
        lacks = describe_missing_changes(cluster.replication.backlog, sending.acked_position)
        if quiet_ms < STALLED_AFTER_MS:
            return f"{lacks} behind, catching up"
        return f"{lacks} behind, stalled for {quiet_ms // 1_000} s"
    is_synced = peer.last_heartbeat is None or peer.last_heartbeat.has_baseline
    return (
        UP_TO_DATE_TEXT
        if sending.is_started and sending.is_peer_synced and is_synced
        else "compares, catching up"
    )


def _describe_unreachable(last_seen_at: int, is_alive: bool, now: int) -> str:
    if is_alive:
        return "does not receive this node's heartbeats"
    return (
        "silent" if last_seen_at == NEVER_SEEN else f"silent for {(now - last_seen_at) // 1_000} s"
    )


def describe_missing_changes(backlog: ReplicationBacklog, position: int) -> str:
    """Return a text for operators about the changes that a peer has not yet received.

    `position` is how far the peer has got in the replication backlog. The text gives counts per
    table, such as "2 contacts, 1 call", or only a total if there are many changes.
    """
    count = backlog.head_position - position
    if count > MAX_ITEMIZED_CHANGES or position < backlog.oldest_position:
        return f"{count} changes"
    kinds = Counter(table for table, _ in {*backlog.changes_since(position, count)})
    return ", ".join(
        f"{number} {RECORD_NOUN_BY_TABLE.get(table, 'record')}{'s' if number > 1 else ''}"
        for table, number in sorted(kinds.items())
    )
