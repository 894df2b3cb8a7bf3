"""The non-blocking event loop of a streams process: read, dispatch and write.

Complete messages go to the inbox of the worker that owns the call. Messages from workers arrive in
this process's own inbox. A slow, idle or hostile connection can use up only its own limits.
"""

from __future__ import annotations

import select
import ssl
import time
from collections import deque
from typing import TYPE_CHECKING, Final

from proxy.constants import INTERNAL_LISTENER
from proxy.errors import BadMessage
from proxy.limits import counters as ids
from proxy.sip.address import address_once
from proxy.sip.parse_error_response import refusal
from proxy.sip.stun import stun_binding_response
from proxy.streams.admission import Admission
from proxy.streams.framing import PING
from proxy.streams.header_scan import head_of, is_response, pair_of, with_length
from proxy.streams.websocket import NORMAL
from workers.streams.connection import CLOSED, CONNECTING, OPEN, PONG, Connection
from workers.streams.open_connections import (
    GREETING,
    LOOK,
    MESSAGE,
    QUIET_S,
    WATCH_S,
    OpenConnections,
)
from workers.streams.socket_calls import acknowledge, events_of, failure, let_in, receive, transmit

if TYPE_CHECKING:
    from proxy.shm.flows import FlowTable
    from proxy.shm.process_table import Counters
    from proxy.streams.header_scan import Head
    from workers.runtime.logs import Log
    from workers.runtime.mailbox import Mailbox
    from workers.streams.handshake import Greeter
    from workers.streams.worker_dispatch import Delivery
    from workers.system.stream_listeners import StreamListener

OUT: Final = select.EPOLLOUT
LARGEST_FD: Final = 0x7FFFFFFF
ACK: Final = ord("A")  # `Head.kind` of an ACK, which gets no response
CANCEL: Final = ord("C")
STATUS_AT: Final = len("SIP/2.0 ")  # offset of the status code in a response
PROVISIONAL: Final = ord("1")  # first digit of a provisional response
BATCH: Final = 256  # worker messages, and events, processed per iteration
ACCEPTS: Final = 16  # accepts, and handshakes, per iteration; limits the delay for others
SILENT_S: Final = 32.0  # idle timeout before the first message
IDLE_S: Final = 120.0  # idle timeout without a registration
MESSAGE_S: Final = 4.0  # timeout for completing a partial message
GREETING_S: Final = 10.0  # handshake timeout


