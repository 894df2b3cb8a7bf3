"""A worker's lifecycle: executing the supervisor's commands and reporting its phase.

A worker prepares, serves, and eventually stops accepting new calls, because new workers have taken
over its sockets or the server is stopping. It then finishes its calls in progress, reports how many
remain, and exits when told to. The commands are defined in proxy/shm/worker_table.py.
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
OPEN_S: Final = 3.0  # wait for responses at shutdown; calls still ringing continue elsewhere
ACK_S: Final = 1.0  # time to wait for the ACK of a 200 that was just sent
RETRY_AFTER: Final = (5, 15)  # seconds; by then another node has the address, or this one is back
TIMESPEC: Final = struct.Struct("qq")
AWAY: Final = frozenset({WorkerCommand.DRAIN, WorkerCommand.CLOSE})


class Lifecycle:
    """Executes the supervisor's commands in a worker: prepare, serve, drain, reject, exit."""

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
        # times of the shutdown command and the last final INVITE response
        self.refused_at = self.answered_at = 0.0
        self.invites = 0  # INVITEs without a final response
        self.use_policy = use_policy  # called when refuses() has changed

    # -- before serving ----------------------------------------------------------------------------

    def stand_by(self) -> bool:
        """Report readiness and wait for the next command; return False if the worker must exit."""
        self.places.reach(self.place, WorkerPhase.READY)
        while True:
            order = self.places.ordered(self.place)
            # after reading the command, so a committed revision is applied before serving
            self.child.beat()
            if order is not WorkerCommand.PREPARE:
                return order is not WorkerCommand.LEAVE
            if not self.wait(BEAT_MS):
                return False

    def wait(self, most_ms: int) -> bool:
        """Wait up to `most_ms` for a wake-up from the supervisor; return False if it is gone."""
        for fd, _ in self.bell.poll(most_ms):
            if fd == self.child.parent_fd:
                return False
            self.hear()
        return True

    def hear(self) -> None:
        """Reset the eventfd through which the supervisor signals new commands."""
        with suppress(BlockingIOError):
            os.eventfd_read(self.child.stop_fd)

    # -- commands ----------------------------------------------------------------------------------

    def look(self) -> bool:
        """Execute and acknowledge the supervisor's current command; return False to exit."""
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
        """Start reading this worker's sockets and enter the serving phase."""
        self.read_only(self.loop.sockets)
        # a restart: the loop discards datagrams that have been queued too long
        if self.child.beaten_at:
            waited_s = max((longest_wait_s(each.fd) for each in self.loop.sockets), default=0.0)
            self.loop.taken_at = max(self.child.beaten_at, time.monotonic() - waited_s)
        before = self.tallies.answer_for_sockets(self.places.drops(self.place))
        self.places.note_drops(self.place, before)
        self.places.reach(self.place, WorkerPhase.SERVING)

    def read_only(self, wanted: list[Any]) -> None:
        """Register exactly these sockets with epoll for reading."""
        wanted_fds = {each.fd: each for each in wanted}
        before = self.loop.by_descriptor
        for fd in before.keys() - wanted_fds.keys():
            self.poller.unregister(fd)
        for fd in wanted_fds.keys() - before.keys():
            # the kernel wakes only one of the sleeping readers (neighbours.py)
            self.poller.register(fd, select.EPOLLIN | select.EPOLLEXCLUSIVE)
        self.loop.reading, self.loop.by_descriptor = wanted, wanted_fds

    def drain(self) -> None:
        """Start draining: new workers read the sockets, and calls in progress stay here."""
        self.tallies.let_go_of_sockets()
        dispatch = self.loop.dispatch
        # keep the old mapping; the shared one now belongs to the new workers
        dispatch.shards = dispatch.shards.copy()
        kept = self.child.tables.kept[self.place]
        assert kept is not None
        self.loop.keeping = DrainingPublisher(kept, self.worker.layer)
        self.loop.each_second.append(self.loop.keeping.sweep)

    def notice(self) -> None:
        """Update the list of draining workers and the sockets to read after a worker table
        change.
        """
        places = self.places
        # a worker index may have been reused by a newer generation
        own = places.generation(self.place)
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

    # -- remaining work ----------------------------------------------------------------------------

    def report(self) -> None:
        """Report the draining phase and the number of unfinished requests to the supervisor."""
        unfinished = self.unfinished()
        has_more = bool(unfinished) or self.may_be_asked_again()
        phase = WorkerPhase.DRAINING if has_more else WorkerPhase.EMPTY
        self.places.reach(self.place, phase, unfinished)

    def unfinished(self) -> int:
        """Return the number of requests that still await a response in this worker.

        At shutdown, transactions count only for a few seconds; the next start or another node takes
        them over.
        """
        worker = self.worker
        delayed = worker.features.get(DelayedAnswers)
        parked = 0 if delayed is None else len(delayed.queue)
        waits = not self.places.stopping or worker.now - self.refused_at < OPEN_S
        return worker.pendings.open + parked + (worker.layer.unfinished() if waits else 0)

    def may_be_asked_again(self) -> bool:
        """Return True if retransmissions or ACKs may still arrive that only this worker can
        handle.
        """
        worker, layer = self.worker, self.worker.layer
        if not self.places.stopping:
            return bool(len(layer.servers) + len(layer.clients))
        open_invites = [one for one in layer.servers.of("INVITE") if one.state < State.COMPLETED]
        before, self.invites = self.invites, len(open_invites)
        if self.invites < before:
            self.answered_at = worker.now
        return self.answered_at > 0 and worker.now - self.answered_at < ACK_S

    def refuses(self, policy: Policy) -> Policy:
        """Return the policy to run, wrapped to reject new requests while stopping or draining."""
        if self.order is WorkerCommand.REFUSE:
            return refusing(policy, None, self.worker.counters)
        if self.order in AWAY and self.loop.reading:
            closing = frozenset(each.listener for each in self.loop.reading)
            return refusing(policy, closing, self.worker.counters)
        return policy


def longest_wait_s(fd: int) -> float:
    """Return how many seconds the oldest datagram has been queued in a socket, or 0."""
    with suppress(OSError), socket.socket(fileno=os.dup(fd)) as sock:
        room = socket.CMSG_SPACE(TIMESPEC.size)
        for *_, stamp in sock.recvmsg(0, room, socket.MSG_PEEK | socket.MSG_DONTWAIT)[1]:
            seconds, nanoseconds = TIMESPEC.unpack(stamp)
            return max(time.time() - float(seconds + nanoseconds / 1e9), 0.0)
    return 0.0


def refusing(policy: Policy, listeners: frozenset[int] | None, counters: Counters) -> Policy:
    """Wrap a policy to reject out-of-dialog requests with 503, on `listeners` or on all."""

    async def decide(request: Any) -> None:
        if request.in_dialog or (listeners is not None and request.listener not in listeners):
            await policy(request)
            return
        counters.add(REFUSED_STOPPING, 1)
        request.reply(503, headers=b"Retry-After: %d\r\n" % random.randint(*RETRY_AFTER))

    return decide
