"""Passes a worker's TCP, TLS and WebSocket messages to the streams processes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.core.context import WorkerContext
from proxy.shm import flows as flow_states
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.inbox import Inbox
from proxy.sip.address import Address
from proxy.sip.message import parse
from proxy.sip.patching import response_address_for_closed_flow
from proxy.streams.header_scan import is_response
from proxy.transaction.layer import QueuedOutgoingDatagram
from proxy.transaction.states import TransactionEvent
from workers.system.wakeups import wake_inbox_owners

if TYPE_CHECKING:
    from workers.tables.streams import SharedStreamTransportResources

STREAMS_PROCESS_STATE_ACCEPTING = flow_states.STREAMS_PROCESS_STATE_ACCEPTING
TRANSPORT_ERROR = int(TransactionEvent.TRANSPORT_ERROR)


class StreamSender:
    """Passes a worker's outgoing TCP, TLS and WebSocket messages to the streams processes.

    Each message is queued for the process that holds its connection.
    """

    def __init__(self, streams: SharedStreamTransportResources) -> None:
        self.open_connection_tables: FlowTables = streams.flow_tables
        self.inboxes = [mailbox.inbox for mailbox in streams.outgoing_message_queues]
        self.streams_process_eventfds = [
            mailbox.eventfd for mailbox in streams.outgoing_message_queues
        ]
        self.processes_to_wake: dict[int, Inbox] = {}
        self.deferred_responses: list[QueuedOutgoingDatagram] = []

    def send_requests(
        self, outbox: list[QueuedOutgoingDatagram], failed: list[QueuedOutgoingDatagram]
    ) -> list[QueuedOutgoingDatagram]:
        """Pass the TCP, TLS and WebSocket requests in `outbox` to the processes that own the
        connections.

        Return the UDP messages in `outbox`, which remain to be sent. Requests that cannot be passed
        on are appended to `failed`.

        Responses on TCP, TLS and WebSocket are held until `send_responses` is called. A received
        request is thus forwarded before it gets a response. If the worker crashes in between, that
        request is retransmitted rather than lost.
        """
        datagrams: list[QueuedOutgoingDatagram] = []
        for entry in outbox:
            address: Address = entry[1]
            data: bytes = entry[0]
            if not address.transport:
                datagrams.append(entry)
            elif is_response(data):
                self.deferred_responses.append(entry)
            else:
                self.queue_for_streams_process(entry, failed)
        return datagrams

    def send_responses(self, failed: list[QueuedOutgoingDatagram]) -> None:
        """Pass the outgoing TCP, TLS and WebSocket responses to the processes that own the
        connections.

        `send_requests` has set these responses aside, so that the requests go out first. Responses
        that cannot be passed on are appended to `failed`. Finally, each process that has messages
        to send is woken.
        """
        responses = self.deferred_responses
        if responses:
            self.deferred_responses = []
            for entry in responses:
                self.queue_for_streams_process(entry, failed)
        wake_inbox_owners(self.processes_to_wake, self.streams_process_eventfds)

    def queue_for_streams_process(
        self, entry: QueuedOutgoingDatagram, failed: list[QueuedOutgoingDatagram]
    ) -> None:
        """Queue an outgoing SIP message for the process that owns its TCP, TLS or WebSocket
        connection.

        If there is no connection yet, a process is chosen to open one. `entry` is appended to
        `failed` if no connection can be used or the process's queue is full.
        """
        address: Address = entry[1]
        flow = address.flow
        if flow and not self.open_connection_tables.is_open(flow):
            fallback = self._fallback_destination(entry[0], address)
            if fallback is None:
                failed.append(entry)
                return
            address = fallback
            flow = address.flow
        process_index = flow >> 56 if flow else self._select_streams_process(address)
        if process_index < 0:
            failed.append(entry)
            return
        inbox: Inbox = self.inboxes[process_index]
        if inbox.push(entry[2], address.sockaddr, 0, entry[0]):
            self.processes_to_wake[process_index] = inbox
        else:
            failed.append(entry)

    def _fallback_destination(self, data: bytes, closed_address: Address) -> Address | None:
        """Return another destination for a SIP message whose connection has closed, or None.

        A response uses the old connection if that is only half-closed, and otherwise a new
        connection to its Via address. For a request the result is always None, so sending it fails.
        """
        if not is_response(data):
            return None
        if self.open_connection_tables.accepts_responses(closed_address.flow):
            return closed_address
        return response_address_for_closed_flow(data, closed_address)

    def _select_streams_process(self, address: Address) -> int:
        """Return the index of the streams process that is to open connections to `address`, or -1
        if none is accepting connections.

        The choice is stable, so that one connection is reused.
        """
        tables: list[FlowTable] = self.open_connection_tables.tables
        accepting = [
            table.process_index
            for table in tables
            if table.streams_process_state == STREAMS_PROCESS_STATE_ACCEPTING
        ]
        return accepting[hash(address.sockaddr) % len(accepting)] if accepting else -1


def on_request_unsent(worker: WorkerContext, data: bytes) -> None:
    """Signal a transport error to the client transaction of a request that could not be sent."""
    message = parse(data)
    client = worker.transaction_layer.find_client_transaction(message.branch, message.method)
    if client is not None:
        worker.transaction_layer.run_transition(client, TRANSPORT_ERROR, None, worker.now)
