"""The LEASE frames between this node and the peers of one cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import ClusterFrame
from proxy.cluster.lease.messages import AddressProbe, Claim, LeaseMessage, LeaseRole
from proxy.cluster.lease.timing import NEVER, RENEWAL_INTERVAL_MS, RETRY_INTERVAL_MS
from proxy.cluster.lease.voters import PeerVoter
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind

_OLD_VERSION_AFTER_MS: Final = 500  # of heartbeats without a LEASE frame
_LONGEST_HOLD_MS: Final = 1 << 47


class LeaseExchange:
    """Receives the peers' messages, and sends this node's: periodically, after a change, and in response to a claim."""

    def __init__(self, cluster: Cluster, on_message: Callable[[], None]) -> None:
        self.cluster, self._on_message = cluster, on_message
        self.peers: dict[int, PeerVoter] = {}
        self.old_peers: set[int] = set()  # those of a version without leases
        self._heartbeats_since: dict[int, tuple[int, int]] = {}  # the start epoch of a peer without frames, and a time
        self._lease_epochs: dict[int, int] = {}  # the start epoch of each peer's last frame
        self._awaiting_response: set[int] = set()
        self._sent_state: object = None
        self._next_send_at = NEVER
        cluster.register_frame_handler(FrameKind.LEASE, self._on_frame)

    def update_peers(self, now: int) -> None:
        """Follow the cluster's node list, and represent each peer of an earlier version by its heartbeats."""
        links = self.cluster.link_by_peer
        if links.keys() != self.peers.keys():
            for node in self.peers.keys() - links.keys():
                del self.peers[node]
            self.peers.update({node: PeerVoter(node) for node in links if node not in self.peers})
        self.old_peers = {node for node, link in links.items() if self._is_old_version(link)}
        for node in self.old_peers:
            self._read_heartbeat(self.peers[node], now)

    def send(self, now: int, message: LeaseMessage) -> int:
        """Send this node's message to the peers that should get it now. Return when the next one is due."""
        claims = [(x.role, x.vote, x.link.reach, x.link.address & AddressProbe.MISSED) for x in message.claims.values()]
        state = claims, message.is_available
        is_news = state != self._sent_state or now >= self._next_send_at
        for node, peer in self.peers.items():
            if node not in self.old_peers and (is_news or node in self._awaiting_response):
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
        self._lease_epochs[node] = frame.sender_start_epoch
        self._on_message()

    def _is_old_version(self, link: PeerLink) -> bool:
        """Return True if the peer's current process has sent heartbeats for a while, but never a LEASE frame."""
        node, epoch = link.peer_node_id, link.receiver.peer_start_epoch
        seen_at = self.cluster.membership.peers[node].last_seen_at
        if not epoch or self._lease_epochs.get(node) == epoch:
            return False
        if self._heartbeats_since.get(node, (0, 0))[0] != epoch:
            self._heartbeats_since[node] = epoch, seen_at
        return seen_at - self._heartbeats_since[node][1] >= _OLD_VERSION_AFTER_MS

    def _read_heartbeat(self, peer: PeerVoter, now: int) -> None:
        """Derive a message from the heartbeat of a peer that activates a tag whenever it gets the virtual IP.

        Such a peer never gives way, and never objects unless it is active.
        """
        cluster, seen_at = self.cluster, self.cluster.membership.peers[peer.node].last_seen_at
        if not cluster.membership.is_peer_alive(peer.node, now):
            return
        claims = {}
        for name in cluster.sharing_tags.names:
            tag = cluster.sharing_tags.get(name)
            holding = Claim(LeaseRole.HOLDING, 0, _LONGEST_HOLD_MS, tag.activation_epoch)
            claims[name] = holding if tag.active_node == peer.node else Claim(vote=cluster.settings.node)
        is_recent = now - seen_at < 2 * RENEWAL_INTERVAL_MS and cluster.membership.has_two_way_link(peer.node, now)
        peer.on_message(LeaseMessage(0, now if is_recent else 0, claims, has_lost_witness=True), now)
        peer.received_at = seen_at


def _has_claim(message: LeaseMessage) -> bool:
    return any(claim.role >= LeaseRole.REQUESTING for claim in message.claims.values())
