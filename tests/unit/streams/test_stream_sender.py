"""Sending from a worker to a connection, and the fallback once it has closed."""

from __future__ import annotations

import os
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP, WS
from proxy.shm import layout
from proxy.shm.flows import STREAMS_PROCESS_STATE_ACCEPTING, STREAMS_PROCESS_STATE_STOPPED, FlowTable, FlowTables
from proxy.shm.history import EventKind, HistoryEvent
from proxy.sip.address import Address, address_with_transport, parse_address
from proxy.transaction.layer import QueuedOutgoingDatagram
from tests.support.calls.world import World
from tests.support.shm.processes import spawn, wait
from tests.support.streams.loop_harness import Workers
from tests.support.workers.child_fixtures import is_readable
from tests.support.workers.log_capture import log
from tests.support.workers.transaction_user import Caller
from workers.runtime.mailbox import IpcMailbox
from workers.udp.stream_sender import StreamSender, on_request_send_failed

HEADERS = (
    b"Via: SIP/2.0/TCP phone.test:5070;branch=z9hG4bK1;rport=40001;received=192.0.2.9\r\n"
    b"From: <sip:a@b>;tag=1\r\nTo: <sip:a@b>;tag=2\r\nCall-ID: 1\r\nCSeq: 1 INVITE\r\n"
    b"Content-Length: 0\r\n\r\n"
)
RESPONSE = b"SIP/2.0 200 OK\r\n" + HEADERS
REQUEST = b"INVITE sip:a@b SIP/2.0\r\n" + HEADERS


class SenderSetup:
    """A `StreamSender` with one open connection from 192.0.2.9:40001."""

    def __init__(self, transport: int) -> None:
        self.flows = FlowTable.create(0, 7)
        self.flows.reset()
        self.mailbox = IpcMailbox.open(1 << 16)
        streams: Any = SimpleNamespace(flow_tables=FlowTables([self.flows]), outgoing_message_queues=[self.mailbox])
        self.sender = StreamSender(streams)
        phone = parse_address(b"192.0.2.9", 40_001)
        flow = self.flows.add_connection(0, FIRST_STREAM_LISTENER_ID, transport, False, 0, phone.sockaddr)
        self.address = address_with_transport(phone, transport, flow)

    def destination_of(self, data: bytes) -> Address | None:
        failed: list[QueuedOutgoingDatagram] = []
        self.sender.send_requests([(data, self.address, FIRST_STREAM_LISTENER_ID, None)], failed)
        self.sender.send_responses(failed)
        if failed:
            return None
        ((listener, sockaddr, _, sent),) = self.mailbox.inbox.pop_batch(10)
        assert (listener, sent) == (FIRST_STREAM_LISTENER_ID, data)
        return Address.from_sockaddr(sockaddr)


def test_routing_of_requests_and_responses_after_a_connection_closed() -> None:
    """WebSocket clients cannot be connected to; others are reached at their Via port."""
    via_address = address_with_transport(parse_address(b"192.0.2.9", 5070), TCP)
    for transport, elsewhere in ((TCP, via_address), (WS, None)):
        setup, destinations = SenderSetup(transport), []
        for end in (lambda _: None, setup.flows.mark_half_closed, setup.flows.mark_connection_closed):
            end(0)
            destinations.append((setup.destination_of(REQUEST), setup.destination_of(RESPONSE)))
        source = setup.address
        assert destinations == [(source, source), (None, source), (None, elsewhere)]


def test_requests_are_queued_before_responses() -> None:
    setup = SenderSetup(TCP)
    both = [(data, setup.address, FIRST_STREAM_LISTENER_ID, None) for data in (RESPONSE, REQUEST)]
    assert setup.sender.send_requests(both * 2, []) == []
    setup.sender.send_responses([])
    assert [data for *_, data in setup.mailbox.inbox.pop_batch(10)] == [REQUEST] * 2 + [RESPONSE] * 2


def test_datagrams_are_returned_to_the_caller() -> None:
    setup, phone = SenderSetup(TCP), parse_address(b"192.0.2.9", 5060)
    datagram = (REQUEST, phone, 0, None)
    assert setup.sender.send_requests([datagram, (REQUEST, setup.address, 0, None)], []) == [datagram]


