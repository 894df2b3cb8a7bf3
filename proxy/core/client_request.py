"""A locally generated request: resolves the next hop, sends, and reports the final status.

This is the transaction user of one client transaction (RFC 3261 §8.1). A 2xx to an INVITE is
acknowledged, and an INVITE that rings without a final response is cancelled.
"""

from __future__ import annotations

from collections.abc import Callable

from proxy.core.context import WorkerContext
from proxy.core.next_hop.locate import Located, next_hop, spoken_as
from proxy.errors import BadMessage, LocateError
from proxy.limits.counters import TM_UAC_TRANSACTIONS, TRANSACTIONS_REFUSED
from proxy.sip.address import Address, address_reached
from proxy.sip.message import Message, parse
from proxy.sip.patching import cancel_for
from proxy.sip.uri import parse_uri
from proxy.transaction.layer import Transaction, TransactionUser
from proxy.transaction.states import State

UNANSWERED = 408
UNREACHABLE = 503
FORBIDDEN = 403
NOBODY = TransactionUser()
CANCEL_PATIENCE = 1  # timer ID

# Builds a request from (method, Via line, our Contact URI without `sip:`).
Build = Callable[[str, bytes, bytes], bytes]


def ignore(status: int) -> None:
    """Discard a final status; the report callback for requests whose result is unused."""


class ClientRequest(TransactionUser):
    """A request sent as UAC. `report` is called once with the final status (0: unknown).

    `name` identifies the request and determines its Via branch. `build` builds the request and its
    ACK.
    """

    def __init__(
        self,
        worker: WorkerContext,
        method: str,
        name: bytes,
        build: Build,
        report: Callable[[int], None],
    ) -> None:
        self.worker = worker
        self.method = method
        self.name = name
        self.build = build
        self.report = report
        self.preferred = -1
        self.our_name = b""
        # next-hop addresses; if preset, no DNS lookup is made
        self.places: tuple[Address, ...] = ()
        self.turn = 0  # index of the address to use
        self.client: Transaction | None = None
        self.acknowledgement = b""
        self.finished = False
        self.may_reach: Callable[[Address], bool] | None = None  # asked before it is sent

    @property
    def branch(self) -> bytes:
        """The request's Via branch, derived from `name`."""
        return self.worker.signer.own_branch(self.name)

    @property
    def is_under_way(self) -> bool:
        """True if a client transaction with this branch and method already exists."""
        return self.worker.layer.client_of(self.branch, self.method) is not None

    def send_to(self, uri: bytes, socket: bytes, our_name: bytes = b"") -> None:
        """Send the request to the next hop `uri`, preferably from the listener `socket`.

        The flow named in `uri` is used if there is one. If `uri` has no transport, the listener's
        applies. `our_name` replaces the local address in Via and Contact.
        """
        identity = self.worker.identity
        self.our_name = our_name
        self.preferred = identity.sockets.get(socket, -1)
        if self.places:
            self._located(Located(self.places))
            return
        address = address_reached(uri.removeprefix(b"sip:"))
        if address is not None and address.flow:
            self._send(address)
            return
        try:
            named = spoken_as(parse_uri(uri), identity.way_of(self.preferred))
            hop = next_hop(named, identity.transports)
        except (BadMessage, LocateError):
            self.finish(UNREACHABLE)
            return
        self.worker.resolve(hop.host, hop.port, hop.transport, self._located)

    def _located(self, located: Located) -> None:
        self.places = located.targets
        if self.places:
            self._send(self.places[self.turn % len(self.places)])
        else:
            self.finish(UNREACHABLE)

    def _send(self, address: Address) -> None:
        worker = self.worker
        layer = worker.layer
        if self.may_reach is not None and not self.may_reach(address):
            self.finish(FORBIDDEN)
            return
        listener = worker.identity.listener_by(address, self.preferred, 0)
        if layer.full():
            worker.counters.add(TRANSACTIONS_REFUSED, 1)
        if listener < 0 or layer.full():
            self.finish(UNREACHABLE)
            return
        here = worker.identity.named(listener, self.our_name)
        datagram = self.build(self.method, self._via(listener, b""), here)
        self.client = layer.send_request(
            self.branch, self.method, datagram, address, listener, self, worker.now
        )
        worker.counters.add(TM_UAC_TRANSACTIONS, 1)
        if self.method == "INVITE":
            self.acknowledgement = self.build("ACK", self._via(listener, b"ACK"), here)
            layer.timers.start(worker.now, layer.transaction_timeout, self, 0)

    def _via(self, listener: int, suffix: bytes) -> bytes:
        """Build the Via line; `suffix` gives the ACK for a 2xx its own branch (§17.1.1.3)."""
        via = self.worker.identity.via_by(listener, self.our_name)
        return via + self.branch + suffix + b"\r\n"

    # -- transaction events -------------------------------------------------------------------

    def response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Report a final response, and ACK every 2xx to an INVITE (§13.2.2.4)."""
        status = response.status
        if self.acknowledgement and 200 <= status < 300:
            self.worker.layer.send(self.acknowledgement, client.address, client.listener)
        if status >= 200:
            self.finish(status)

    def timed_out(self, transaction: Transaction, now: float) -> None:
        """Report 408 because the transaction timed out."""
        self.finish(UNANSWERED)

    def transport_failed(self, transaction: Transaction, now: float) -> None:
        """Report 503 because the request could not be sent."""
        self.finish(UNREACHABLE)

    def released(self, transaction: Transaction) -> None:
        """Drop the reference to the terminated transaction."""
        self.client = None

    def fire(self, timer: int, now: float) -> None:
        """Cancel an INVITE that has been ringing too long; abandon it if the CANCEL fails."""
        client, layer = self.client, self.worker.layer
        if client is not None and timer == CANCEL_PATIENCE and client.state == State.PROCEEDING:
            layer.abandon(client)  # no transaction timer would ever end it (§9.1)
        if self.finished or client is None:
            return
        self.finish(0)
        cancel = cancel_for(parse(client.datagram))
        layer.send_request(
            client.key, "CANCEL", cancel, client.address, client.listener, NOBODY, now, client.call
        )
        layer.timers.start(now, layer.transaction_timeout, self, CANCEL_PATIENCE)

    def finish(self, status: int) -> None:
        """Call `report` with the final status, at most once."""
        if not self.finished:
            self.finished = True
            report, self.report = self.report, ignore  # break a possible reference cycle
            report(status)
