"""What a worker has been ordered to do, and how far it has come with it.

A worker prepares, serves, and one day takes on nothing new: because others have taken its place and
read its sockets, or because the server stops. Then it goes on with the calls that are under way,
says how many those are, and leaves when it is told to. The commands stand in
proxy/shm/worker_table.py.
"""

from __future__ import annotations

import os
import random
import select
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from proxy.features.sql_location.delayed_responses import DelayedAnswers
from proxy.limits.counters import REFUSED_STOPPING
from proxy.shm.worker_table import WorkerCommand, WorkerPhase
from proxy.transaction.states import State
from workers.udp.draining import DrainingPublisher

if TYPE_CHECKING:
    from proxy.api.request import Policy
    from proxy.shm.process_table import Counters
    from workers.runtime.child import Child
    from workers.udp.dispatch import Predecessor
    from workers.udp.event_loop import EventLoop
    from workers.udp.tallies import Tallies

BEAT_MS: Final = 100
OPEN_S: Final = 3.0  # for answers, when the server stops: what rings on is carried on elsewhere
ACK_S: Final = 1.0  # in which the ACK of a 200 that was sent comes back
RETRY_AFTER: Final = (5, 15)  # seconds: by then another node has the address, or this one is back
TIMESPEC: Final = struct.Struct("qq")
AWAY: Final = frozenset({WorkerCommand.DRAIN, WorkerCommand.CLOSE})


