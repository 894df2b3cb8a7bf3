"""The queue of frames that a cluster node is about to send to its peers, and of cluster events to be logged."""

from __future__ import annotations

from collections import Counter
from zlib import crc32

from proxy.cluster.frames import ClusterFrame, encode_frame
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind
from proxy.cluster.settings import ClusterProtocolSettings

# channels: the data socket, and a separate one so that heartbeats are never delayed
DATA_SOCKET_ID = 0
HEARTBEAT_SOCKET_ID = 1
_MAX_QUEUED_LOG_EVENTS = 256


class ClusterOutbox:
    """The queue in which the I/O-free cluster code leaves frames to send and events to log. It also
    keeps the statistics counters for cluster frames.
    """

    def __init__(self, settings: ClusterProtocolSettings, node_start_epoch: int) -> None:
        self.settings = settings
        self.node_start_epoch = node_start_epoch
        self.frames_to_send: list[tuple[int, int, bytes]] = []  # next hop, channel, frame
        self.events_to_log: list[tuple[str, str]] = []
        self.counters: Counter[str] = Counter()

    def send_frame(self, link: PeerLink, kind: FrameKind, sequence: int, body: bytes, body_crc: int = -1) -> None:
        """Queue a cluster frame for the peer of `link`; drop it if there is no route to that peer.

        The meaning of `sequence` depends on the frame type `kind`. Pass `body_crc` if the body's
        CRC-32 is already known.
        """
        if link.next_hop_node_id:
            self._queue_frame(link.next_hop_node_id, DATA_SOCKET_ID, kind, link.peer_node_id, sequence, body, body_crc)

    def send_heartbeat(self, peers: tuple[int, ...], sequence: int, body: bytes) -> None:
        """Queue a heartbeat frame for each of the `peers`. It goes over the direct link and is not
        relayed by another node.
        """
        body_sum = crc32(body)
        for peer in peers:
            self._queue_frame(peer, HEARTBEAT_SOCKET_ID, FrameKind.HEARTBEAT, peer, sequence, body, body_sum)

    def send_lease_frame(self, peer: int, body: bytes) -> None:
        """Queue a LEASE frame, which takes the same direct path as a heartbeat."""
        self._queue_frame(peer, HEARTBEAT_SOCKET_ID, FrameKind.LEASE, peer, 0, body, -1)

    def send_shutdown_notice(self, peers: tuple[int, ...], body: bytes) -> None:
        """Queue a cluster BYE frame to every peer, announcing this node's shutdown."""
        for peer in peers:
            self._queue_frame(peer, HEARTBEAT_SOCKET_ID, FrameKind.BYE, peer, 0, body, -1)

    def queue_relayed_frame(self, frame: ClusterFrame) -> None:
        """Queue a frame for relaying between two nodes that have no direct link."""
        frame.relay_hop_count += 1
        self.frames_to_send.append((frame.destination_node_id, DATA_SOCKET_ID, encode_frame(frame)))
        self.counters["relayed"] += 1

    def _queue_frame(
        self, next_hop: int, channel: int, kind: FrameKind, peer: int, sequence: int, body: bytes, body_crc: int
    ) -> None:
        settings = self.settings
        frame = ClusterFrame(kind, settings.cluster, settings.node, peer, self.node_start_epoch, sequence, body)
        self.frames_to_send.append((next_hop, channel, encode_frame(frame, body_crc)))

    def log_event(self, event: str, detail: str) -> None:
        """Queue an event for the log, unless the event queue is full."""
        if len(self.events_to_log) < _MAX_QUEUED_LOG_EVENTS:
            self.events_to_log.append((event, detail))
