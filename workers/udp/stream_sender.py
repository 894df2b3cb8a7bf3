"""From a worker to the connections: what does not leave as a datagram goes to their process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.core.context import WorkerContext
from proxy.shm import flows as states
from proxy.shm import inbox as rings
from proxy.shm.flows import Flows, FlowTable
from proxy.shm.inbox import Inbox
from proxy.sip.address import Address
from proxy.sip.message import parse
from proxy.sip.patching import new_way_back
from proxy.streams.header_scan import is_response
from proxy.transaction.layer import Outgoing
from proxy.transaction.states import Stimulus
from workers.system.wakeups import wake_owners

if TYPE_CHECKING:
    from workers.tables.streams import StreamTables

FULL = rings.FULL
WAKE = rings.WAKE
OPEN = states.OPEN
TRANSPORT_ERROR = int(Stimulus.TRANSPORT_ERROR)


class StreamSender:
    """The rings of the streams processes, by their places."""

    def __init__(self, streams: StreamTables) -> None:
        self.flows: Flows = streams.flows
        self.inboxes = [each.inbox for each in streams.mailboxes]
        self.eventfds = [each.eventfd for each in streams.mailboxes]
        self.sleepers: dict[int, Inbox] = {}
        self.answers: list[Outgoing] = []

    def take(self, outbox: list[Outgoing], failed: list[Outgoing]) -> list[Outgoing]:
        """Send the requests that go by streams; the datagrams are returned, answers kept.

        A request is on its way before anybody is told so: who dies in between leaves a caller that
        asks again.
        """
        datagrams: list[Outgoing] = []
        for entry in outbox:
            address: Address = entry[1]
            data: bytes = entry[0]
            if not address.transport:
                datagrams.append(entry)
            elif is_response(data):
                self.answers.append(entry)
            else:
                self.push(entry, failed)
        return datagrams

    def finish(self, failed: list[Outgoing]) -> None:
        """Send the answers, and wake who has to write all that."""
        answers = self.answers
        if answers:
            self.answers = []
            for entry in answers:
                self.push(entry, failed)
        wake_owners(self.sleepers, self.eventfds)

    def push(self, entry: Outgoing, failed: list[Outgoing]) -> None:
        """Leave a message in the ring of the process that has the connection, or will have it."""
        address: Address = entry[1]
        flow = address.flow
        if flow and not self.flows.is_open(flow):
            left = self.way_left(entry[0], address)
            if left is None:
                failed.append(entry)
                return
            address = left
            flow = address.flow
        place = flow >> 56 if flow else self.place_towards(address)
        if place < 0:
            failed.append(entry)
            return
        inbox: Inbox = self.inboxes[place]
        outcome = inbox.push(entry[2], address.sockaddr, 0, entry[0])
        if outcome == FULL:
            outcome = inbox.insist(entry[2], address.sockaddr, 0, entry[0])
        if outcome == FULL:
            failed.append(entry)
        elif outcome == WAKE:
            self.sleepers[place] = inbox

    def way_left(self, data: bytes, closed: Address) -> Address | None:
        """Where a response goes whose connection is not open; None for a request."""
        if not is_response(data):
            return None
        if self.flows.takes_answers(closed.flow):
            return closed
        return new_way_back(data, closed)

    def place_towards(self, address: Address) -> int:
        """The process that calls an address: always the same, so that one connection serves."""
        tables: list[FlowTable] = self.flows.tables
        taking = [table.place for table in tables if table.state == OPEN]
        return taking[hash(address.sockaddr) % len(taking)] if taking else -1


def request_unsent(worker: WorkerContext, data: bytes) -> None:
    """A request has reached nobody: its transaction, if it has one, hears of it at once."""
    message = parse(data)
    client = worker.layer.client_of(message.branch, message.method)
    if client is not None:
        worker.layer.drive(client, TRANSPORT_ERROR, None, worker.now)