class Lifecycle:
    """One worker's orders, and what follows from them."""

    def __init__(
        self,
        child: Child,
        loop: EventLoop,
        poller: select.epoll,
        tallies: Tallies,
        predecessors: list[Predecessor],
        use_policy: Callable[[], None],
    ) -> None:
        self.child = child
        self.tallies = tallies
        self.predecessors = predecessors
        self.places = child.tables.places
        self.place = child.index
        self.loop = loop
        self.worker = loop.worker
        self.poller = poller
        self.bell = select.poll()
        for fd in (child.stop_fd, child.parent_fd):
            self.bell.register(fd, select.POLLIN)
        self.order = WorkerCommand.PREPARE
        self.seen = -1
        self.refused_at = self.answered_at = 0.0  # the order came; an INVITE had its last answer
        self.invites = 0  # without one
        self.use_policy = use_policy  # called when refuses() has changed

    # -- before it serves --------------------------------------------------------------------------

    def stand_by(self) -> bool:
        """Wait until there is something to do; False when there never will be."""
        self.places.reach(self.place, WorkerPhase.READY)
        while True:
            order = self.places.ordered(self.place)
            self.child.beat()  # after the look: what holds by then is taken over before it serves
            if order is not WorkerCommand.PREPARE:
                return order is not WorkerCommand.LEAVE
            if not self.wait(BEAT_MS):
                return False

    def wait(self, most_ms: int) -> bool:
        """Wait for the supervisor to ring; False: it is gone."""
        for fd, _ in self.bell.poll(most_ms):
            if fd == self.child.parent_fd:
                return False
            self.hear()
        return True

    def hear(self) -> None:
        """The supervisor has rung: there are orders."""
        with suppress(BlockingIOError):
            os.eventfd_read(self.child.stop_fd)

    # -- orders ------------------------------------------------------------------------------------

    def look(self) -> bool:
        """Do what is ordered by now, and say so; False: leave."""
        version, order = self.places.version, self.places.ordered(self.place)
        if order is not self.order:
            before, self.order = self.order, order
            if before is WorkerCommand.PREPARE and order is not WorkerCommand.LEAVE:
                self.serve()
            if order in AWAY and before not in AWAY:
                self.drain()
            elif order is WorkerCommand.REFUSE:
                self.refused_at = self.worker.now
                self.use_policy()
        if version != self.seen:
            self.notice()
        if order is WorkerCommand.LEAVE:
            return False
        if self.order is not WorkerCommand.SERVE:
            self.report()
        if version != self.seen:
            self.seen = version
            self.places.see(self.place, version)
        return True

    def serve(self) -> None:
        """From now on the sockets are ours."""
        self.read_only(self.loop.sockets)
        if self.child.beaten_at:  # the loop drops what has waited long for the one before
            waited_s = max((longest_wait_s(each.fd) for each in self.loop.sockets), default=0.0)
            self.loop.taken_at = max(self.child.beaten_at, time.monotonic() - waited_s)
        before = self.tallies.answer_for_sockets(self.places.drops(self.place))
        self.places.note_drops(self.place, before)
        self.places.reach(self.place, WorkerPhase.SERVING)

    def read_only(self, wanted: list[Any]) -> None:
        """Read these sockets, and no others."""
        wanted_fds = {each.fd: each for each in wanted}
        before = self.loop.by_descriptor
        for fd in before.keys() - wanted_fds.keys():
            self.poller.unregister(fd)
        for fd in wanted_fds.keys() - before.keys():
            # of those who sleep and would read it, the kernel wakes one (neighbours.py)
            self.poller.register(fd, select.EPOLLIN | select.EPOLLEXCLUSIVE)
        self.loop.reading, self.loop.by_descriptor = wanted, wanted_fds

    def drain(self) -> None:
        """Others read our sockets from now on; what is under way stays here, whoever asks."""
        self.tallies.let_go_of_sockets()
        dispatch = self.loop.dispatch
        dispatch.shards = dispatch.shards.copy()  # ours, as they were; the table is others' now
        kept = self.child.tables.kept[self.place]
        assert kept is not None
        self.loop.keeping = DrainingPublisher(kept, self.worker.layer)
        self.loop.each_second.append(self.loop.keeping.sweep)

    def notice(self) -> None:
        """Something has changed that others do: who came before us, and who reads what."""
        places = self.places
        own = places.generation(self.place)  # a place may be a later one's by now
        self.loop.dispatch.precede(
            [
                each
                for each in self.predecessors
                if places.ordered(each.place) is WorkerCommand.DRAIN
                and places.generation(each.place) < own
            ]
        )
        if self.order in AWAY:
            ours = places.listeners(self.place)
            self.read_only([each for each in self.loop.sockets if ours >> each.listener & 1])
            self.use_policy()

    # -- what is still to do -----------------------------------------------------------------------

    def report(self) -> None:
        """Say how much is under way."""
        unfinished = self.unfinished()
        has_more = bool(unfinished) or self.may_be_asked_again()
        phase = WorkerPhase.DRAINING if has_more else WorkerPhase.EMPTY
        self.places.reach(self.place, phase, unfinished)

    def unfinished(self) -> int:
        """How many requests wait for an answer here.

        When the server stops, the next start or another node takes what has none for seconds.
        """
        worker = self.worker
        delayed = worker.features.get(DelayedAnswers)
        parked = 0 if delayed is None else len(delayed.queue)
        waits = not self.places.stopping or worker.now - self.refused_at < OPEN_S
        return worker.pendings.open + parked + (worker.layer.unfinished() if waits else 0)

    def may_be_asked_again(self) -> bool:
        """Whether something may still come that only this worker knows how to take."""
        worker, layer = self.worker, self.worker.layer
        if not self.places.stopping:
            return bool(len(layer.servers) + len(layer.clients))
        open_invites = [one for one in layer.servers.of("INVITE") if one.state < State.COMPLETED]
        before, self.invites = self.invites, len(open_invites)
        if self.invites < before:
            self.answered_at = worker.now
        return self.answered_at > 0 and worker.now - self.answered_at < ACK_S

    def refuses(self, policy: Policy) -> Policy:
        """The policy as it is applied: what is new is refused while the worker takes on nothing."""
        if self.order is WorkerCommand.REFUSE:
            return refusing(policy, None, self.worker.counters)
        if self.order in AWAY and self.loop.reading:
            closing = frozenset(each.listener for each in self.loop.reading)
            return refusing(policy, closing, self.worker.counters)
        return policy


def longest_wait_s(fd: int) -> float:
    """For how long the first datagram has lain in a socket, which notes when each arrives."""
    with suppress(OSError), socket.socket(fileno=os.dup(fd)) as sock:
        room = socket.CMSG_SPACE(TIMESPEC.size)
        for *_, stamp in sock.recvmsg(0, room, socket.MSG_PEEK | socket.MSG_DONTWAIT)[1]:
            seconds, nanoseconds = TIMESPEC.unpack(stamp)
            return max(time.time() - float(seconds + nanoseconds / 1e9), 0.0)
    return 0.0


def refusing(policy: Policy, listeners: frozenset[int] | None, counters: Counters) -> Policy:
    """A policy that refuses what is no dialog's; with `listeners`, what came in by one of them."""

    async def decide(request: Any) -> None:
        if request.in_dialog or (listeners is not None and request.listener not in listeners):
            await policy(request)
            return
        counters.add(REFUSED_STOPPING, 1)
        request.reply(503, headers=b"Retry-After: %d\r\n" % random.randint(*RETRY_AFTER))

    return decide
