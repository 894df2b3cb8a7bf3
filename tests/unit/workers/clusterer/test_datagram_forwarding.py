"""Tests for forwarding a datagram to another node's worker, or back if that node is down."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.cluster.cluster_outbox import ClusterOutbox
from proxy.cluster.frames import decode_frame
from proxy.cluster.link import PeerLink
from proxy.cluster.settings import ClusterProtocolSettings
from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.limits import counters as counter_ids
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.process_table import ProcessTable
from proxy.sip.scanner import hash_call_id
from workers.clusterer.anycast_relay import AnycastForwarder
from workers.runtime.anycast_messages import (
    ANYCAST_BROADCAST_MESSAGE_TYPE,
    ANYCAST_DATAGRAM_MESSAGE_TYPE,
    AnycastDatagram,
)

OPTIONS = b"SIP/2.0 200 OK\r\nCall-ID: x\r\n\r\n"
SENDER = bytes(range(16))


class Node:
    """Fake environment of one node's `AnycastForwarder`; its second worker owns the call."""

    def __init__(self, number: int, peer: int) -> None:
        self.first, self.inbox = (InterProcessQueue.create(None, 4096), InterProcessQueue.create(None, 4096))
        self.slots = ProcessTable.create(None, 1, counter_ids.COUNTER_COUNT)
        self.eventfd = os.eventfd(0, os.EFD_NONBLOCK)
        worker_table = SimpleNamespace(draining_slots=list, active_slots=lambda: [0, 1], is_stopping=False)
        self.worker_table = worker_table
        shards = SimpleNamespace(owning_worker=lambda call: int(call == hash_call_id(b"x")))
        tables = SimpleNamespace(
            process_table=self.slots,
            worker_table=worker_table,
            worker_by_call_id_shard=shards,
            inboxes=[self.first, self.inbox],
        )
        context: Any = SimpleNamespace(
            tables=tables, process_table_row=0, listeners=["one"], inbox_eventfds=[-1, self.eventfd]
        )
        settings = ClusterProtocolSettings(node=number, cluster=1, peers=(peer,))
        self.link = PeerLink(peer, settings.timers, settings.send_window_frames)
        self.wire = ClusterOutbox(settings, 1)
        self.handlers: dict[int, Any] = {}
        cluster: Any = SimpleNamespace(
            link_by_peer={peer: self.link}, outbox=self.wire, register_frame_handler=self.handlers.__setitem__
        )
        cluster.settings, cluster.enabled = settings, True
        context.config = SimpleNamespace(cluster=SimpleNamespace(id=1))
        self.messenger = AnycastForwarder(context, {1: cluster})
        self.messenger.register_frame_handlers(cluster)

    def receive_frames(self, other: Node) -> None:
        """Receive the frames that `other` has sent."""
        for _, _, data in other.wire.frames_to_send:
            frame = decode_frame(data)
            self.handlers[frame.kind](self.link, frame, 0, 0)

    def close(self) -> None:
        os.close(self.eventfd)


@pytest.fixture
def nodes():  # type: ignore[no-untyped-def]
    pair = Node(0x301, 0x402), Node(0x402, 0x301)
    yield pair
    for node in pair:
        node.close()


def message(listener: int = 0) -> bytes:
    return bytes((ANYCAST_DATAGRAM_MESSAGE_TYPE,)) + b"\2\4" + AnycastDatagram(listener, SENDER, OPTIONS).encode()


def test_forwarded_datagram_reaches_worker_with_original_source(nodes):
    one, two = nodes
    one.messenger.relay_to_peers(message())
    assert one.inbox.pop_batch(9) == [(0, SENDER, 0, OPTIONS)], "handled locally while that node is unreachable"
    one.link.next_hop_node_id = 2
    one.messenger.relay_to_peers(message())
    assert one.inbox.is_empty
    two.inbox.request_wakeup()
    two.receive_frames(one)
    assert two.inbox.pop_batch(9) == [(0, SENDER, 0, OPTIONS)]
    assert os.eventfd_read(two.eventfd) == 1, "the worker is woken"


def test_stopping_node_passes_new_request_to_peer(nodes):
    one, two = nodes
    one.link.next_hop_node_id, one.worker_table.is_stopping = 2, True
    invite = b"INVITE sip:bob@example.com SIP/2.0\r\nCall-ID: x\r\n\r\n"
    addressed_to_itself = bytes((ANYCAST_DATAGRAM_MESSAGE_TYPE,)) + b"\1\3"
    one.messenger.relay_to_peers(addressed_to_itself + AnycastDatagram(0, SENDER, invite).encode())
    two.receive_frames(one)
    assert one.inbox.is_empty
    assert two.inbox.pop_batch(9) == [(0, SENDER, 0, invite)]


def test_copy_reaches_only_worker_of_other_node(nodes):
    one, two = nodes
    one.messenger.relay_to_peers(bytes((ANYCAST_BROADCAST_MESSAGE_TYPE,)) + OPTIONS)
    one.link.next_hop_node_id = 2
    one.messenger.relay_to_peers(bytes((ANYCAST_BROADCAST_MESSAGE_TYPE,)) + OPTIONS)
    two.receive_frames(one)
    copy = bytes((ANYCAST_BROADCAST_MESSAGE_TYPE,)) + b"\1\3" + OPTIONS
    assert two.inbox.pop_batch(9) == [(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, copy)]
    assert one.inbox.is_empty
    assert two.first.is_empty


def test_pending_invite_is_announced_to_all_workers(nodes):
    one, two = nodes
    invite = b"INVITE sip:bob@example.com SIP/2.0\r\nCall-ID: x\r\n\r\n"
    one.link.next_hop_node_id = 2
    one.messenger.relay_to_peers(bytes((ANYCAST_BROADCAST_MESSAGE_TYPE,)) + invite)
    two.receive_frames(one)
    copy = bytes((ANYCAST_BROADCAST_MESSAGE_TYPE,)) + b"\1\3" + invite
    assert two.first.pop_batch(9) == two.inbox.pop_batch(9) == [(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, copy)]


def test_undeliverable_datagram_is_dropped(nodes):
    one, _ = nodes
    one.messenger.relay_to_peers(message(listener=1))
    assert one.inbox.is_empty
    for _ in range(99):
        one.messenger.relay_to_peers(message())
    assert (
        one.slots.counter_total(counter_ids.SHM_COLUMN_BY_COUNTER_NAME["sipherd:inbox_full"])
        == 99 - len(one.inbox.pop_batch(99))
        > 0
    )
    one.messenger.relay_to_peers(b"\6{}")
