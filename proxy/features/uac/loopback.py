"""Loopback for requests that a worker sends to itself; the policy routes them as usual."""

from __future__ import annotations

from collections.abc import Callable

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.core.context import WorkerContext
from proxy.core.request import ServerRequest
from proxy.features.topology_hiding.b2bua_tags import unmask_tags_in_response
from proxy.sip.address import Address
from proxy.sip.header_ids import VIA
from proxy.sip.message import Message, parse
from proxy.transaction.states import TransactionEvent
from proxy.transaction.timers import TimerOwner

_TRANSACTION_EVENT_ACK_RECEIVED = int(TransactionEvent.ACK_RECEIVED)
LoopbackHandler = Callable[[Message], None]


class InternalRequestInjector(TimerOwner):
    """The channel through which a worker sends SIP requests to itself, so that the policy routes them.

    Responses are passed to the handler that is registered for the request's Via branch.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.worker = worker
        self.handlers_by_via_branch: dict[bytes, LoopbackHandler] = {}
        self.queued_responses: list[bytes] = []
        worker.transaction_layer.on_response_to_local_request = self._queue_response

    def _queue_response(self, datagram: bytes) -> None:
        """Queue a response to a server-generated request, to be handled by a zero-delay timer.

        The code that produced the response thus finishes before the handler runs.
        """
        self.worker.transaction_layer.timers.start(self.worker.now, 0.0, self, 0)
        self.queued_responses.append(datagram)

    def on_timer(self, timer: int, now: float) -> None:
        """Dispatch the queued responses to their handlers."""
        while self.queued_responses:
            message = unmask_tags_in_response(self.worker.branch_and_route_signer, parse(self.queued_responses.pop(0)))
            handler = self.handlers_by_via_branch.get(message.branch)
            if handler is not None:
                handler(message)

    def inject_request(self, request: ServerRequest, receiver: Address, on_response: LoopbackHandler) -> None:
        """Create a server transaction for a request that this server has generated, so that the
        policy can route it like a received one.

        Responses to the request are not sent, but passed to the callback `on_response`. The
        transaction treats `receiver` as the address of the request's sender.
        """
        message, forwarding = request.message, request.forwarding
        forwarding.top_via = message.value(message.first_header_index(VIA))
        forwarding.source_host_and_connection = message.via.host
        request.server_transaction = self.worker.transaction_layer.create_server_transaction(
            message, receiver, LISTENER_ID_FOR_OWN_REQUESTS, request
        )
        self.handlers_by_via_branch[message.branch] = on_response

    def ack_non_2xx_response(self, request: ServerRequest) -> None:
        """Acknowledge a non-2xx final response to an INVITE that this worker has sent to itself.

        No ACK message is built; the INVITE's server transaction is only told that one has arrived.
        """
        if request.server_transaction is not None:
            self.worker.transaction_layer.apply_event_to_state_machine(
                request.server_transaction, _TRANSACTION_EVENT_ACK_RECEIVED, None, self.worker.now
            )
