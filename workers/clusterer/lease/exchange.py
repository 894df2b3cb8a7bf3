"""The LEASE frames between this node and the peers of one cluster."""

from __future__ import annotations

from collections.abc import Callable

from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import ClusterFrame
from proxy.cluster.lease.messages import AddressProbe, LeaseMessage, LeaseRole
from proxy.cluster.lease.timing import NEVER, RENEWAL_INTERVAL_MS, RETRY_INTERVAL_MS
from proxy.cluster.lease.voters import PeerVoter
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind


class LeaseExchange:
    """Receives the peers' messages, and sends this node's: periodically, after a change, and in response to a claim."""

    def __init__(self, cluster: Cluster, on_message: Callable[[], None]) -> None:
        self.cluster, self._on_message = cluster, on_message
        self.peers: dict[int, PeerVoter] = {}
        self._awaiting_response: set[int] = set()
        self._sent_state: object = None
        self._next_send_at = NEVER
        cluster.register_frame_handler(FrameKind.LEASE, self._on_frame)

    def update_peers(self) -> None:
        """Follow the cluster's node list."""
        links = self.cluster.link_by_peer
        if links.keys() != self.peers.keys():
            for node in self.peers.keys() - links.keys():
                del self.peers[node]
            self.peers.update({node: PeerVoter(node) for node in links if node not in self.peers})

    def send(self, now: int, message: LeaseMessage) -> int:
        """Send this node's message to the peers that should get it now. Return when the next one is due."""
        claims = [(x.role, x.vote, x.link.reach, x.link.address & AddressProbe.MISSED) for x in message.claims.values()]
        state = claims, message.is_available
        is_news = state != self._sent_state or now >= self._next_send_at
        for node, peer in self.peers.items():
            if is_news or node in self._awaiting_response:
                echo = 0 if peer.message is None else peer.message.sent_at
                body = message._replace(echoed_sent_at=echo, is_response=not is_news).encode()
                self.cluster.outbox.send_lease_frame(node, body)
        if is_news:
            self._sent_state, self._next_send_at = state, now + RENEWAL_INTERVAL_MS
        elif self._awaiting_response == self.peers.keys() and not _has_claim(message):
            self._next_send_at = now + RENEWAL_INTERVAL_MS + RETRY_INTERVAL_MS  # the holder sets the pace
        self._awaiting_response.clear()
        return self._next_send_at

    def _on_frame(self, link: PeerLink, frame: ClusterFrame, now: int, _wall: int) -> None:
        message, node = LeaseMessage.decode(frame.body), link.peer_node_id
        peer = self.peers.setdefault(node, PeerVoter(node))
        if not message.is_response and (_has_claim(message) or not peer.is_in_contact(now)):
            self._awaiting_response.add(node)
        peer.on_message(message, now)
        self._on_message()


def _has_claim(message: LeaseMessage) -> bool:
    return any(claim.role >= LeaseRole.REQUESTING for claim in message.claims.values())
