"""A locally generated request: resolves the next hop, sends, and reports the final status.

This is the transaction user of one client transaction (RFC 3261 §8.1). A 2xx to an INVITE is
acknowledged, and an INVITE that rings without a final response is cancelled.
"""

from __future__ import annotations

from collections.abc import Callable

from proxy.core.context import WorkerContext
from proxy.core.next_hop.leg_route import LegRoute
from proxy.core.next_hop.locate import NextHopResult, copy_uri_with_default_transport, next_hop
from proxy.errors import BadMessage, NextHopUnreachable
from proxy.limits.counters import CLIENT_TRANSACTIONS_CREATED, REJECTED_AT_TRANSACTION_LIMIT
from proxy.sip.address import Address, parse_hostport_with_uri_params
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_cancel
from proxy.sip.uri import parse_uri
from proxy.transaction.layer import Transaction, TransactionUser
from proxy.transaction.states import TransactionState

STATUS_TIMEOUT = 408
STATUS_UNREACHABLE = 503
STATUS_FORBIDDEN = 403
NULL_TRANSACTION_USER = TransactionUser()
_SEND_CANCEL_TIMER_ID = 1
_NEXT_ADDRESS_TIMER_ID = 2
_NEXT_ADDRESS_DELAY_S = 0.1

# Builds a request from (method, Via line, our Contact URI without `sip:`).
RequestBuilder = Callable[[str, bytes, bytes], bytes]


def noop_status_callback(status: int) -> None:
    """Do nothing; this is the result callback for requests whose final status is not needed."""


