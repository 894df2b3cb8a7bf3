"""One turn of a UDP worker: all that happens between two sleeps.

Receive a batch from every socket, hand off what other workers own, take in what they handed to us,
run the core on all of it, fire due timers, send everything. Then sleep until something happens.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from proxy.constants import INTERNAL_LISTENER, TRANSPORTS
from proxy.core.proxy_core import ProxyCore
from proxy.limits.counters import (
    HANDED_IN,
    INBOX_WAKEUPS,
    NEIGHBOUR_DATAGRAMS,
    RECEIVED_DATAGRAMS,
    SEND_ERRORS,
    SENT_DATAGRAMS,
    STALE_DATAGRAMS,
    TURNS,
)
from proxy.shm.flood_guard import FloodGuard
from proxy.shm.inbox import Inbox
from proxy.sip.address import Address
from proxy.transaction.layer import Outgoing
from proxy.transaction.states import Stimulus
from workers.system.wakeups import Readers
from workers.udp.stream_sender import StreamSender
from workers.udp.traffic import Traffic

if TYPE_CHECKING:
    from workers.udp.datagrams import DatagramSocket, Incoming
    from workers.udp.dispatch import Dispatch
    from workers.udp.draining import DrainingPublisher
    from workers.udp.resolver import Resolver

Event = tuple[int, int]  # a descriptor and what epoll says of it

BATCH = 64
EVENTS = 16  # that epoll tells at a time; by default it makes room for a thousand, each time
FEWEST = 8  # a turn takes in, however long each of them takes
LONG_TURN = 0.002  # seconds of work after which answers should be on their way
IDLE_SECONDS = 0.1  # the longest sleep between two heartbeats while there is anything to do
STALE_SECONDS = 2.0  # between two turns: what waits then may have been sent as long ago
SECOND = 1.0
NAP = 0.002  # seconds in which more answers to pings gather: each would cost a wake-up
OFTEN = 0.05  # seconds between two looks at what may be over
BRIEF = 0.01  # how long timers may wait for something else to do
SHORT = 80  # bytes of a message in the log
TRANSPORT_ERROR = int(Stimulus.TRANSPORT_ERROR)


class EventLoop:
    """The sockets, the inbox and the core of one worker, and what it does with them."""

    def __init__(
        self,
        core: ProxyCore,
        sockets: list[DatagramSocket],
        dispatch: Dispatch,
        inbox: Inbox,
        wake_fd: int,
        readers: Readers,
        resolver: Resolver,
    ) -> None:
        self.core = core
        self.worker = core.worker
        self.layer = core.worker.layer
        self.counters = core.worker.counters
        self.sockets = sockets
        self.reading: list[DatagramSocket] = []  # of these sockets
        self.by_descriptor: dict[int, DatagramSocket] = {}  # the same
        self.found: list[DatagramSocket] | None = None  # those epoll found readable; None: unasked
        self.senders = {sock.listener: sock for sock in reversed(sockets)}
        self.dispatch = dispatch
        self.inbox = inbox
        self.wake_fd = wake_fd
        self.readers = readers
        self.resolver = resolver
        self.neighbours: dict[int, DatagramSocket] = {}  # read when epoll says so
        self.lent: list[DatagramSocket] = []  # the neighbours' that were found readable
        self.guard: FloodGuard | None = None
        self.waits: list[Callable[[float], None]] = []  # told the time: what may be over
        self.waits_at = 0.0  # when they are told next: not after each turn, which may be short
        self.each_second: list[Callable[[], None]] = []
        self.second_at = 0.0
        self.taken_at = 0.0  # when it was last awake; 0: nothing waits that nobody looked after
        self.emptied_at = 0.0  # when the last turn began that left nothing unread
        self.traffic = Traffic(self.counters)
        self.waited_ns = 0  # how long the oldest of what this turn took in had waited
        self.standing_ns = 0  # the same where the turn could not take in all there was
        self.heard_at = 0.0  # when anything came in
        self.passed_at = 0.0  # when time was last let pass
        self.longest = IDLE_SECONDS  # it may sleep; once: who is woken has something to do
        self.streams: StreamSender | None = None  # None: there is nothing but UDP
        self.pongs = 0  # that the pinger has still to hear of
        self.may_nap = False  # nothing came but answers to pings, and more of them will
        self.keeping: DrainingPublisher | None = None  # what others have to know before it is sent
        self.most = BATCH  # to take in at a time
        self.worked = 0.0  # the processor time of this process after a turn that was full

    def take(self) -> bool:
        """Take in what is there, decide, fire timers, send; whether a batch was full."""
        received_ns = self.tell_time()
        stood_still = self.worker.now - self.taken_at
        if stood_still > STALE_SECONDS and self.taken_at > 0:
            self.discard(stood_still)
        if self.emptied_at <= 0:
            self.emptied_at = self.taken_at if self.taken_at > 0 else self.worker.now
        self.taken_at = self.worker.now
        batch: list[Incoming] = []
        count = self.receive(received_ns, batch)
        more = self.standing_ns > 0
        handed_in = self.inbox.pop(self.most)
        if handed_in:
            self.counters.add(HANDED_IN, len(handed_in))
            handed_ns = handed_in[0][2]
            if handed_ns:  # else it is no datagram, or came with no time
                self.look_at(received_ns - handed_ns, len(handed_in) == self.most)
        self.watch_queues(received_ns)
        if count and not (batch or handed_in) and self.worker.now < self.passed_at + BRIEF:
            self.heard_at = self.taken_at
            self.counters.add(RECEIVED_DATAGRAMS, count)
            self.counters.add(TURNS, 1)
            self.gather_pongs(count, more)
            return more  # answers to pings, or what others see to: there is nothing to do
        self.passed_at = self.worker.now
        if handed_in:
            self.traffic.received(handed_in)
            self.core.receive_batch(handed_in)
        if batch:
            self.traffic.received(batch)
            self.core.receive_batch(batch)
        self.let_time_pass(self.worker.now)
        self.readers.wake()
        if self.layer.outbox:
            self.flush()
        if count or handed_in:
            self.heard_at = self.taken_at
            self.counters.add(RECEIVED_DATAGRAMS, count)
            self.counters.add(TURNS, 1)
            self.traffic.settle(self.waited_ns, int((time.monotonic() - self.worker.now) * 1e9))
        self.fit(self.standing_ns > 0)
        return more

    def gather_pongs(self, count: int, more: bool) -> None:
        """Let the next answers to pings wait for each other, if there was nothing else."""
        pongs = len(self.dispatch.pongs or ())
        self.may_nap = not more and pongs == self.pongs + count
        self.pongs = pongs

    def listen(self) -> list[Incoming]:
        """Let in what this node's processes say; gives the datagrams that workers handed over."""
        self.tell_time()
        came = self.inbox.pop(BATCH)
        self.core.receive_batch([each for each in came if each[0] == INTERNAL_LISTENER])
        self.let_time_pass(self.worker.now)
        return [each for each in came if each[0] != INTERNAL_LISTENER]

    def fit(self, is_full: bool) -> None:
        """Take in fewer at a time if each takes long: what has to be sent waits for the last."""
        before = self.worked
        self.worked = time.thread_time() if is_full else 0.0
        took = self.worked - before if before > 0 else 0.0
        if took > LONG_TURN:
            self.most = max(self.most // 2, FEWEST)
        elif took < LONG_TURN / 4:
            self.most = min(self.most * 2, BATCH)

    def receive(self, now_ns: int, batch: list[Incoming]) -> int:
        """Read each socket that may have something; how many datagrams, ours and others'."""
        now = self.worker.now
        # What the wall clock says of the past is believed no further than this.
        most_ns = int((now - self.emptied_at) * 1e9)
        count = 0
        self.waited_ns = self.standing_ns = 0
        reading = self.reading if self.found is None else self.found
        self.found = None
        for sock in reading:
            received = sock.receive(self.dispatch, now_ns, most_ns, batch, self.most)
            if received:
                count += received
                self.look_at(sock.waited_ns, received == self.most)
        if self.standing_ns == 0:
            self.emptied_at = now
        if self.lent:
            count += self.help_out(now_ns, most_ns, batch)
        if len(batch) < count:
            self.dispatch.wake()
        return count

    def look_at(self, waited_ns: int, is_full: bool) -> None:
        """The oldest of a batch has waited so long; a full batch leaves more behind."""
        self.waited_ns = max(self.waited_ns, waited_ns)
        if is_full:
            self.standing_ns = max(self.standing_ns, waited_ns, 1)

    def watch_queues(self, now_ns: int) -> None:
        """Let the shedder know how long messages have waited by now."""
        shedder = self.worker.shedder
        waited, standing = self.waited_ns / 1e9, self.standing_ns / 1e9
        shedder.observe(waited, standing, self.worker.now)
        shedder.date(waited, standing, now_ns)

    def help_out(self, now_ns: int, most_ns: int, batch: list[Incoming]) -> int:
        """Read the neighbours' sockets that nobody else is awake for."""
        count = 0
        for sock in self.lent:
            count += sock.receive(self.dispatch, now_ns, most_ns, batch)
        self.lent = []
        self.counters.add(NEIGHBOUR_DATAGRAMS, count)
        return count

    def discard(self, stood_still: float) -> None:
        """Throw away what came while this process was stopped, or could not run.

        Whoever sent it sends it again, or has long turned to another node: an old REGISTER would
        undo what that one has accepted since.
        """
        count = 0
        for sock in (*self.reading, *self.neighbours.values()):
            count += sock.discard()
        self.counters.add(STALE_DATAGRAMS, count)
        self.worker.log.warning("stood still", seconds=round(stood_still, 1), dropped=count)

    def use_guard(self, guard: FloodGuard | None) -> None:
        """Let another guard watch the sockets: whom it trusts has changed."""
        self.guard = guard
        for sock in (*self.sockets, *self.neighbours.values()):
            sock.guard = guard

    def tell_time(self) -> int:
        """Tell everybody what time it is; the wall clock in nanoseconds."""
        wall_ns = time.time_ns()
        self.worker.set_time(time.monotonic(), wall_ns // 1_000_000)
        if self.guard is not None:
            self.guard.now_ms = int(self.worker.now * 1_000)
        return wall_ns

    def let_time_pass(self, now: float) -> None:
        """Fire what is due; an exception costs the timer that raised it and no more."""
        try:
            self.layer.timers.fire_due(now)
            if self.resolver.running or self.resolver.waiting:
                self.resolver.expire()
            if now >= self.waits_at:
                self.waits_at = now + OFTEN
                for expire in self.waits:
                    expire(now)
        except Exception as error:  # noqa: BLE001 - one transaction must not end a worker
            self.core.survive(error)
        if now >= self.second_at:
            self.second_at = now + SECOND
            for act in self.each_second:
                act()

    def flush(self) -> None:
        """Send the outbox, each listener's part by its own socket."""
        outbox = self.layer.outbox
        self.layer.outbox = []
        if self.keeping is not None:
            self.keeping.note(outbox)
        failed: list[Outgoing] = []
        datagrams = outbox if self.streams is None else self.streams.take(outbox, failed)
        if len(self.senders) == 1:
            self.sockets[0].send(datagrams, failed)
        else:
            for listener, sender in self.senders.items():
                sender.send([entry for entry in datagrams if entry[2] == listener], failed)
        if self.streams is not None:
            self.streams.finish(failed)
        self.traffic.sent(outbox)
        self.counters.add(SENT_DATAGRAMS, len(outbox) - len(failed))
        if failed:
            self.report(failed)

    def report(self, failed: list[Outgoing]) -> None:
        """Tell transactions that their datagram could not leave (§17.1.4)."""
        self.counters.add(SEND_ERRORS, len(failed))
        for data, address, listener, transaction in failed:
            self.worker.log.warning(
                "send failed",
                message=data[:SHORT].partition(b"\r\n")[0],
                address=address.hostport,
                transport=TRANSPORTS[address.transport],
                reason=self.reason_unsent(address, listener),
            )
            if transaction is not None:
                try:
                    self.layer.drive(transaction, TRANSPORT_ERROR, None, self.worker.now)
                except Exception as error:  # noqa: BLE001 - as in let_time_pass
                    self.core.survive(error)

    def reason_unsent(self, address: Address, listener: int) -> str:
        """Why a message could not leave, for the log."""
        if address.transport:
            return "its connection is closed" if address.flow else "no process takes it"
        sock = self.senders.get(listener, self.sockets[0])
        return os.strerror(sock.refusal)

    def rest(self, poll: Callable[[float, int], list[Event]]) -> list[Event]:
        """Sleep by `poll` until something happens; what has, on other than our own descriptors."""
        if self.may_nap:
            self.may_nap = False
            time.sleep(NAP)
        if not self.inbox.announce_sleep():
            return []
        ready = poll(self.poll_timeout(), EVENTS)
        self.longest = IDLE_SECONDS
        self.inbox.awake()
        self.found = []
        others: list[Event] = []
        for event in ready:
            fd = event[0]
            if fd in self.by_descriptor:
                self.found.append(self.by_descriptor[fd])
            elif fd == self.wake_fd:
                self.counters.add(INBOX_WAKEUPS, 1)
            elif fd in self.neighbours:
                self.lent.append(self.neighbours[fd])
            else:
                others.append(event)
        return others

    def poll_timeout(self) -> float:
        """How long the worker may sleep, seconds."""
        if self.layer.outbox:  # what came of a datagram that could not be sent
            return 0.0
        wait = self.longest
        if wait > IDLE_SECONDS:
            wait = min(wait, self.second_at - time.monotonic())
        deadline = self.layer.timers.next_deadline()
        if deadline is not None:  # a timer alone is no reason to wake: there is soon a message
            wait = min(wait, max(deadline - time.monotonic(), BRIEF))
        return max(wait, 0.0)
