"""Loopback for requests that a worker sends to itself; the policy routes them as usual."""

from __future__ import annotations

from collections.abc import Callable

from proxy.constants import OURSELVES
from proxy.core.context import WorkerContext
from proxy.core.request import ServerRequest
from proxy.features.topology_hiding.b2bua_tags import as_meant
from proxy.sip.address import Address
from proxy.sip.header_ids import VIA
from proxy.sip.message import Message, parse
from proxy.transaction.states import Stimulus
from proxy.transaction.timers import Timed

ACK = int(Stimulus.ACK)
Hear = Callable[[Message], None]


class Home(Timed):
    """Injects server-generated requests and dispatches their responses by Via branch."""

    def __init__(self, worker: WorkerContext) -> None:
        self.worker = worker
        self.hearers: dict[bytes, Hear] = {}
        self.came: list[bytes] = []
        worker.layer.come_home = self.take

    def take(self, datagram: bytes) -> None:
        """Queue a response, to be dispatched after its sender's code has returned."""
        self.worker.layer.timers.start(self.worker.now, 0.0, self, 0)
        self.came.append(datagram)

    def fire(self, timer: int, now: float) -> None:
        """Dispatch the queued responses to their handlers."""
        while self.came:
            message = as_meant(self.worker.signer, parse(self.came.pop(0)))
            hear = self.hearers.get(message.branch)
            if hear is not None:
                hear(message)

    def receive(self, request: ServerRequest, receiver: Address, hear: Hear) -> None:
        """Create a server transaction for a local request; responses are built for `receiver`."""
        message, relay = request.message, request.relaying
        relay.top_via = message.value(message.first_of(VIA))
        relay.origin = message.via.host
        request.server = self.worker.layer.serve(message, receiver, OURSELVES, request)
        self.hearers[message.branch] = hear

    def acknowledge(self, request: ServerRequest) -> None:
        """Acknowledge a non-2xx final response to an injected INVITE."""
        if request.server is not None:
            self.worker.layer.drive(request.server, ACK, None, self.worker.now)