def test_outgoing_connection_uses_a_running_streams_process() -> None:
    """While none is running, the request cannot be sent."""
    setup = SenderSetup(TCP)
    setup.flows.set_owner_process_state(STREAMS_PROCESS_STATE_STOPPED)
    setup.address = address_with_transport(parse_address(b"192.0.2.77", 5060), TCP)
    assert setup.destination_of(REQUEST) is None
    setup.flows.set_owner_process_state(STREAMS_PROCESS_STATE_ACCEPTING)
    setup.sender.open_connection_tables.tables.append(FlowTable.create(1, 7))
    for port in range(5060, 5070):
        setup.address = address_with_transport(parse_address(b"192.0.2.77", port), TCP)
        assert setup.destination_of(REQUEST) == setup.address
    setup.sender.open_connection_tables.tables[1].reset()
    mailboxes = [setup.mailbox, IpcMailbox.open(1 << 16)]
    streams: Any = SimpleNamespace(flow_tables=setup.sender.open_connection_tables, outgoing_message_queues=mailboxes)
    destinations = [address_with_transport(parse_address(b"192.0.2.77", port), TCP) for port in range(5060, 5160)]
    sender, asleep = (StreamSender(streams), [mailbox.inbox.request_wakeup() for mailbox in mailboxes])
    sender.send_requests([(REQUEST, destination, FIRST_STREAM_LISTENER_ID, None) for destination in destinations], [])
    assert not any(mailbox.inbox.is_empty for mailbox in mailboxes), "two processes share the load"
    sender.send_responses([])
    assert [is_readable(mailbox.eventfd) for mailbox in mailboxes] == asleep == [True, True]


def test_response_uses_another_streams_process_if_its_own_is_gone() -> None:
    setup, dead_table = SenderSetup(TCP), FlowTable.create(1, 7)
    setup.sender.open_connection_tables.tables.append(dead_table)
    flow = dead_table.add_connection(
        0, FIRST_STREAM_LISTENER_ID, TCP, False, 0, parse_address(b"192.0.2.9", 1).sockaddr
    )
    setup.address = address_with_transport(setup.address, TCP, flow)
    dead_table.mark_connection_closed(0)
    assert setup.destination_of(RESPONSE) == address_with_transport(parse_address(b"192.0.2.9", 5070), TCP)


def test_full_ring_fails_the_send_and_a_sleeping_process_is_woken() -> None:
    setup, failed = SenderSetup(TCP), []
    assert setup.mailbox.inbox.request_wakeup()
    large = REQUEST.ljust(20_000, b"x")
    entries = [(large, setup.address, FIRST_STREAM_LISTENER_ID, None)] * 9
    setup.sender.send_requests(entries, failed)
    setup.sender.send_responses(failed)
    assert os.eventfd_read(setup.mailbox.eventfd) == 1
    assert len(failed) + len(setup.mailbox.inbox.pop_batch(9)) == 9
    assert failed


@pytest.mark.parametrize("direction", ["to a connection", "from a connection", "into the history"])
def test_message_that_is_never_resent_waits_for_a_busy_ring(direction: str, monkeypatch) -> None:
    def hold() -> None:
        ring.arena.lock(layout.HEADER_BYTES)
        os.write(locked_write, b".")
        time.sleep(0.03)  # simulate preemption
        ring.arena.unlock(layout.HEADER_BYTES)

    monkeypatch.setattr("proxy.shm.inbox.NORMAL_LOCK_TIMEOUT_NS", 30_000_000_000)
    setup, workers, history, lost = SenderSetup(TCP), Workers(), log([]), []
    ring = setup.mailbox.inbox if direction == "to a connection" else workers.inbox
    history.set_event_history_queue(ring, lambda: lost.append(direction))
    locked_read, locked_write = os.pipe()
    other = spawn(hold)
    os.read(locked_read, 1)
    if direction == "to a connection":
        setup.sender.send_requests([(REQUEST, setup.address, FIRST_STREAM_LISTENER_ID, None)], lost)
    elif direction == "from a connection":
        workers.delivery.dispatch(1, FIRST_STREAM_LISTENER_ID, setup.address, 0, REQUEST)
    else:
        history.add_to_event_history(HistoryEvent(EventKind.REGISTERED, 1, b"alice@example.com"))
    assert (wait(other), len(ring.pop_batch(9)), lost) == (0, 1, [])
    for fd in (locked_read, locked_write, workers.eventfd):
        os.close(fd)


@pytest.mark.parametrize("method", ["INVITE", "BYE"])
def test_unsent_request_fails_its_client_transaction(tmp_path: Path, method: str) -> None:
    world, caller = World(tmp_path), Caller()
    request = REQUEST.replace(b"Content-Length", b"Max-Forwards: 70\r\nContent-Length")
    layer, request = world.worker.transaction_layer, request.replace(b"INVITE", method.encode())
    layer.send_request(b"z9hG4bK1", method, request, parse_address(b"192.0.2.9", 5060), 0, caller, 0)
    on_request_send_failed(world.worker, request.replace(b"z9hG4bK1", b"z9hG4bK2"))
    assert caller.failures == 0
    on_request_send_failed(world.worker, request)
    assert caller.failures == 1
