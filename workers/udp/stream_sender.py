"""Passes a worker's TCP, TLS and WebSocket messages to the streams processes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.core.context import WorkerContext
from proxy.shm import flows as flow_states
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.inbox import InterProcessQueue
from proxy.sip.address import Address
from proxy.sip.message import parse
from proxy.sip.patching import response_address_for_closed_flow
from proxy.streams.header_scan import is_response
from proxy.transaction.layer import QueuedOutgoingDatagram
from proxy.transaction.states import TransactionEvent
from workers.system.wakeups import wake_inbox_owners

if TYPE_CHECKING:
    from workers.tables.streams import StreamListenersAndQueues

STREAMS_PROCESS_STATE_ACCEPTING = flow_states.STREAMS_PROCESS_STATE_ACCEPTING
TRANSPORT_ERROR = int(TransactionEvent.TRANSPORT_ERROR)


class StreamSender:
    """Passes a worker's outgoing TCP, TLS and WebSocket messages to the streams processes.

    Each message is queued for the process that holds its connection.
    """

    def __init__(self, streams: StreamListenersAndQueues) -> None:
        self.open_connection_tables: FlowTables = streams.flow_tables
        self.inboxes = [mailbox.inbox for mailbox in streams.outgoing_message_queues]
        self.streams_process_eventfds = [mailbox.eventfd for mailbox in streams.outgoing_message_queues]
        self.processes_to_wake: dict[int, InterProcessQueue] = {}
        self.deferred_responses: list[QueuedOutgoingDatagram] = []

    def send_requests(
        self, outbox: list[QueuedOutgoingDatagram], failed_entries: list[QueuedOutgoingDatagram]
    ) -> list[QueuedOutgoingDatagram]:
        """Pass the TCP, TLS and WebSocket requests in `outbox` to the processes that own the connections.

        Return the UDP messages in `outbox`, which remain to be sent. Requests that cannot be passed
        on are appended to `failed_entries`.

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
                self.queue_for_connection_owner(entry, failed_entries)
        return datagrams

    def send_responses(self, failed_entries: list[QueuedOutgoingDatagram]) -> None:
        """Pass the outgoing TCP, TLS and WebSocket responses to the processes that own the connections.

        `send_requests` has set these responses aside, so that the requests go out first. Responses
        that cannot be passed on are appended to `failed_entries`. Finally, each process that has
        messages to send is woken.
        """
        responses = self.deferred_responses
        if responses:
            self.deferred_responses = []
            for entry in responses:
                self.queue_for_connection_owner(entry, failed_entries)
        wake_inbox_owners(self.processes_to_wake, self.streams_process_eventfds)

    def queue_for_connection_owner(
        self, outbox_entry: QueuedOutgoingDatagram, failed_entries: list[QueuedOutgoingDatagram]
    ) -> None:
        """Queue an outgoing SIP message for the process that owns its TCP, TLS or WebSocket connection.

        If there is no connection yet, a process is chosen to open one. `outbox_entry` is appended
        to `failed_entries` if no connection can be used or the process's queue is full.
        """
        address: Address = outbox_entry[1]
        flow = address.flow
        if flow and not self.open_connection_tables.is_open(flow):
            fallback = self._fallback_destination(outbox_entry[0], address)
            if fallback is None:
                failed_entries.append(outbox_entry)
                return
            address = fallback
            flow = address.flow
        process_index = flow >> 56 if flow else self._select_streams_process(address)
        if process_index < 0:
            failed_entries.append(outbox_entry)
            return
        inbox: InterProcessQueue = self.inboxes[process_index]
        if inbox.push(outbox_entry[2], address.sockaddr, 0, outbox_entry[0]):
            self.processes_to_wake[process_index] = inbox
        else:
            failed_entries.append(outbox_entry)

    def _fallback_destination(self, data: bytes, closed_address: Address) -> Address | None:
        """Return another destination for a SIP message whose connection has closed, or None.

        A response uses the old connection if that is only half-closed, and otherwise a new
        connection to its Via address. For a request the result is always None, so sending it fails.
        """
        if not is_response(data):
            return None
        if self.open_connection_tables.can_send_responses(closed_address.flow):
            return closed_address
        return response_address_for_closed_flow(data, closed_address)

    def _select_streams_process(self, address: Address) -> int:
        """Return the index of the streams process that is to open connections to `address`, or -1
        if none is accepting connections.

        The choice is stable, so that one connection is reused.
        """
        tables: list[FlowTable] = self.open_connection_tables.tables
        accepting = [
            table.process_index for table in tables if table.owner_process_state == STREAMS_PROCESS_STATE_ACCEPTING
        ]
        return accepting[hash(address.sockaddr) % len(accepting)] if accepting else -1


def on_request_send_failed(worker: WorkerContext, data: bytes) -> None:
    """Signal a transport error to the client transaction of a request that could not be sent."""
    message = parse(data)
    client = worker.transaction_layer.find_client_transaction(message.branch, message.method)
    if client is not None:
        worker.transaction_layer.apply_event_to_state_machine(client, TRANSPORT_ERROR, None, worker.now)
