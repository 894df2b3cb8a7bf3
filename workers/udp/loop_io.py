"""The base classes through which a UDP worker's event loop uses clocks, epoll and sockets.

datagrams.pyx has compiled implementations of them. The methods are typed, so the compiled loop can
call these implementations without creating Python objects. That saving matters at low traffic,
where every message needs a whole loop iteration.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import cython

if TYPE_CHECKING:
    import select

    from proxy.registrar.ping_batch import PingBatch
    from proxy.shm.flood_guard import FloodGuard
    from proxy.transaction.layer import QueuedOutgoingDatagram
    from workers.udp.dispatch import CallToWorkerDispatcher

IncomingDatagram = tuple[int, bytes, int, bytes]  # listener, sockaddr, receive time in ns, data
MAX_EPOLL_EVENTS = 16  # per call; the size of the arrays in loop_io.pxd


class Poller:
    """An epoll set and the clocks, used through Python's `select` and `time` modules."""

    def __init__(self, epoll: select.epoll) -> None:
        self.epoll = epoll
        if not cython.compiled:
            self.ready_fds, self.ready_event_masks = [0] * MAX_EPOLL_EVENTS, [0] * MAX_EPOLL_EVENTS

    def wait(self, timeout_s: float) -> int:
        """Wait for events, store them in `ready_fds` and `ready_event_masks`, and return their number."""
        events = self.epoll.poll(timeout_s, MAX_EPOLL_EVENTS)
        count = min(len(events), MAX_EPOLL_EVENTS)
        for index in range(count):
            self.ready_fds[index], self.ready_event_masks[index] = events[index]
        return count

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        return time.monotonic()

    def wall_ns(self) -> int:
        """Return the wall-clock time in nanoseconds."""
        return time.time_ns()


class BatchSocket:
    """A socket that receives and sends batches of datagrams; see `DatagramSocket`."""

    fd: int
    listener: int
    last_batch_queue_delay_ns: int  # queueing time of the first datagram of the last batch
    last_send_errno: int  # errno of the last failed send
    flood_guard: FloodGuard | None

    def receive(
        self, dispatch: CallToWorkerDispatcher, now_ns: int, max_wait_ns: int, batch: list[IncomingDatagram], limit: int
    ) -> int:
        """Read up to `limit` datagrams and return how many were read.

        Datagrams that this worker must process are appended to `batch`. `dispatch` passes the
        others to the workers that own their calls.

        `now_ns` is the current time, from which each datagram's time in the socket queue is
        measured. A longer time than `max_wait_ns` counts as `max_wait_ns`.
        """
        raise NotImplementedError

    def send(self, outbox: list[QueuedOutgoingDatagram], failed_entries: list[QueuedOutgoingDatagram]) -> None:
        """Send `outbox`, and append the entries that fail permanently to `failed_entries`."""
        raise NotImplementedError

    def send_pings(self, pings: PingBatch) -> int:
        """Send the next pings of a batch that are for this listener, and return their number; 0 after an error."""
        return 0  # plain Python leaves them to `send`

    def discard_queued(self) -> int:
        """Discard the queued datagrams and return their number."""
        raise NotImplementedError
