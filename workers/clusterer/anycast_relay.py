"""Anycast: relaying of SIP messages to the node that has their transaction."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from proxy.cluster.messages import FrameKind
from proxy.constants import BRIDGED_LEG_ACTION_DUE_IPC_TYPE, LISTENER_ID_FOR_IPC_MESSAGES
from proxy.limits.counters import IPC_MESSAGES_LOST_TO_FULL_INBOX
from proxy.sip.scanner import datagram_call_id_hash
from workers.clusterer.failed_peers import find_successor
from workers.clusterer.nodes import links_to_reachable_peers
from workers.runtime.anycast_messages import (
    ANYCAST_BROADCAST_MESSAGE_TYPE,
    ANYCAST_DATAGRAM_MESSAGE_TYPE,
    AnycastDatagram,
    starts_transaction,
)
from workers.runtime.internal_messages import get_worker_inbox, worker_index_for_call
from workers.system.wakeups import wake_process_reading_inbox

if TYPE_CHECKING:
    from proxy.cluster.cluster import Cluster
    from proxy.cluster.frames import ClusterFrame
    from proxy.cluster.link import PeerLink
    from workers.runtime.child import ChildProcessContext

_MAX_REMEMBERED_REQUESTS: Final = 1_000
_MAX_PASSES_PER_PEER: Final = 4  # retransmissions count too
_CALL_DUE_PREFIX: Final = bytes((BRIDGED_LEG_ACTION_DUE_IPC_TYPE,))  # no SIP message starts with it


class AnycastForwarder:
    """Relays SIP messages between this node's workers and peers with the same anycast address."""

    def __init__(self, process_context: ChildProcessContext, clusters: dict[int, Cluster]) -> None:
        self._process_context = process_context
        self._clusters_by_id = clusters
        self._counters = process_context.tables.process_table.counters(process_context.process_table_row)
        # hashes, so that two nodes that stop together do not pass a request back and forth
        self._requests_passed_on: deque[int] = deque(maxlen=_MAX_REMEMBERED_REQUESTS)

    def register_frame_handlers(self, cluster: Cluster) -> None:
        """Register the handlers for the SIP messages that a cluster's peers relay."""
        cluster.register_frame_handler(FrameKind.ANYCAST_HANDOVER, self._on_relayed_frame)
        cluster.register_frame_handler(FrameKind.ANYCAST_DATAGRAM_COPY, self._on_broadcast_sip_message)
        cluster.register_frame_handler(FrameKind.ANYCAST_CALL_DUE, self._on_call_due)

    def _on_call_due(self, _link: PeerLink, frame: ClusterFrame, _now: int, _wall: int) -> None:
        message = _CALL_DUE_PREFIX + frame.body
        self._push_to_worker(self._find_owning_worker(message), LISTENER_ID_FOR_IPC_MESSAGES, b"", message)

    def _on_relayed_frame(self, _link: PeerLink, frame: ClusterFrame, _now: int, _wall: int) -> None:
        self._deliver_to_local_worker(AnycastDatagram.decode(frame.body))

    def _on_broadcast_sip_message(self, link: PeerLink, frame: ClusterFrame, _now: int, _wall: int) -> None:
        message = bytes((ANYCAST_BROADCAST_MESSAGE_TYPE,)) + link.peer_node_id.to_bytes(2, "little") + frame.body
        # any worker may receive its CANCEL or a retransmission
        if frame.body.startswith(b"INVITE "):
            worker_indexes = self._process_context.tables.worker_table.active_slots()
        else:
            worker_indexes = [self._find_owning_worker(frame.body)]
        for worker_index in worker_indexes:
            self._push_to_worker(worker_index, LISTENER_ID_FOR_IPC_MESSAGES, b"", message)

    def relay_to_peers(self, message: bytes) -> None:
        """Relay a SIP message from a local worker to the anycast node that it is addressed to, or
        to all peers if it is a broadcast. If the addressed node is unreachable, the node that acts
        for it handles the message instead.
        """
        if message[0] == ANYCAST_BROADCAST_MESSAGE_TYPE:
            kind, body = FrameKind.ANYCAST_DATAGRAM_COPY, message[1:]
            if body.startswith(_CALL_DUE_PREFIX):
                kind, body = FrameKind.ANYCAST_CALL_DUE, body[1:]
            for cluster, link in links_to_reachable_peers(self._clusters_by_id.values()):
                cluster.outbox.send_frame(link, kind, 0, body)
        elif message[0] == ANYCAST_DATAGRAM_MESSAGE_TYPE:
            self._send_to_node(int.from_bytes(message[1:3], "little"), message[3:])

    def _send_to_node(self, node: int, body: bytes) -> None:
        for cluster in self._clusters_by_id.values():
            link = cluster.link_by_peer.get(node)
            if link is not None and not link.next_hop_node_id:
                link = cluster.link_by_peer.get(find_successor(cluster))
            if link is not None and link.next_hop_node_id:
                cluster.outbox.send_frame(link, FrameKind.ANYCAST_HANDOVER, 0, body)
                return
        self._deliver_to_local_worker(AnycastDatagram.decode(body))

    def _deliver_to_local_worker(self, datagram: AnycastDatagram) -> None:
        if self._process_context.tables.worker_table.is_stopping and self._pass_to_running_peer(datagram):
            return
        # otherwise the nodes have different listeners
        if datagram.listener_index < len(self._process_context.listeners):
            self._push_to_worker(self._find_owning_worker(datagram.data), *datagram)

    def _pass_to_running_peer(self, datagram: AnycastDatagram) -> bool:
        """Send a request that this stopping node would reject with 503 to a peer; return False if it stays here."""
        cluster_id = self._process_context.config.cluster.id
        peers = links_to_reachable_peers(x for number, x in self._clusters_by_id.items() if number == cluster_id)
        attempts = self._requests_passed_on.count(hash(datagram))
        if not starts_transaction(datagram.data) or attempts >= _MAX_PASSES_PER_PEER * len(peers):
            return False
        self._requests_passed_on.append(hash(datagram))
        cluster, link = list(peers)[attempts % len(peers)]
        cluster.outbox.send_frame(link, FrameKind.ANYCAST_HANDOVER, 0, datagram.encode())
        return True

    def _find_owning_worker(self, data: bytes) -> int:
        return worker_index_for_call(self._process_context, datagram_call_id_hash(data))

    def _push_to_worker(self, worker_index: int, listener: int, sockaddr: bytes, data: bytes) -> None:
        """Put a SIP message into a worker's inbox, or drop the message if the inbox is full."""
        inbox = get_worker_inbox(self._process_context, worker_index)
        if inbox.push(listener, sockaddr, 0, data):
            wake_process_reading_inbox(inbox, self._process_context.inbox_eventfds[worker_index])
        else:
            self._counters.add(IPC_MESSAGES_LOST_TO_FULL_INBOX)
