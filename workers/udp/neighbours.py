"""Lets an idle worker also read another worker's sockets, to reduce latency at low traffic.

The workers form a ring, and each watches the sockets of the worker that follows it, called the next
worker.

At low traffic, each datagram has to wake a worker. If that worker's CPU is busy, the datagram waits
for milliseconds. With two workers watching each socket, the kernel wakes whichever of them is
asleep.

This is turned off at high traffic, because it is then cheaper to let datagrams accumulate into
batches. It is also off if most traffic belongs to calls, because those messages would have to be
passed back to the worker that owns the call.
"""

from __future__ import annotations

import select
from typing import TYPE_CHECKING, Final

from proxy.limits.counters import EVENT_LOOP_ITERATIONS, RECEIVED_DATAGRAMS
from proxy.limits.measures import BASE_COLUMN_OF_REQUESTS_RECEIVED, COUNTED_SIP_METHODS
from workers.system.descriptors import EPOLLEXCLUSIVE

if TYPE_CHECKING:
    from workers.udp.datagrams import DatagramSocket
    from workers.udp.event_loop import WorkerEventLoop

MAX_DATAGRAM_BATCH_TO_KEEP_HELPING: Final = 4  # datagrams per iteration above which helping stops
# datagrams per iteration at or below which helping starts
MAX_DATAGRAM_BATCH_TO_START_HELPING: Final = 2
OPTIONS_AND_REGISTER_COUNTER_IDS: Final = tuple(
    BASE_COLUMN_OF_REQUESTS_RECEIVED + COUNTED_SIP_METHODS.index(each) for each in ("OPTIONS", "REGISTER")
)


class SocketWorkStealer:
    """Makes an idle worker also read the sockets of the next worker, while traffic is low. A
    datagram on those sockets then wakes whichever of the two workers is asleep. This lowers latency
    if the other worker's CPU is busy.
    """

    def __init__(self, sockets: list[DatagramSocket], loop: WorkerEventLoop, poller: select.epoll) -> None:
        self.sockets = {socket.fd: socket for socket in sockets}
        self.loop = loop
        self.poller = poller
        self.last_datagram_count = self.last_loop_iteration_count = self.last_stateless_request_count = 0

    def update_watched_sockets(self, is_serving: bool) -> None:
        """Start or stop reading a neighbouring worker's sockets in addition to this worker's own.

        Two readers per socket reduce latency, but are used only at low traffic and while this
        worker is serving. This is called on each heartbeat, and immediately when this worker stops
        reading sockets.
        """
        counters = self.loop.counters
        iterations, datagrams = (counters.get(EVENT_LOOP_ITERATIONS), counters.get(RECEIVED_DATAGRAMS))
        stateless_requests = sum(counters.get(counter) for counter in OPTIONS_AND_REGISTER_COUNTER_IDS)
        should_watch = is_serving and should_read_next_workers_sockets(
            bool(self.loop.other_worker_sockets_by_fd),
            iterations - self.last_loop_iteration_count,
            datagrams - self.last_datagram_count,
            stateless_requests - self.last_stateless_request_count,
        )
        (self.last_loop_iteration_count, self.last_datagram_count, self.last_stateless_request_count) = (
            iterations,
            datagrams,
            stateless_requests,
        )
        if should_watch and not self.loop.other_worker_sockets_by_fd:
            for fd, sock in self.sockets.items():
                sock.flood_guard = self.loop.flood_guard
                sock.anycast_router = self.loop.sockets[0].anycast_router
                self.poller.register(fd, select.EPOLLIN | EPOLLEXCLUSIVE)
            self.loop.other_worker_sockets_by_fd = self.sockets
        elif not should_watch and self.loop.other_worker_sockets_by_fd:
            for fd in self.sockets:
                self.poller.unregister(fd)
            self.loop.other_worker_sockets_by_fd, self.loop.readable_other_worker_sockets = {}, []


def should_read_next_workers_sockets(
    is_already_reading: bool, loop_iterations: int, datagram_count: int, register_and_options_count: int
) -> bool:
    """Return True if this worker should also read the sockets of the worker that follows it.

    Traffic must be low, and at least half of it must be REGISTER or OPTIONS requests, which any
    worker can handle. If the worker is already reading those sockets (`is_already_reading`), a
    separate traffic threshold applies.

    `datagram_count` is the number of datagrams received in `loop_iterations` loop iterations.
    `register_and_options_count` is the number of REGISTER and OPTIONS requests among them.
    """
    return (
        datagram_count
        <= (MAX_DATAGRAM_BATCH_TO_KEEP_HELPING if is_already_reading else MAX_DATAGRAM_BATCH_TO_START_HELPING)
        * loop_iterations
        and datagram_count <= 2 * register_and_options_count
    )
