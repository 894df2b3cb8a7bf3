"""The connections that are open: who has which, how to find one, and what its end means."""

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

WATCH_S: Final = 20.0  # between two looks at a connection
CONNECT_S: Final = 4.0
QUIET_S: Final = 0.05  # a phone far away may take longer, and goes on all the same
LOOK: Final = 0  # what a connection's timers are for
MESSAGE: Final = 1
GREETING: Final = 2
V4: Final = int(socket.AF_INET)
TELL_AGAIN_S: Final = 300.0  # of a failure that lasts
FAILURES: Final = 1_000  # remembered
READING: Final = select.EPOLLIN
WRITING: Final = select.EPOLLIN | select.EPOLLOUT


class OpenConnections(Owner):
    """All connections of one process."""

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
        self.asked = Repetition(self.timers, most, self.say_again, LAST_S)  # by us: never repeated
        self.poller = select.epoll()
        self.poll_fd = self.poller.fileno()
        self.connections: dict[int, Connection] = {}  # by descriptor
        self.slots: list[Connection | None] = []
        self.free: list[int] = []
        self.to: dict[bytes, Connection] = {}  # whom workers name without a flow
        self.greeting: dict[Connection, None] = {}  # agree on how to speak, oldest first
        self.quiet: dict[Connection, None] = {}  # were to, and say nothing
        self.failures: dict[bytes, tuple[str, float]] = {}  # whom we could not call: why, told when
        self.now = time.monotonic()
        self.wall_ns = time.time_ns()

    def say_again(self, connection: Connection, message: bytes) -> bool:
        """Nobody has answered this: perhaps nobody has it. False: nobody waits for it any more."""
        if connection.state == CLOSED:
            return False
        self.counters.add(ids.STREAMS_REPEATED, 1)
        call = call_id_hash(message)
        # without a time: it has not been received once more
        self.delivery.pass_on(call, connection.listener, connection.source, 0, message)
        return True

    def enter(
        self, fd: int, listener: StreamListener, peer: Address, is_ours: bool
    ) -> Connection | None:
        """A connection more; None when there is no room."""
        counted_as = source_at(peer.sockaddr)
        if self.admission.is_full or not self.admission.enter(counted_as):
            self.counters.add(ids.STREAMS_REFUSED, 1)
            self.log.warning("connection refused", source=peer.hostport, open=self.admission.open)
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
        """It has so long to agree with us on how to speak."""
        self.greeting[connection] = None
        self.admission.handshakes += 1
        self.timers.start(self.now, longest, connection, GREETING)

    def greeted(self, connection: Connection) -> None:
        """It has agreed with us, or never will."""
        if connection in self.greeting:
            del self.greeting[connection]
            self.admission.handshakes -= 1
        else:
            self.quiet.pop(connection, None)

    def make_room(self) -> None:
        """Who says nothing keeps nobody else from shaking hands, however many they are.

        They have their time all the same, but for one in ten of all connections at most.
        """
        for connection in list(self.greeting):
            if self.now - connection.heard_at >= QUIET_S:
                self.greeted(connection)
                self.quiet[connection] = None
        while len(self.quiet) > self.admission.bounds.connections // 10:
            self.close(next(iter(self.quiet)), "it says nothing, and others wait")

    def rename(self, connection: Connection, named: Address) -> None:
        """A balancer says whose connection this is; BadMessage when that one has too many."""
        counted_as = source_at(named.sockaddr)
        if not self.admission.enter(counted_as):
            self.counters.add(ids.STREAMS_REFUSED, 1)
            raise BadMessage("too many connections of this source", 503)
        self.admission.leave(connection.counted_as)
        source = connection.source
        connection.counted_as = counted_as
        self.forget_way(connection)
        connection.source = address_by(named, source.transport, source.flow)
        self.to.setdefault(sockaddr_by(named, source.transport), connection)
        self.flows.name(connection.slot, sockaddr_by(named, UDP))

    def find(self, sockaddr: bytes, listener: int) -> Connection | None:
        """The connection that an address names, or a new one; None when it is gone."""
        flow = flow_in(sockaddr)
        if not flow:
            return self.to.get(sockaddr) or self.call(address_from(sockaddr), listener)
        slot = flow >> 32 & 0xFFFFFF
        connection = self.slots[slot] if slot < len(self.slots) else None
        if connection is None or connection.source.flow != flow:
            return None
        return connection

    def call(self, to: Address, listener: int) -> Connection | None:
        """A connection to somebody; an open one will do where a URI names an address, no domain.

        Carriers do so in Contact, and have shown a certificate for their domain.
        """
        if to.name == to.host:
            found: Connection | None = self.to.get(sockaddr_by(to, to.transport))
            if found is not None and found.is_ours:
                return found
        return self.connect(to, listener)

    def call_back(self, response: bytes, sockaddr: bytes, listener: int) -> Connection | None:
        """A new connection for a response whose own is gone (RFC 3261 §18.2.2)."""
        to = new_way_back(response, address_from(sockaddr))
        return None if to is None else self.find(to.sockaddr, listener)

    def connect(self, to: Address, listener: int) -> Connection | None:
        """Call somebody; what is to be said waits until there is an answer."""
        by = self.by_number.get(listener)
        if by is None:
            return None
        family = socket.AF_INET6 if to.is_v6 else socket.AF_INET
        try:
            sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        except OSError as error:  # the machine has none left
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
        """Somebody cannot be called: a gateway that is down is tried each second, and told once."""
        before, told_at = self.failures.get(to.sockaddr, ("", 0.0))
        if why == before and self.now - told_at < TELL_AGAIN_S:
            return
        if len(self.failures) >= FAILURES:
            self.failures.clear()
        self.failures[to.sockaddr] = why, self.now
        self.log.warning("connection failed", to=to.hostport, reason=why)

    def awaits_answer(self, connection: Connection, now: float) -> bool:
        """Whether a request was sent there that somebody may still wait for."""
        return connection.asked_at > 0 and now - connection.asked_at < LAST_S

    def is_awaited(self, connection: Connection) -> bool:
        """Whether the other side may wait for something to be said."""
        return (
            connection.has_output()
            or len(connection.unsent) > 0
            or connection.rings(self.now)
            or self.repetition.has(connection)
        )

    def forget_way(self, connection: Connection) -> None:
        """Nobody else is to be reached by it."""
        called = b"" if connection.called is None else connection.called.sockaddr
        for to in (sockaddr_by(connection.source, connection.source.transport), called):
            if self.to.get(to) is connection:
                del self.to[to]

    def return_requests(self, connection: Connection) -> None:
        """No answer comes from there: whoever waits for one is told."""
        if self.awaits_answer(connection, self.now):
            for data in self.asked.end(connection):
                self.delivery.give_back(data)

    def close(self, connection: Connection, why: str) -> None:
        """It is over."""
        if connection.state == CLOSED:
            return
        if connection.called is not None and connection.asked_at and connection.state != OPEN:
            self.tell_failure(connection.called, why)
        else:
            self.log.debug("connection closed", source=connection.source.hostport, why=why)
        with suppress(OSError):  # the other side has gone without a word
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
        os.close(connection.fd)  # which epoll notices
        self.admission.leave(connection.counted_as)
        self.return_requests(connection)
        connection.let_go()
        self.counters.add(ids.STREAMS_CLOSED, 1)
        self.counters.set(ids.STREAMS_OPEN, self.admission.open)


def flow_in(sockaddr: bytes) -> int:
    """The number of the connection that stands behind a sockaddr (proxy/sip/address.py), or 0."""
    p = sockaddr
    at = 17 if p[0] == V4 else 29
    return word_at(p, at) if len(sockaddr) >= at + 8 else 0
