"""Relaying of messages between this node's processes and their counterparts on peers."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Final

from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import ClusterFrame
from proxy.cluster.link import PeerLink
from proxy.cluster.messages import FrameKind
from proxy.limits.counters import CALL_AND_REGISTRATION_EVENTS_LOST
from proxy.shm.history_codec import split_events
from proxy.storage.queries import QueryKind, StorageQuery, encode_storage_query
from workers.clusterer.nodes import links_to_reachable_peers
from workers.clusterer.topology import ClusterTopology
from workers.runtime.archiver_link import NO_CDRS_MESSAGE, send_to_archiver
from workers.runtime.internal_messages import CLUSTERER_PSEUDO_WORKER_INDEX, InternalMessage
from workers.runtime.storage_client import mailbox_for_storage_queries

_PROVISIONED_ROWS_MESSAGE_PREFIX: Final = bytes((InternalMessage.PROVISIONED_ROWS,))
_CDR_COPY_MESSAGE_PREFIX: Final = bytes((InternalMessage.CDR_COPY,))
BROADCAST_NODE_ID: Final = 0
_HISTORY_EVENT_MESSAGE_PREFIX: Final = bytes((InternalMessage.HISTORY_EVENT,))
_HISTORY_BATCH_MESSAGE_PREFIX: Final = bytes((InternalMessage.HISTORY_EVENT_BATCH,))
MAX_QUEUED_HISTORY_EVENTS: Final = 10_000
# events sent per call, because a socket drops what exceeds its queue
_HISTORY_EVENTS_PER_BATCH: Final = 100


def _send_to_peers(topology: ClusterTopology, node: int, kind: FrameKind, body: bytes) -> None:
    """Send a frame to one reachable peer, or to all if `node` is `BROADCAST_NODE_ID`."""
    for cluster, link in links_to_reachable_peers(topology.clusters.values()):
        if node in (BROADCAST_NODE_ID, link.peer_node_id):
            cluster.outbox.send_frame(link, kind, 0, body)


class DatabaseSyncRelay:
    """Relays provisioning replication messages between the storage processes of the nodes.

    The messages concern provisioned database rows, such as users, domains and gateways.
    """

    def __init__(self, topology: ClusterTopology) -> None:
        self._topology = topology
        self._is_row_replication_enabled = bool(topology.process_context.config.cluster.provisioned)
        topology.cluster_created_callbacks.append(self._register_handler)

    def _register_handler(self, cluster: Cluster) -> None:
        if self._is_row_replication_enabled:
            cluster.register_frame_handler(FrameKind.PROVISIONED_ROWS, self._on_rows_frame)

    def _on_rows_frame(self, link: PeerLink, frame: ClusterFrame, _now: int, _wall: int) -> None:
        """Pass a peer's message about provisioned database rows to this node's storage process.

        The message arrives in a PROVISIONED_ROWS frame. If it is dropped here, it is requested
        again later.
        """
        query = StorageQuery(
            QueryKind.PROVISIONING_SYNC_FROM_PEER, CLUSTERER_PSEUDO_WORKER_INDEX, link.peer_node_id, [frame.body]
        )
        mailbox_for_storage_queries(self._topology.process_context).put(encode_storage_query(query))

    def send(self, message: bytes) -> bool:
        """Send a provisioning replication message to one peer or to all peers.

        Return False if `message` is of another kind.
        """
        if message[:1] != _PROVISIONED_ROWS_MESSAGE_PREFIX:
            return False
        _send_to_peers(self._topology, int.from_bytes(message[1:3], "little"), FrameKind.PROVISIONED_ROWS, message[3:])
        return True


class CdrCopyRelay:
    """Relays messages between the archivers of the nodes, which repeat what is lost."""

    def __init__(self, topology: ClusterTopology) -> None:
        self._topology = topology
        topology.cluster_created_callbacks.append(
            lambda cluster: cluster.register_frame_handler(FrameKind.CDR_COPY, self._on_frame)
        )

    def _on_frame(self, link: PeerLink, frame: ClusterFrame, _now: int, _wall: int) -> None:
        config = self._topology.process_context.config
        if config.keeps_cdr_copies:
            with suppress(OSError):
                send_to_archiver(config.node.runtime_dir, link.peer_node_id, frame.body)
        elif not config.dialog.writes_cdr_file and frame.body != NO_CDRS_MESSAGE:
            _send_to_peers(self._topology, link.peer_node_id, FrameKind.CDR_COPY, NO_CDRS_MESSAGE)

    def send(self, message: bytes) -> bool:
        """Send the archiver's message to one peer or to all. Return False if `message` is of another kind."""
        if message[:1] != _CDR_COPY_MESSAGE_PREFIX:
            return False
        _send_to_peers(self._topology, int.from_bytes(message[1:3], "little"), FrameKind.CDR_COPY, message[3:])
        return True


