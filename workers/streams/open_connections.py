"""The registry of a streams process's connections: opening, lookup and closing."""

from __future__ import annotations

import os
import select
import socket
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import cython

from proxy.constants import UDP
from proxy.errors import BadMessage
from proxy.limits import counters as ids
from proxy.limits.source import source_at
from proxy.sip.address import Address, address_by, address_from, sockaddr_by
from proxy.sip.patching import new_way_back
from proxy.sip.scanner import call_id_hash
from proxy.streams.admission import Admission
from proxy.streams.retransmission import LAST_S, Repetition
from proxy.transaction.timers import Timers
from workers.streams.connection import CLOSED, CONNECTING, OPEN, Connection, Owner
from workers.streams.socket_calls import transmit

if not cython.compiled:
    from proxy.sip.grammar import word_at

if TYPE_CHECKING:
    from proxy.shm.flows import FlowTable
    from proxy.shm.process_table import Counters
    from workers.runtime.logs import Log
    from workers.streams.worker_dispatch import Delivery
    from workers.system.stream_listeners import StreamListener

WATCH_S: Final = 20.0  # interval between idle checks of a connection
CONNECT_S: Final = 4.0
# silence after which a handshake stops counting; a distant phone can still finish
QUIET_S: Final = 0.05
LOOK: Final = 0  # connection timer IDs
MESSAGE: Final = 1
GREETING: Final = 2
V4: Final = int(socket.AF_INET)
TELL_AGAIN_S: Final = 300.0  # minimum interval between log lines about the same failure
FAILURES: Final = 1_000
READING: Final = select.EPOLLIN
WRITING: Final = select.EPOLLIN | select.EPOLLOUT


