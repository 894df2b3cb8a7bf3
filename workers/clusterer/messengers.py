"""Relaying of messages between this node's processes and their counterparts on peers."""

from __future__ import annotations

from collections import deque
from typing import Final

from proxy.cluster.cluster import Cluster
from proxy.cluster.frames import Frame
from proxy.cluster.link import Link
from proxy.cluster.messages import FrameKind
from proxy.limits.counters import EVENTS_LOST
from proxy.storage.queries import Kind, StorageQuery, encode_question
from workers.clusterer.nodes import ways
from workers.clusterer.topology import Topology
from workers.runtime.internal_messages import CLUSTERER, InternalMessage
from workers.runtime.storage_client import storage_mailbox

SHARED: Final = bytes((InternalMessage.ROWS,))
EVERYBODY: Final = 0
EVENT: Final = bytes((InternalMessage.EVENT,))
WAITING: Final = 10_000
AT_A_TIME: Final = 100  # events sent per call, because a socket drops what exceeds its queue


class RowMessenger:
    """Relays messages about provisioned rows between the storage processes of the nodes."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._shares = bool(topology.child.config.cluster.provisioned)
        topology.listeners.append(self._listen)

    def _listen(self, cluster: Cluster) -> None:
        if self._shares:
            cluster.let_answer(FrameKind.ROWS, self._hear)

    def _hear(self, link: Link, frame: Frame, _now: int, _wall: int) -> None:
        """Pass a ROWS frame to the storage process; if it is dropped, it is requested again."""
        question = StorageQuery(Kind.ROWS, CLUSTERER, link.peer, [frame.body])
        storage_mailbox(self._topology.child).put(encode_question(question))

    def send(self, message: bytes) -> bool:
        """Send a rows message to one peer or all; return False if it is of another kind."""
        if message[:1] != SHARED:
            return False
        node, body = int.from_bytes(message[1:3], "little"), message[3:]
        for cluster, link in ways(self._topology.clusters.values()):
            if node in (EVERYBODY, link.peer):
                cluster.wire.send(link, FrameKind.ROWS, 0, body)
        return True


class EventMessenger:
    """Relays history events between the nodes, so that the history survives a failover.

    Events wait in a bounded queue while no peer is reachable. A node that was down misses the
    events of that time.
    """

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._waiting: deque[bytes] = deque(maxlen=WAITING)
        self.is_behind = False  # more events are ready than were sent
        self._counters = topology.child.tables.slots.counters(topology.child.slot)
        topology.listeners.append(self._listen)

    def _listen(self, cluster: Cluster) -> None:
        cluster.let_answer(FrameKind.EVENT, self._hear)

    def _hear(self, _link: Link, frame: Frame, _now: int, _wall: int) -> None:
        events = self._topology.child.tables.events
        if events is not None:
            events.push(0, b"", 0, frame.body)

    def send(self, message: bytes) -> bool:
        """Queue a history event for all peers; return False if the message is of another kind."""
        if message[:1] != EVENT:
            return False
        if len(self._waiting) == WAITING:
            self._counters.add(EVENTS_LOST)
        self._waiting.append(message[1:])
        self.tick(1)
        return True

    def tick(self, most: int = AT_A_TIME) -> None:
        """Send up to `most` of the oldest queued events, if any peer is reachable."""
        others = ways(self._topology.clusters.values())
        self.is_behind = len(others) > 0 and len(self._waiting) > most
        for _ in range(min(most, len(self._waiting)) if others else 0):
            body = self._waiting.popleft()
            for cluster, link in others:
                cluster.wire.send(link, FrameKind.EVENT, 0, body)