class UacRequest(TransactionUser):
    """A request that this server originates as a UAC, with its client transaction.

    Args:
        via_branch_seed: A string that identifies the request; the Via branch is computed from it.
        request_builder: The function that builds the request and its ACK.
        final_status_callback: Called once with the final status code, or with 0 if that is unknown.
    """

    def __init__(
        self,
        worker: WorkerContext,
        method: str,
        via_branch_seed: bytes,
        request_builder: RequestBuilder,
        final_status_callback: Callable[[int], None],
    ) -> None:
        self.worker = worker
        self.method = method
        # not random, so that a request which is resent after a crash has the same branch
        self.via_branch = worker.branch_and_route_signer.via_branch_for_own_request(via_branch_seed)
        self.request_builder = request_builder
        self.final_status_callback = final_status_callback
        self.preferred_listener = -1
        self.advertised_name = b""
        # next-hop addresses; if preset, no DNS lookup is made
        self.addresses: tuple[Address, ...] = ()
        self.address_index = 0  # index of the address to use
        self.client_transaction: Transaction | None = None
        self.ack_datagram = b""
        self.is_finished = False
        # if set, it must approve the destination before the request is sent
        self.is_destination_allowed: Callable[[Address], bool] | None = None
        # if set, it is called instead of reporting 503 when no address accepts the request
        self.on_undeliverable: Callable[[], None] | None = None
        self._tries_all_addresses = False

    @property
    def is_in_flight(self) -> bool:
        """True if this request has already been sent, and its client transaction still exists."""
        return self.worker.transaction_layer.find_client_transaction(self.via_branch, self.method) is not None

    def send_to(self, uri: bytes, socket: bytes, advertised_name: bytes = b"") -> None:
        """Send the request to the next hop `uri`.

        Args:
            uri: The next hop. If it has a `flow` parameter, the request goes over that open
                connection. If it names no transport, the listener's transport applies.
            socket: The preferred listener to send from.
            advertised_name: A host name that replaces the local address in Via and Contact.
        """
        identity = self.worker.server_identity
        self.advertised_name = advertised_name
        self.preferred_listener = identity.listener_by_socket.get(socket, -1)
        if self.addresses:
            self._on_dns_resolved(NextHopResult(self.addresses))
            return
        address = parse_hostport_with_uri_params(uri.removeprefix(b"sip:"))
        if address is not None and address.flow:
            self._send(address)
            return
        try:
            next_hop_uri = copy_uri_with_default_transport(
                parse_uri(uri), identity.outbound_transport(self.preferred_listener)
            )
            hop = next_hop(next_hop_uri, identity.transports)
        except (BadMessage, NextHopUnreachable):
            self.report_final_status(STATUS_UNREACHABLE)
            return
        self.worker.next_hop_resolver(hop.host, hop.port, hop.transport, self._on_dns_resolved)

    def send_on_leg(self, route: LegRoute) -> None:
        """Send an in-dialog request to the first address of its leg that has no transport error."""
        self.advertised_name, self._tries_all_addresses = route.our_name, True
        self.preferred_listener = self.worker.server_identity.listener_by_socket.get(route.socket, -1)
        route.resolve(self._on_dns_resolved)

    def _on_dns_resolved(self, dns_result: NextHopResult) -> None:
        self.addresses = dns_result.targets
        if self.addresses:
            self._send(self.addresses[self.address_index % len(self.addresses)])
        else:
            self._on_address_failed()

    def _on_address_failed(self) -> None:
        if self.is_finished:
            return
        if self._tries_all_addresses and self.address_index + 1 < len(self.addresses):
            self.address_index += 1
            # after the failed transaction, which has the same branch, has been removed
            self.worker.transaction_layer.timers.start(
                self.worker.now, _NEXT_ADDRESS_DELAY_S, self, _NEXT_ADDRESS_TIMER_ID
            )
        elif self.on_undeliverable is None:
            self.report_final_status(STATUS_UNREACHABLE)
        else:
            self.is_finished = True
            self.on_undeliverable()

    def _send(self, address: Address) -> None:
        worker = self.worker
        layer = worker.transaction_layer
        if self.is_destination_allowed is not None and not self.is_destination_allowed(address):
            self.report_final_status(STATUS_FORBIDDEN)
            return
        listener = worker.server_identity.select_listener(address, self.preferred_listener, 0)
        if layer.is_full():
            worker.counters.add(REJECTED_AT_TRANSACTION_LIMIT, 1)
            self.report_final_status(STATUS_UNREACHABLE)
            return
        if listener < 0:
            self._on_address_failed()
            return
        local_hostport = worker.server_identity.contact_address(listener, self.advertised_name)
        datagram = self.request_builder(self.method, self._build_via_line(listener, b""), local_hostport)
        self.client_transaction = layer.send_request(
            self.via_branch, self.method, datagram, address, listener, self, worker.now
        )
        worker.counters.add(CLIENT_TRANSACTIONS_CREATED, 1)
        if self.method == "INVITE":
            self.ack_datagram = self.request_builder("ACK", self._build_via_line(listener, b"ACK"), local_hostport)
            layer.timers.start(worker.now, layer.transaction_timeout_s, self, 0)

    def _build_via_line(self, listener: int, branch_suffix: bytes) -> bytes:
        """Build the request's Via header line. `branch_suffix` is appended to the branch parameter,
        because the ACK for a 2xx needs a branch of its own (RFC 3261 §17.1.1.3).
        """
        via = self.worker.server_identity.via_prefix(listener, self.advertised_name)
        return via + self.via_branch + branch_suffix + b"\r\n"

    # -- transaction events -------------------------------------------------------------------

    def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Handle a response: pass a final status to the `final_status_callback` callback, and send
        an ACK for every 2xx to an INVITE (RFC 3261 §13.2.2.4).
        """
        status = response.status
        if self.ack_datagram and 200 <= status < 300:
            self.worker.transaction_layer.send_stateless(self.ack_datagram, client.address, client.listener)
        if status >= 200:
            self.report_final_status(status)

    def on_transaction_timeout(self, transaction: Transaction, now: float) -> None:
        """Report 408 as the request's final status, because its client transaction has timed out."""
        self.report_final_status(STATUS_TIMEOUT)

    def on_transport_error(self, transaction: Transaction, now: float) -> None:
        """Try the next address, or else report that the request could not be sent."""
        self._on_address_failed()

    def on_transaction_released(self, transaction: Transaction) -> None:
        """Drop the reference to the terminated transaction."""
        self.client_transaction = None

    def on_timer(self, timer: int, now: float) -> None:
        """Try the next address, cancel an INVITE that has rung too long, or abandon it if the CANCEL fails."""
        if timer == _NEXT_ADDRESS_TIMER_ID:
            if not self.is_in_flight:
                self._send(self.addresses[self.address_index])
            return
        client, layer = self.client_transaction, self.worker.transaction_layer
        if client is not None and timer == _SEND_CANCEL_TIMER_ID and client.state == TransactionState.PROCEEDING:
            layer.abandon_transaction(client)  # no transaction timer would ever end it (§9.1)
        if self.is_finished or client is None:
            return
        self.report_final_status(0)
        cancel = build_cancel(parse(client.datagram))
        layer.send_request(
            client.key,
            "CANCEL",
            cancel,
            client.address,
            client.listener,
            NULL_TRANSACTION_USER,
            now,
            client.call_id_hash,
        )
        layer.timers.start(now, layer.transaction_timeout_s, self, _SEND_CANCEL_TIMER_ID)

    def report_final_status(self, status: int) -> None:
        """Call `final_status_callback` with the final status, at most once."""
        if not self.is_finished:
            self.is_finished = True
            # break a possible reference cycle
            callback, self.final_status_callback = self.final_status_callback, noop_status_callback
            callback(status)


class AckRequest(UacRequest):
    """The ACK for a 2xx, which is resent for each retransmission of the 2xx."""

    def __init__(self, route: LegRoute, via_branch_seed: bytes, request_builder: RequestBuilder) -> None:
        super().__init__(route.worker, "ACK", via_branch_seed, request_builder, noop_status_callback)
        self._route = route

    def send(self) -> None:
        """Send or resend the ACK."""
        self.send_on_leg(self._route)

    def _send(self, address: Address) -> None:
        identity = self.worker.server_identity
        listener = identity.select_listener(address, self.preferred_listener, 0)
        if listener >= 0 and (self.is_destination_allowed is None or self.is_destination_allowed(address)):
            local_hostport = identity.contact_address(listener, self.advertised_name)
            datagram = self.request_builder("ACK", self._build_via_line(listener, b"ACK"), local_hostport)
            self.worker.transaction_layer.send_stateless(datagram, address, listener)
