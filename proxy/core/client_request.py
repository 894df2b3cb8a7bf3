"""A request that we send ourselves: its next hop is found, and somebody told how it was answered.

The transaction user of one client transaction (RFC 3261 §8.1). An INVITE gets its ACKs; one that
rings and is never answered is cancelled.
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
CANCEL_PATIENCE = 1  # a timer

# The datagram of a method with this Via line; our Contact in it is the third argument after `sip:`.
Build = Callable[[str, bytes, bytes], bytes]


def ignore(status: int) -> None:
    """The report that nobody waits for."""


class ClientRequest(TransactionUser):
    """One request; `report` is called with its final status, once (0: nobody can say).

    `name` is what makes this request the one it is; `build` makes it, and its ACK.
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
        self.places: tuple[Address, ...] = ()  # of its next hop; given, nobody is asked for them
        self.turn = 0  # which of those it goes to
        self.client: Transaction | None = None
        self.acknowledgement = b""
        self.finished = False
        self.may_reach: Callable[[Address], bool] | None = None  # asked before it is sent

    @property
    def branch(self) -> bytes:
        """The branch of its Via."""
        return self.worker.signer.own_branch(self.name)

    @property
    def is_under_way(self) -> bool:
        """Whether this very request has been sent and not been answered yet."""
        return self.worker.layer.client_of(self.branch, self.method) is not None

    def send_to(self, uri: bytes, socket: bytes, our_name: bytes = b"") -> None:
        """Send it to the next hop `uri`, from our listener `socket` if it is one.

        Over the connection that `uri` names, or as that listener speaks if it names no transport.
        There we are known by `our_name`, if not by our address.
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
        """An ACK of a 2xx is a transaction of its own, with a branch of its own (§17.1.1.3)."""
        via = self.worker.identity.via_by(listener, self.our_name)
        return via + self.branch + suffix + b"\r\n"

    # -- what becomes of it -------------------------------------------------------------------

    def response_received(self, client: Transaction, response: Message, now: float) -> None:
        """A response; every 2xx to an INVITE gets its ACK (§13.2.2.4)."""
        status = response.status
        if self.acknowledgement and 200 <= status < 300:
            self.worker.layer.send(self.acknowledgement, client.address, client.listener)
        if status >= 200:
            self.finish(status)

    def timed_out(self, transaction: Transaction, now: float) -> None:
        """Nobody answered."""
        self.finish(UNANSWERED)

    def transport_failed(self, transaction: Transaction, now: float) -> None:
        """It could not leave."""
        self.finish(UNREACHABLE)

    def released(self, transaction: Transaction) -> None:
        """The transaction is over: let go of it."""
        self.client = None

    def fire(self, timer: int, now: float) -> None:
        """An INVITE that has had a provisional response and no other for too long."""
        client, layer = self.client, self.worker.layer
        if client is not None and timer == CANCEL_PATIENCE and client.state == State.PROCEEDING:
            layer.abandon(client)  # no timer of its own would ever end it (§9.1)
        if self.finished or client is None:
            return
        self.finish(0)
        cancel = cancel_for(parse(client.datagram))
        layer.send_request(
            client.key, "CANCEL", cancel, client.address, client.listener, NOBODY, now, client.call
        )
        layer.timers.start(now, layer.transaction_timeout, self, CANCEL_PATIENCE)

    def finish(self, status: int) -> None:
        """Tell how it was answered."""
        if not self.finished:
            self.finished = True
            report, self.report = self.report, ignore  # who is told may keep us: no cycle stays
            report(status)
