"""Human-readable replication status of a peer: up to date, behind or unreachable."""

from __future__ import annotations

from collections import Counter
from typing import Final

from proxy.cluster.backlog import Backlog
from proxy.cluster.cluster import Cluster
from proxy.cluster.link import Link
from proxy.cluster.membership import NEVER
from proxy.shm import table_ids

COMPLETE: Final = "has everything"
LATE_MS: Final = 1_000  # below this delay a change counts as in flight, not late
STUCK_MS: Final = 5_000
COUNTED: Final = 1_000  # up to this many missing changes are broken down by table
NOUNS: Final = {
    table_ids.LOCATION: "contact",
    table_ids.DIALOGS: "call",
    table_ids.DESTINATIONS: "gateway",
    table_ids.SUBSCRIPTIONS: "subscription",
    table_ids.WAKING: "waiting call",
    table_ids.SCRIPTS: "table value",
}


def standing(cluster: Cluster, link: Link, now: int) -> str:
    """Return a short description of a peer's replication status for operators."""
    membership, sending = cluster.membership, link.sending
    peer = membership.peers[link.peer]
    if not membership.is_enabled(link.peer):
        return "switched off"
    if not link.next_hop or link.is_mute:
        return _silence(peer.heard_at, membership.hears(link.peer, now), now)
    if link.trouble:
        return link.trouble
    quiet_ms = sending.waits_ms(now)
    if quiet_ms >= LATE_MS or sending.under_way >= sending.window:
        lacks = missing(cluster.replication.backlog, sending.acked)
        if quiet_ms < STUCK_MS:
            return f"{lacks} behind, catching up"
        return f"{lacks} behind, stalled for {quiet_ms // 1_000} s"
    is_synced = peer.beat is None or peer.beat.synced
    return COMPLETE if sending.started and sending.whole and is_synced else "compares, catching up"


def _silence(heard_at: int, is_heard: bool, now: int) -> str:
    if is_heard:
        return "does not receive this node's heartbeats"
    return "silent" if heard_at == NEVER else f"silent for {(now - heard_at) // 1_000} s"


def missing(backlog: Backlog, position: int) -> str:
    """Describe the changes since `position`: counts per table, or a total if there are many."""
    count = backlog.head - position
    if count > COUNTED or position < backlog.tail:
        return f"{count} changes"
    kinds = Counter(table for table, _ in {*backlog.since(position, count)})
    return ", ".join(
        f"{number} {NOUNS.get(table, 'record')}{'s' if number > 1 else ''}"
        for table, number in sorted(kinds.items())
    )
