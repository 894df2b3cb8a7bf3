"""The base classes through which a UDP worker's event loop uses clocks, epoll and sockets.

datagrams.py implements them with system calls. The methods are typed, so the
compiled loop can call them without creating Python objects. That saving matters at low traffic,
where every message needs a whole loop iteration.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

import cython

from proxy.limits.source_keys import source_key_from_sockaddr
from proxy.registrar.nat_pings import parse_ping_response
from proxy.sip.scanner import can_any_worker_handle_request, datagram_call_id_hash

if TYPE_CHECKING:
    import select

    from proxy.registrar.ping_batch import PingBatch
    from proxy.shm.flood_guard import FloodGuard
    from proxy.transaction.layer import QueuedOutgoingDatagram
    from workers.udp.dispatch import CallToWorkerDispatcher

IncomingDatagram = tuple[int, bytes, int, bytes]  # listener, sockaddr, receive time in ns, data
MAX_EPOLL_EVENTS = 16  # per call; the size of the arrays in loop_io.pxd
MAX_DATAGRAMS_PER_READ = 64  # as in datagram_calls.pyx
MAX_DATAGRAMS_DISCARDED_AT_ONCE = 65_536
_OVERLOADED_AFTER_FULL_BATCH_COUNT = 3  # consecutive ones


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
    """A socket that receives and sends batches of datagrams. A subclass implements how they are read and written."""

    def __init__(self, fd: int, listener: int) -> None:
        self.fd = fd
        self.listener = listener
        self.flood_guard: FloodGuard | None = None
        self.anycast_router: Any = None  # intercepts datagrams that belong to another anycast node
        self.first_received_ns = 0  # the kernel's timestamp of the last batch's first datagram
        self.last_batch_queue_delay_ns = 0  # how long that datagram has waited
        self.last_send_errno = 0  # errno of the last failed send
        self._consecutive_full_batch_count = 0

    def receive(
        self, dispatch: CallToWorkerDispatcher, now_ns: int, max_wait_ns: int, batch: list[IncomingDatagram], limit: int
    ) -> int:
        """Read up to `limit` datagrams and return how many were read.

        Datagrams that this worker must process are appended to `batch`. `dispatch` passes the
        others to the workers that own their calls.

        `now_ns` is the current time, from which each datagram's time in the socket queue is
        measured. A longer time than `max_wait_ns` counts as `max_wait_ns`.
        """
        limit = min(limit, MAX_DATAGRAMS_PER_READ)
        self.first_received_ns = now_ns
        count = self.read(limit)
        self.last_batch_queue_delay_ns = min(max(now_ns - self.first_received_ns, 0), max_wait_ns)
        received_ns = now_ns - self.last_batch_queue_delay_ns  # also for the later datagrams
        shared_received_ns: Any = received_ns  # one Python object for the batch
        self._consecutive_full_batch_count = self._consecutive_full_batch_count + 1 if count == limit else 0
        for index in range(count):
            data, source = self.data_at(index), self.source_at(index)
            if not self._intercept(dispatch, source, received_ns, data):
                batch.append((self.listener, source, shared_received_ns, data))
        return count

    def _intercept(self, dispatch: CallToWorkerDispatcher, source: bytes, received_ns: int, data: bytes) -> bool:
        """Drop a datagram, count it as a keepalive response, or pass it on. Return False if it is for this worker."""
        if self.flood_guard is not None and self.flood_guard.drops_message(source_key_from_sockaddr(source), data):
            return True
        router = self.anycast_router
        if router is not None and router.forward_if_owned_by_other_node(self.listener, source, data):
            return True
        if dispatch.received_keepalive_responses is not None:
            ping_response = parse_ping_response(data, len(data))
            if ping_response >= 0:
                dispatch.received_keepalive_responses.append(ping_response)
                return True
        is_overloaded = self._consecutive_full_batch_count >= _OVERLOADED_AFTER_FULL_BATCH_COUNT
        if is_overloaded or not can_any_worker_handle_request(data):
            return dispatch.pass_to_owner_worker(self.listener, source, received_ns, data)
        return dispatch.draining_workers is not None and dispatch.pass_to_draining_worker(
            datagram_call_id_hash(data), self.listener, source, received_ns, data
        )

    def discard_queued(self) -> int:
        """Discard up to `MAX_DATAGRAMS_DISCARDED_AT_ONCE` queued datagrams, and return their number."""
        count, discarded = MAX_DATAGRAMS_PER_READ, 0
        while count == MAX_DATAGRAMS_PER_READ and discarded < MAX_DATAGRAMS_DISCARDED_AT_ONCE:
            count = self.read(MAX_DATAGRAMS_PER_READ)
            discarded += count
        return discarded

    def read(self, limit: int) -> int:
        """Read up to `limit` datagrams, set `first_received_ns` if it is known, and return their number."""
        raise NotImplementedError

    def data_at(self, index: int) -> bytes:
        """Return a datagram of the last `read`."""
        raise NotImplementedError

    def source_at(self, index: int) -> bytes:
        """Return the raw sockaddr of the sender of a datagram of the last `read`."""
        raise NotImplementedError

    def send(self, outbox: list[QueuedOutgoingDatagram], failed_entries: list[QueuedOutgoingDatagram]) -> None:
        """Send `outbox`, and append the entries that fail permanently to `failed_entries`."""
        raise NotImplementedError

    def send_pings(self, pings: PingBatch) -> int:
        """Send the next pings of a batch that are for this listener, and return their number; 0 after an error."""
        return 0  # leaves them to `send`
