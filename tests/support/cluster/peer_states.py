"""Publishes what a clusterer would, for tests of call logic without one."""

from __future__ import annotations

from typing import Final

from proxy.shm.shared_cluster_state import PEERS_RESYNC_PENDING, SharedClusterState
from proxy.shm.verdicts import PublishedVerdict, Verdict, write_verdict

NODE_ISOLATED: Final = 2  # a peer is unreachable, and nothing else arrives either


def set_peer_state(cluster: SharedClusterState, state: int) -> None:
    """Publish a `PEERS_*` constant or `NODE_ISOLATED`, with the verdicts of a node that has no further evidence."""
    verdict = {NODE_ISOLATED: Verdict.ISOLATED, PEERS_RESYNC_PENDING: Verdict.CONTESTED}.get(state, Verdict.SOLE)
    cluster.set_peer_sync_state(PEERS_RESYNC_PENDING if state == NODE_ISOLATED else state)
    for tag in ("", *cluster.sharing_tags):
        write_verdict(cluster, tag, PublishedVerdict(verdict))
