"""Propagation of credential cache invalidations (`auth_drop`) to all other cluster nodes.

A removed user or an old password then stops working on every node. The body of a DROP_CREDENTIALS
frame is a `CacheInvalidationRequest` as a JSON array; later versions may append fields.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

import orjson

from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import ClusterFrame
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind
from proxy.errors import BadClusterFrame
from proxy.limits.bounds import MAX_AOR_BYTES
from workers.clusterer.nodes import links_to_reachable_peers
from workers.clusterer.topology import ClusterTopology
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.user_cache import CacheInvalidationRequest, apply_credential_invalidation
from workers.runtime.user_directory import request_directory_refresh
from workers.system.clocks import monotonic_ms

_INVALIDATION_MESSAGE_PREFIX: Final = bytes((InternalMessage.INVALIDATE_CREDENTIALS,))
_MAX_PENDING_INVALIDATIONS: Final = 10_000
# per retransmission round: the bus drops what its queue cannot hold
_RETRANSMIT_BATCH_SIZE: Final = 100


class _PendingInvalidation(NamedTuple):
    """A credential cache invalidation that some peers have not acknowledged yet."""

    peers: set[int]
    expires_at_ms: int


class CredentialCacheInvalidator:
    """Exchanges credential cache invalidations (`auth_drop`) with the other nodes.

    Each invalidation is retransmitted to a peer until the peer acknowledges it. Retransmission
    stops after `[auth] cache_ttl`, because the peer's cache entry has expired by then.
    """

    def __init__(self, topology: ClusterTopology) -> None:
        self._cluster_topology = topology
        self._pending_invalidations: dict[bytes, _PendingInvalidation] = {}
        # to recognise retransmissions
        self._recently_applied_invalidations: deque[bytes] = deque(maxlen=_RETRANSMIT_BATCH_SIZE)
        topology.cluster_created_callbacks.append(self._register_handlers)

    def _register_handlers(self, cluster: Cluster) -> None:
        cluster.register_frame_handler(FrameKind.DROP_CREDENTIALS, self._on_invalidation_frame)
        cluster.register_frame_handler(FrameKind.DROP_CREDENTIALS_ACK, self._on_ack)

    def send(self, message: bytes) -> bool:
        """Send a cache invalidation from the control process to all peers.

        Return False if `message` is of another kind.
        """
        if message[:1] != _INVALIDATION_MESSAGE_PREFIX:
            return False
        body, topology = message[1:], self._cluster_topology
        peers = {peer for cluster in topology.clusters.values() for peer in cluster.link_by_peer}
        if len(self._pending_invalidations) >= _MAX_PENDING_INVALIDATIONS:
            del self._pending_invalidations[next(iter(self._pending_invalidations))]
        expires_ms = monotonic_ms() + 1_000 * topology.process_context.config.auth.cache_ttl
        self._pending_invalidations[body] = _PendingInvalidation(peers, expires_ms)
        self._transmit(FrameKind.DROP_CREDENTIALS, body, peers)
        return True

    def retransmit_unacknowledged(self, now_ms: int) -> None:
        """Retransmit the oldest unacknowledged cache invalidations to the reachable peers."""
        sent = 0
        for body, pending in list(self._pending_invalidations.items()):
            if not pending.peers or now_ms >= pending.expires_at_ms:
                del self._pending_invalidations[body]
            elif sent < _RETRANSMIT_BATCH_SIZE:
                sent += self._transmit(FrameKind.DROP_CREDENTIALS, body, pending.peers)

    def _transmit(self, kind: FrameKind, body: bytes, peers: set[int]) -> int:
        """Send a cluster frame to each reachable node in `peers`, and return how many were reachable."""
        routes = [
            item
            for item in links_to_reachable_peers(self._cluster_topology.clusters.values())
            if item[1].peer_node_id in peers
        ]
        for cluster, link in routes:
            cluster.outbox.send_frame(link, kind, 0, body)
        return len(routes)

    def _on_invalidation_frame(self, link: PeerLink, frame: ClusterFrame, _now: int, _wall: int) -> None:
        if frame.body not in self._recently_applied_invalidations:
            context, request = self._cluster_topology.process_context, _decode_invalidation(frame.body)
            apply_credential_invalidation(context, request)
            if not request.table_to_reload:
                request_directory_refresh(context, [(request.user, request.realm)] if request.user else None)
            self._recently_applied_invalidations.append(frame.body)
        self._transmit(FrameKind.DROP_CREDENTIALS_ACK, frame.body, {link.peer_node_id})

    def _on_ack(self, link: PeerLink, frame: ClusterFrame, _now: int, _wall: int) -> None:
        if pending := self._pending_invalidations.get(frame.body):
            pending.peers.discard(link.peer_node_id)


def _decode_invalidation(body: bytes) -> CacheInvalidationRequest:
    """Parse the body of a DROP_CREDENTIALS frame; raise `BadClusterFrame` if it is malformed."""
    try:
        fields = orjson.loads(body)
    except orjson.JSONDecodeError:
        fields = None
    match fields:
        case [str(user), str(realm), bool(is_removed), int(issued_ms), *rest] if (
            0 <= issued_ms < 1_000 << 31 and len(user) + len(realm) <= MAX_AOR_BYTES
        ):
            table = rest[0] if rest and isinstance(rest[0], str) else ""
            return CacheInvalidationRequest(user, realm, is_removed, issued_ms, table)
    raise BadClusterFrame("malformed DROP_CREDENTIALS frame")