class OpenConnections(Owner):
    """The open connections of one streams process, indexed by descriptor, slot and address."""

    def __init__(
        self,
        flows: FlowTable,
        delivery: Delivery,
        listeners: tuple[StreamListener, ...],
        admission: Admission,
        counters: Counters,
        log: Log,
    ) -> None:
        self.flows = flows
        self.delivery = delivery
        self.by_number = {each.number: each for each in listeners}
        self.admission = admission
        self.counters = counters
        self.log = log
        self.timers = Timers()
        self.watching = self.timers.queue(WATCH_S)
        most = admission.bounds.held_bytes
        self.repetition = Repetition(self.timers, most, self.say_again)
        # requests that we sent; never retransmitted
        self.asked = Repetition(self.timers, most, self.say_again, LAST_S)
        self.poller = select.epoll()
        self.poll_fd = self.poller.fileno()
        self.connections: dict[int, Connection] = {}  # by descriptor
        self.slots: list[Connection | None] = []
        self.free: list[int] = []
        self.to: dict[bytes, Connection] = {}  # by peer address, for messages without a flow ID
        self.greeting: dict[Connection, None] = {}  # in a handshake, oldest first
        self.quiet: dict[Connection, None] = {}  # stalled in a handshake
        self.failures: dict[bytes, tuple[str, float]] = {}  # by destination: (reason, time logged)
        self.now = time.monotonic()
        self.wall_ns = time.time_ns()

    def say_again(self, connection: Connection, message: bytes) -> bool:
        """Retransmit a request to its worker; return False if its connection is closed."""
        if connection.state == CLOSED:
            return False
        self.counters.add(ids.STREAMS_REPEATED, 1)
        call = call_id_hash(message)
        # Use timestamp 0, because the request was not actually received again.
        self.delivery.pass_on(call, connection.listener, connection.source, 0, message)
        return True

    def enter(
        self, fd: int, listener: StreamListener, peer: Address, is_ours: bool
    ) -> Connection | None:
        """Register a new connection; close it and return None if a limit is exceeded."""
        counted_as = source_at(peer.sockaddr)
        if self.admission.is_full or not self.admission.enter(counted_as):
            self.counters.add(ids.STREAMS_REFUSED, 1)
            self.log.warning(
                "connection limit reached", source=peer.hostport, open=self.admission.open
            )
            os.close(fd)
            return None
        slot = self.free.pop() if self.free else len(self.slots)
        wall_s = self.wall_ns // 1_000_000_000
        number = self.flows.open(
            slot, listener.number, listener.transport, is_ours, wall_s, peer.sockaddr
        )
        source = address_by(peer, listener.transport, number)
        connection = Connection(self, fd, listener.number, source, is_ours, self.now)
        connection.counted_as = counted_as
        if slot == len(self.slots):
            self.slots.append(connection)
        else:
            self.slots[slot] = connection
        self.connections[connection.fd] = connection
        self.to.setdefault(sockaddr_by(peer, listener.transport), connection)
        self.poller.register(connection.fd, WRITING if is_ours else READING)
        self.timers.start(self.now, WATCH_S, connection, LOOK)
        self.counters.add(ids.STREAMS_OPENED, 1)
        self.counters.set(ids.STREAMS_OPEN, self.admission.open)
        return connection

    def await_greeting(self, connection: Connection, longest: float) -> None:
        """Count a connection as handshaking and give it `longest` seconds to finish."""
        self.greeting[connection] = None
        self.admission.handshakes += 1
        self.timers.start(self.now, longest, connection, GREETING)

    def greeted(self, connection: Connection) -> None:
        """Stop counting a connection as handshaking, whether it succeeded or not."""
        if connection in self.greeting:
            del self.greeting[connection]
            self.admission.handshakes -= 1
        else:
            self.quiet.pop(connection, None)

    def make_room(self) -> None:
        """Stop counting stalled handshakes against the limit, so that they cannot block others.

        They keep their timeout, but may take at most a tenth of the connection limit.
        """
        for connection in list(self.greeting):
            if self.now - connection.heard_at >= QUIET_S:
                self.greeted(connection)
                self.quiet[connection] = None
        while len(self.quiet) > self.admission.bounds.connections // 10:
            self.close(next(iter(self.quiet)), "too many idle connections")

    def rename(self, connection: Connection, named: Address) -> None:
        """Set the client address that a load balancer reported; BadMessage if over limit."""
        counted_as = source_at(named.sockaddr)
        if not self.admission.enter(counted_as):
            self.counters.add(ids.STREAMS_REFUSED, 1)
            raise BadMessage("too many connections from this source", 503)
        self.admission.leave(connection.counted_as)
        source = connection.source
        connection.counted_as = counted_as
        self.forget_way(connection)
        connection.source = address_by(named, source.transport, source.flow)
        self.to.setdefault(sockaddr_by(named, source.transport), connection)
        self.flows.name(connection.slot, sockaddr_by(named, UDP))

    def find(self, sockaddr: bytes, listener: int) -> Connection | None:
        """Return the connection for a sockaddr, connecting if it has no flow ID; None if gone."""
        flow = flow_in(sockaddr)
        if not flow:
            return self.to.get(sockaddr) or self.call(address_from(sockaddr), listener)
        slot = flow >> 32 & 0xFFFFFF
        connection = self.slots[slot] if slot < len(self.slots) else None
        if connection is None or connection.source.flow != flow:
            return None
        return connection

    def call(self, to: Address, listener: int) -> Connection | None:
        """Return an outbound connection to `to`, reusing an open one if it names only an IP.

        Carriers put an IP address in Contact although their certificate is for their domain.
        """
        if to.name == to.host:
            found: Connection | None = self.to.get(sockaddr_by(to, to.transport))
            if found is not None and found.is_ours:
                return found
        return self.connect(to, listener)

    def call_back(self, response: bytes, sockaddr: bytes, listener: int) -> Connection | None:
        """Find or open a connection for a response whose own has closed (RFC 3261 §18.2.2)."""
        to = new_way_back(response, address_from(sockaddr))
        return None if to is None else self.find(to.sockaddr, listener)

    def connect(self, to: Address, listener: int) -> Connection | None:
        """Start an outbound connection; None on failure. Output waits until it is open."""
        by = self.by_number.get(listener)
        if by is None:
            return None
        family = socket.AF_INET6 if to.is_v6 else socket.AF_INET
        try:
            sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        except OSError as error:  # out of sockets
            self.tell_failure(to, error.strerror or "")
            return None
        try:
            by.prepare(sock)
            sock.connect((to.host.decode(), to.port))
        except BlockingIOError:
            pass
        except OSError as error:
            self.tell_failure(to, error.strerror or "")
            sock.close()
            return None
        connection = self.enter(sock.detach(), by, address_by(to, 0), is_ours=True)
        if connection is not None:
            connection.state = CONNECTING
            self.to[to.sockaddr] = connection
            connection.called = to
            self.await_greeting(connection, CONNECT_S)
        return connection

    def tell_failure(self, to: Address, why: str) -> None:
        """Log a connection failure unless it was logged recently.

        A gateway that is down is retried every second, which would flood the log.
        """
        before, told_at = self.failures.get(to.sockaddr, ("", 0.0))
        if why == before and self.now - told_at < TELL_AGAIN_S:
            return
        if len(self.failures) >= FAILURES:
            self.failures.clear()
        self.failures[to.sockaddr] = why, self.now
        self.log.warning("connection failed", to=to.hostport, reason=why)

    def awaits_answer(self, connection: Connection, now: float) -> bool:
        """Return True if a request sent on this connection may still get a response."""
        return connection.asked_at > 0 and now - connection.asked_at < LAST_S

    def is_awaited(self, connection: Connection) -> bool:
        """Return True if the peer may still be waiting for data on this connection."""
        return (
            connection.has_output()
            or len(connection.unsent) > 0
            or connection.rings(self.now)
            or self.repetition.has(connection)
        )

    def forget_way(self, connection: Connection) -> None:
        """Remove a connection from the address index, so that it is not reused."""
        called = b"" if connection.called is None else connection.called.sockaddr
        for to in (sockaddr_by(connection.source, connection.source.transport), called):
            if self.to.get(to) is connection:
                del self.to[to]

    def return_requests(self, connection: Connection) -> None:
        """Report the unanswered requests sent on this connection to their workers as failed."""
        if self.awaits_answer(connection, self.now):
            for data in self.asked.end(connection):
                self.delivery.give_back(data)

    def close(self, connection: Connection, why: str) -> None:
        """Close a connection and release its resources; `why` is logged."""
        if connection.state == CLOSED:
            return
        if connection.called is not None and connection.asked_at and connection.state != OPEN:
            self.tell_failure(connection.called, why)
        else:
            self.log.debug("connection closed", source=connection.source.hostport, why=why)
        with suppress(OSError):  # the peer may already be gone
            said = connection.last_words()
            if said:
                transmit(connection.fd, said)
        self.greeted(connection)
        connection.state = CLOSED
        self.flows.close(connection.slot)
        del self.connections[connection.fd]
        self.slots[connection.slot] = None
        self.free.append(connection.slot)
        self.forget_way(connection)
        os.close(connection.fd)  # also removes it from epoll
        self.admission.leave(connection.counted_as)
        self.return_requests(connection)
        connection.let_go()
        self.counters.add(ids.STREAMS_CLOSED, 1)
        self.counters.set(ids.STREAMS_OPEN, self.admission.open)


def flow_in(sockaddr: bytes) -> int:
    """Return the flow ID appended to a sockaddr (see `Address`), or 0 if there is none."""
    p = sockaddr
    at = 17 if p[0] == V4 else 29
    return word_at(p, at) if len(sockaddr) >= at + 8 else 0