class HistoryEventForwarder:
    """Relays history events between the nodes, so that the history survives a failover.

    Events wait in a bounded queue while no peer is reachable. A node that was down misses the
    events of that time.
    """

    def __init__(self, topology: ClusterTopology) -> None:
        self._topology = topology
        self._queued_events: deque[bytes] = deque(maxlen=MAX_QUEUED_HISTORY_EVENTS)
        self.has_backlog = False  # more events are ready than were sent
        self._counters = topology.process_context.tables.process_table.counters(
            topology.process_context.process_table_row
        )
        topology.cluster_created_callbacks.append(self._register_handler)

    def _register_handler(self, cluster: Cluster) -> None:
        cluster.register_frame_handler(FrameKind.HISTORY_EVENT, self._on_event_frame)
        cluster.register_frame_handler(FrameKind.HISTORY_EVENT_BATCH, self._on_event_batch_frame)

    def _on_event_frame(self, _link: PeerLink, frame: ClusterFrame, _now: int, _wall: int) -> None:
        self._queue_for_history([frame.body])

    def _on_event_batch_frame(self, _link: PeerLink, frame: ClusterFrame, _now: int, _wall: int) -> None:
        self._queue_for_history(split_events(frame.body))

    def _queue_for_history(self, bodies: list[bytes]) -> None:
        events = self._topology.process_context.tables.history_event_inbox
        if events is not None:
            for body in bodies:
                if not events.push(0, b"", 0, body):
                    self._counters.add(CALL_AND_REGISTRATION_EVENTS_LOST)

    def send(self, message: bytes) -> bool:
        """Queue history events for all peers; return False if the message is of another kind."""
        if message[:1] == _HISTORY_EVENT_MESSAGE_PREFIX:
            self._queue_for_peers([message[1:]])
        elif message[:1] != _HISTORY_BATCH_MESSAGE_PREFIX:
            return False
        elif not self._send_batch(message[1:]):
            self._queue_for_peers(split_events(message[1:]))
        return True

    def _send_batch(self, batch: bytes) -> bool:
        """Send several history events to the peers in one frame. Return False if no peer is reachable."""
        links = links_to_reachable_peers(self._topology.clusters.values())
        for cluster, link in links:
            cluster.outbox.send_frame(link, FrameKind.HISTORY_EVENT_BATCH, 0, batch)
        return bool(links)

    def _queue_for_peers(self, bodies: list[bytes]) -> None:
        if (overflow := len(self._queued_events) + len(bodies) - MAX_QUEUED_HISTORY_EVENTS) > 0:
            self._counters.add(CALL_AND_REGISTRATION_EVENTS_LOST, overflow)
        self._queued_events.extend(bodies)
        self.send_queued_events(len(bodies))

    def send_queued_events(self, limit: int = _HISTORY_EVENTS_PER_BATCH) -> None:
        """Send up to `limit` of the oldest queued history events to the peers, if any is reachable."""
        links = links_to_reachable_peers(self._topology.clusters.values())
        self.has_backlog = len(links) > 0 and len(self._queued_events) > limit
        for _ in range(min(limit, len(self._queued_events)) if links else 0):
            body = self._queued_events.popleft()
            for cluster, link in links:
                cluster.outbox.send_frame(link, FrameKind.HISTORY_EVENT, 0, body)