class StreamLoop(OpenConnections):
    """The event loop of one streams process."""

    def __init__(
        self,
        flows: FlowTable,
        mailbox: Mailbox,
        delivery: Delivery,
        listeners: tuple[StreamListener, ...],
        admission: Admission,
        greeter: Greeter,
        counters: Counters,
        log: Log,
    ) -> None:
        super().__init__(flows, delivery, listeners, admission, counters, log)
        self.inbox = mailbox.inbox
        self.wake_fd = mailbox.eventfd
        self.listeners = {each.fd: each for each in listeners}
        self.greeter = greeter
        self.written: list[Connection] = []  # connections with queued output
        self.early: deque[Connection] = deque()  # connections with handshake data to process
        self.listens = False

    # -- loop iterations -----------------------------------------------------------------------

    def listen(self, wanted: bool) -> None:
        """Start or stop accepting connections; when stopped, they wait in the listen backlog."""
        if wanted == self.listens:
            return
        self.listens = wanted
        for fd in self.listeners:
            if wanted:
                self.poller.register(fd, select.EPOLLIN | select.EPOLLEXCLUSIVE)
            else:
                self.poller.unregister(fd)

    def tick(self, events: list[int]) -> list[int]:
        """Process epoll events and worker messages; return the other ready descriptors.

        New connections come last, so that established ones are still served during a handshake
        storm.
        """
        self.now = time.monotonic()
        self.wall_ns = time.time_ns()
        others: list[int] = []
        callers: list[StreamListener] = []
        heard: list[Connection] = []
        for event in events:
            fd, mask = event & LARGEST_FD, event >> 32
            connection = self.connections.get(fd)
            if connection is not None:
                if mask & OUT:
                    self.writable(connection)
                if mask != OUT and self.readable(connection):
                    heard.append(connection)
            elif fd in self.listeners:
                callers.append(self.listeners[fd])
            elif fd != self.wake_fd:
                others.append(fd)
        # Read everything, then process it, then write. Alternating per message would make the
        # kernel's code and ours evict each other from the CPU cache.
        for connection in heard:
            self.take_in(connection)
        self.send()
        self.timers.fire_due(self.now)
        self.flush()
        for listener in callers:
            self.accept(listener)
        for _ in range(min(len(self.early), ACCEPTS)):
            self.greet(self.early.popleft())
        is_busy = len(self.greeting) > 0 and self.admission.is_busy
        if is_busy:
            self.make_room()
            is_busy = self.admission.is_busy
        self.listen(not is_busy)
        self.flush()
        self.delivery.wake()
        return others

    def rest(self, longest: float) -> list[int]:
        """Wait up to `longest` seconds for I/O, a worker message or a timer; return the events."""
        if len(self.greeting) > 0 and self.admission.is_busy:
            longest = min(longest, QUIET_S)
        if self.early or not self.inbox.announce_sleep():
            longest = 0.0
        else:
            deadline = self.timers.next_deadline()
            if deadline is not None:
                longest = min(longest, max(deadline - time.monotonic(), 0.0))
        events = events_of(self.poll_fd, longest)
        self.inbox.awake()
        return events

    # -- input ---------------------------------------------------------------------------------

    def accept(self, listener: StreamListener) -> None:
        """Accept new connections within the limits; others stay in the backlog or are rejected."""
        for _ in range(ACCEPTS):
            if self.admission.is_busy:
                return
            caller = let_in(listener.fd)
            if caller is None:
                return
            peer = address_once(caller[1])
            connection = self.enter(caller[0], listener, peer, is_ours=False)
            if connection is not None:
                connection.state = self.greeter.begin(connection, listener)
                if connection.state != OPEN:
                    self.await_greeting(connection, GREETING_S)
                    # the client's first bytes have arrived (see `open_socket`)
                    self.readable(connection)

    def readable(self, connection: Connection) -> bool:
        """Read from a connection; return True if there is data for `take_in`."""
        if connection.state == CLOSED:
            return False
        try:
            data = receive(connection.fd)
        except OSError as error:
            self.close(connection, error.strerror or "")
            return False
        if data is None:
            return False
        if not data:
            self.hear_end(connection)
            return False
        connection.heard_at = self.now
        if connection.state == OPEN:
            connection.came = data
            return True
        connection.came += data
        if not connection.is_waiting:
            connection.is_waiting = True
            self.early.append(connection)
        return False

    def greet(self, connection: Connection) -> None:
        """Continue a connection's PROXY, TLS or WebSocket handshake with its received data."""
        if connection.state == CLOSED:
            return
        connection.is_waiting = False
        early, connection.came = connection.came, b""
        try:
            rest = self.greeter.go_on(connection, early)
        except (ssl.SSLError, BadMessage) as error:
            self.counters.add(ids.STREAMS_GREETINGS_FAILED, 1)
            self.write(connection, self.taken(connection))
            self.close(connection, error.reason or "TLS error")
            return
        answer = self.taken(connection)
        self.write(connection, answer)
        if connection.state == OPEN:
            self.greeted(connection)
            if rest:
                self.take_plain(connection, rest)
            elif not answer:
                acknowledge(connection.fd)
        if connection.has_ended:
            self.leave(connection)
        elif connection.tls is not None and connection.tls.has_ended:
            self.hear_end(connection)

    def take_in(self, connection: Connection) -> None:
        """Decrypt a connection's received data and dispatch the complete messages."""
        data, connection.came = connection.came, b""
        if connection.tls is not None:
            try:
                data = connection.tls.decrypted(data)
            except ssl.SSLError as error:
                self.close(connection, error.reason or "TLS")
                return
        self.take_plain(connection, data)
        if connection.tls is not None and connection.tls.has_ended:
            self.hear_end(connection)

    def take_plain(self, connection: Connection, data: bytes) -> None:
        """Dispatch the messages that this plaintext completes."""
        at = 0
        size = len(data)
        while at < size and connection.frames is None:
            message = connection.framer.whole(data, at)
            if message is None:
                break
            self.take(connection, message)
            at += len(message)
        if at < size:
            self.take_pieces(connection, data[at:])
        elif size:  # a partial TLS record yields no plaintext and must not reset the timer
            connection.begun_at = 0.0
        if connection.has_output():
            self.written.append(connection)

    def take_pieces(self, connection: Connection, data: bytes) -> None:
        """Slow path: feed partial messages, keepalives or WebSocket frames to the framer."""
        messages = connection.messages(data)
        for message in messages:
            self.take(connection, message)
        fault = connection.fault()
        if fault is not None:
            self.refuse(connection, fault)
        elif not connection.unfinished():
            connection.begun_at = 0.0
        elif messages or not connection.begun_at:  # a new partial message has started
            connection.begun_at = self.now
            self.timers.start(self.now, MESSAGE_S, connection, MESSAGE)

    def take(self, connection: Connection, message: bytes) -> None:
        """Reply to a CRLF or STUN keepalive, or dispatch a complete SIP message to a worker."""
        if message is PING:
            self.counters.add(ids.STREAMS_PINGS, 1)
            self.queue(connection, PONG)
            return
        if message[0] < 2:
            answer = stun_binding_response(message, connection.source)
            if answer:
                self.queue(connection, answer)
            return
        connection.has_spoken = True
        head = head_of(message)
        call = head.call
        if head.branch and head.kind != ACK:
            if not is_response(message):
                self.repetition.hold(connection, head, message, self.now)
            elif connection.asked_at > 0:
                self.asked.answered(connection, head, message)
                self.note_answer(connection, head, message)
        self.delivery.pass_on(call, connection.listener, connection.source, self.wall_ns, message)

    def refuse(self, connection: Connection, fault: BadMessage) -> None:
        """Send an error response for a framing error if possible, and close the connection."""
        rest = bytes(connection.framer.rest or b"")
        answer = refusal(rest, fault, connection.source) if b"\r\n\r\n" in rest else None
        if answer:
            connection.queue(answer)
        if connection.frames is None or connection.frames.fault != NORMAL:
            self.counters.add(ids.STREAMS_UNREADABLE, 1)
        self.write(connection, self.taken(connection))
        self.close(connection, fault.reason)

    # -- output --------------------------------------------------------------------------------

    def send(self) -> None:
        """Queue the outgoing messages from workers on their connections."""
        inbox = self.inbox
        for _ in range(BATCH):
            data = inbox.take()
            if data is None:
                return
            if inbox.listener == INTERNAL_LISTENER:
                self.end(int.from_bytes(data, "little"))
                continue
            connection = self.find(inbox.sockaddr, inbox.listener)
            if connection is None and is_response(data):
                connection = self.call_back(data, inbox.sockaddr, inbox.listener)
            if connection is None or (connection.has_ended and not is_response(data)):
                self.counters.add(ids.STREAMS_UNDELIVERED, 1)
                self.delivery.give_back(data)
            else:
                data = with_length(data)
                self.note_sent(connection, data)
                self.queue(connection, data)

    def end(self, flow: int) -> None:
        """Close the connection with this flow ID at an operator's request."""
        slot = flow >> 32 & 0xFFFFFF
        connection = self.slots[slot] if slot < len(self.slots) else None
        if connection is not None and connection.source.flow == flow:
            self.close(connection, "closed by an operator")

    def note_sent(self, connection: Connection, data: bytes) -> None:
        """Track an outgoing request as pending, or stop retransmitting on an outgoing response."""
        head = pair_of(data, self.repetition.cancels > 0)
        if head.branch == 0 or head.kind == ACK:
            return
        if is_response(data):
            self.repetition.answered(connection, head, data)
            self.note_answer(connection, head, data)
        else:
            connection.asked_at = self.now
            self.asked.hold(connection, head, data, self.now)

    def note_answer(self, connection: Connection, head: Head, data: bytes) -> None:
        """Track ringing calls, because their connection may stay idle for minutes."""
        if data[STATUS_AT] == PROVISIONAL:
            until = self.now + self.admission.bounds.ringing_s
            connection.note_ringing(data[head.branch : head.branch_end], until)
        elif connection.ringing and head.kind != CANCEL:
            connection.ringing.pop(data[head.branch : head.branch_end], None)

    def queue(self, connection: Connection, message: bytes) -> None:
        """Queue a message to be written at the end of this loop iteration."""
        if not connection.output:
            self.written.append(connection)
        connection.queue(message)

    def flush(self) -> None:
        """Write the queued output of all connections."""
        if not self.written:
            return
        written, self.written = self.written, []
        output = [self.taken(connection) for connection in written]
        for at, connection in enumerate(written):
            if output[at]:
                self.write(connection, output[at])
            if connection.has_ended:
                self.leave(connection)

    def taken(self, connection: Connection) -> bytes:
        """Return a connection's pending output; on a TLS error, close it and return b""."""
        try:
            return connection.taken()
        except ssl.SSLError as error:
            self.close(connection, error.reason or "TLS")
            return b""

    def write(self, connection: Connection, data: bytes) -> None:
        """Write to the socket and buffer the rest; close the connection on buffer overflow."""
        if connection.state == CLOSED:
            return
        if connection.unsent:
            connection.unsent += data
        elif data:
            connection.unsent = self.put(connection, data)
            if connection.unsent:
                self.watch(connection)
        if connection.unsent and len(connection.unsent) > self.admission.bounds.unsent_bytes:
            self.counters.add(ids.STREAMS_STUCK, 1)
            self.close(connection, "peer is not reading")

    def put(self, connection: Connection, data: bytes) -> bytes:
        """Write to the socket and return the bytes that it did not accept."""
        try:
            sent = transmit(connection.fd, data)
        except OSError as error:
            self.close(connection, error.strerror or "")
            return b""
        return data[sent:] if sent < len(data) else b""

    def writable(self, connection: Connection) -> None:
        """Handle a writable socket: complete an outbound connect, or write buffered data."""
        if connection.state == CONNECTING:
            if failure(connection.fd):
                self.close(connection, "connection attempt failed")
                return
            try:
                connection.state = self.greeter.answered(connection)
            except (ValueError, ssl.SSLError):  # the name from a Via may be invalid
                self.close(connection, "invalid TLS server name")
                return
            if connection.state == OPEN:
                self.greeted(connection)
            self.write(connection, self.taken(connection))
        elif connection.unsent:
            connection.unsent = self.put(connection, connection.unsent)
        if not connection.unsent:
            self.watch(connection)
            if connection.has_ended:
                self.leave(connection)

    def watch(self, connection: Connection) -> None:
        """Update a connection's epoll mask, so that end of input is reported only once."""
        if connection.state != CLOSED:
            wanted = 0 if connection.has_ended else select.EPOLLIN
            self.poller.modify(connection.fd, wanted | (OUT if connection.unsent else 0))

    # -- closing -------------------------------------------------------------------------------

    def hear_end(self, connection: Connection) -> None:
        """Handle end of input. The peer may have only half-closed and still expect responses."""
        if connection.has_ended:  # second event: the peer has closed both directions
            self.close(connection, "closed by the peer")
            return
        connection.has_ended = True
        self.leave(connection)
        if connection.state != CLOSED:
            self.flows.end(connection.slot)
            self.forget_way(connection)
            self.return_requests(connection)
            self.watch(connection)

    def leave(self, connection: Connection) -> None:
        """Close a half-closed connection once no responses are outstanding."""
        if not connection.is_waiting and not (
            connection.state == OPEN and self.is_awaited(connection)
        ):
            self.close(connection, "closed by the peer")

    def look_at(self, connection: Connection, matter: int, now: float) -> None:
        """Handle a connection's partial message, handshake or idle check timer."""
        if connection.state == CLOSED:
            return
        if matter == MESSAGE:
            if connection.begun_at and now - connection.begun_at >= MESSAGE_S:
                self.close(connection, "timeout on incomplete message")
            return
        if matter == GREETING:
            if connection.state != OPEN:
                self.close(connection, "handshake timeout")
            return
        if connection.has_ended:
            self.leave(connection)
            self.watching.start(now + WATCH_S, connection, LOOK)
            return
        silence = now - connection.heard_at
        if self.flows.is_bound(connection.source.flow):
            patience = self.admission.bounds.bound_s
        else:
            patience = IDLE_S if connection.has_spoken or connection.is_ours else SILENT_S
        is_used = self.awaits_answer(connection, now) or connection.rings(now)
        if silence >= patience and not is_used:
            self.close(connection, "idle")
            return
        if connection.frames is not None:
            # browser scripts cannot ping, and HTTP proxies close idle connections
            self.greeter.ping(connection)
            self.written.append(connection)
        self.watching.start(now + WATCH_S, connection, LOOK)
