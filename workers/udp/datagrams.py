"""Batched UDP I/O. datagram_calls.pyx makes the system calls, and the simulations replace only those.

One system call receives a batch of datagrams. Outgoing datagrams are sorted by destination and
size, and runs of equal size to one destination (a trunk, a load balancer) pass through the kernel
once (UDP_SEGMENT); each still arrives as a separate datagram.
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING

import cython

from proxy.registrar.ping_batch import PingBatch
from proxy.sip.address import Address
from proxy.sip.scanner import datagram_call_id_hash
from workers.udp.datagram_calls import DatagramCalls, EpollCalls, read_monotonic_s, read_wall_ns
from workers.udp.loop_io import BatchSocket, Poller

if not cython.compiled:
    from proxy.registrar.ping_batch import SOCKADDR_OFFSET, SOCKADDR_SIZE_OFFSET
    from proxy.shm.little_endian import get_u16, get_u32

if TYPE_CHECKING:
    import select

    from proxy.transaction.layer import QueuedOutgoingDatagram

_SEND_TIMEOUT_MS = 20
_MAX_RUN_BYTES = 60_000
_MAX_SEGMENT_BYTES = 1_400  # a larger datagram may exceed the path's MTU, which segments must not
_MAX_UNSEGMENTED = 65_536  # maximum datagrams sent singly after segmentation fails repeatedly
_SORT_WINDOW = 256  # entries sorted at a time: rank and index must each fit in one byte
_IPV4_ADDRESS_OFFSET = 4  # in a sockaddr
_IPV6_ADDRESS_TAIL_OFFSET = 20


class SystemPoller(Poller):
    """A `Poller` that calls the C library directly."""

    def __init__(self, epoll: select.epoll) -> None:
        Poller.__init__(self, epoll)
        self._calls = EpollCalls(epoll.fileno())

    def wait(self, timeout_s: float) -> int:
        """Wait for events, store them in `ready_fds` and `ready_event_masks`, and return their number."""
        count = self._calls.wait(timeout_s)
        for index in range(count):
            self.ready_fds[index] = self._calls.fd_at(index)
            self.ready_event_masks[index] = self._calls.mask_at(index)
        return count

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        return read_monotonic_s()

    def wall_ns(self) -> int:
        """Return the wall-clock time in nanoseconds."""
        return read_wall_ns()


class DatagramSocket(BatchSocket):
    """One bound UDP socket of one worker."""

    def __init__(self, fd: int, listener: int, calls: DatagramCalls | None = None) -> None:
        BatchSocket.__init__(self, fd, listener)
        self._calls = DatagramCalls(fd) if calls is None else calls
        self.unsegmented_count = 0  # datagrams to send singly before segmentation is tried again
        self._segment_failure_count = 0  # since the last success
        if not cython.compiled:
            self._ranks, self._sort_keys = [0] * _SORT_WINDOW, [0] * _SORT_WINDOW

    def read(self, limit: int) -> int:
        """Read up to `limit` datagrams, note when the first has arrived, and return their number."""
        count = self._calls.read(limit)
        if count:
            self.first_received_ns = self._calls.first_received_ns(self.first_received_ns)
        return count

    def data_at(self, index: int) -> bytes:
        """Return a datagram of the last `read`."""
        return self._calls.data_at(index)

    def source_at(self, index: int) -> bytes:
        """Return the raw sockaddr of that datagram's sender."""
        return self._calls.source_at(index)

    def kernel_drop_count(self) -> int:
        """Return the number of datagrams the kernel dropped because the receive buffer was full."""
        return self._calls.kernel_drop_count()

    def receive_buffer_fill(self) -> float:
        """Return the used fraction of the receive buffer."""
        return self._calls.receive_buffer_fill()

    def send(self, outbox: list[QueuedOutgoingDatagram], failed_entries: list[QueuedOutgoingDatagram]) -> None:
        """Send `outbox`, keeping each call's order, and append the entries that fail permanently to `failed_entries`.

        A full send buffer is waited for at most `_SEND_TIMEOUT_MS`.
        """
        calls, position = self._calls, 0
        if calls.can_segment and len(outbox) > 2:
            outbox = self._sort_into_runs(outbox)
        while position < len(outbox):
            first_run = self._fill_batch(outbox, position)
            sent = calls.flush()
            if sent > 0:
                position += sent
                self.unsegmented_count = max(self.unsegmented_count - calls.sent_message_count, 0)
                if sent > calls.sent_message_count:
                    self._segment_failure_count = 0
            elif sent == -errno.EINTR or (sent == -errno.EAGAIN and calls.wait_until_writable(_SEND_TIMEOUT_MS)):
                continue
            elif first_run > 1:
                # The device cannot segment (EIO) or the path MTU is small (EINVAL): send these
                # singly, and back off exponentially while the failures continue.
                self.unsegmented_count = min(first_run << min(self._segment_failure_count, 16), _MAX_UNSEGMENTED)
                self._segment_failure_count += 1
            else:
                self.last_send_errno = -sent
                failed_entries.append(outbox[position])
                position += 1

    def send_pings(self, pings: PingBatch) -> int:
        """Send the next pings of a batch that are for this listener, and return their number; 0 after an error."""
        entries, offset = pings.builder.buffer, pings.unsent_offset
        while pings.listener_at(offset) == self.listener:
            start, end = offset + SOCKADDR_OFFSET, offset + get_u32(entries, offset)
            data_start = start + get_u16(entries, offset + SOCKADDR_SIZE_OFFSET)
            if not self._calls.add_packed_message(pings.builder.backing_bytearray, start, data_start, end):
                break
            offset = end
        count = self._calls.flush()
        for _ in range(count):
            pings.unsent_offset += get_u32(entries, pings.unsent_offset)
        return max(count, 0)

    def _fill_batch(self, outbox: list[QueuedOutgoingDatagram], position: int) -> int:
        """Add the entries from `position` on to the batch while they fit. Return the datagrams of its first message."""
        calls, message_count, first_run = self._calls, 0, 0
        while position < len(outbox):
            entry = outbox[position]
            data, address = entry[0], entry[1]
            if not calls.add_message(address.sockaddr, data):
                break
            run = 1
            if calls.can_segment and message_count >= self.unsegmented_count and 0 < len(data) <= _MAX_SEGMENT_BYTES:
                run = self._extend_run(outbox, position, address, len(data))
            first_run = first_run or run
            position += run
            message_count += 1
        return first_run

    def _extend_run(self, outbox: list[QueuedOutgoingDatagram], position: int, address: Address, size: int) -> int:
        """Add the entries after `position` as segments, and return the datagrams of the message.

        They must have the same destination and size; only the last may be shorter.
        """
        run, last_size = 1, size
        while position + run < len(outbox) and last_size == size and (run + 1) * size <= _MAX_RUN_BYTES:
            entry = outbox[position + run]
            if entry[1] is not address:
                break
            data = entry[0]
            last_size = len(data)
            if not 0 < last_size <= size or not self._calls.add_segment(data):
                break
            run += 1
        return run

    def _sort_into_runs(self, outbox: list[QueuedOutgoingDatagram]) -> list[QueuedOutgoingDatagram]:
        """Return the outbox in an order in which datagrams of equal size and destination are adjacent.

        Each call's messages keep their order, because the first sort key is the number of earlier datagrams of the same
        call. Among equals, larger datagrams come first, because a run may end with a shorter one.
        """
        ordered = []
        for window in range((len(outbox) + _SORT_WINDOW - 1) // _SORT_WINDOW):
            start = window * _SORT_WINDOW
            count = min(len(outbox) - start, _SORT_WINDOW)
            for index in range(_SORT_WINDOW):
                self._ranks[index] = 0
            for index in range(count):
                self._sort_keys[index] = self._build_sort_key(outbox[start + index]) | index
            self._sort_keys_in_place(count)
            for index in range(count):
                ordered.append(outbox[start + (self._sort_keys[index] & 0xFF)])
        return ordered

    def _build_sort_key(self, entry: QueuedOutgoingDatagram) -> int:
        """Return an entry's rank in its call, a hash of its destination and its size, above eight free bits."""
        data, address, transaction = entry[0], entry[1], entry[3]
        p = data
        sockaddr = address.sockaddr
        rank = 0
        # a stateless response has no ordering constraint with other messages
        if transaction is not None or (len(data) and p[0] != ord("S")):
            call_hash = 0 if transaction is None else transaction.call_id_hash
            slot = (call_hash or datagram_call_id_hash(data)) % _SORT_WINDOW
            rank = self._ranks[slot]
            self._ranks[slot] += 1
        host = get_u32(sockaddr, _IPV6_ADDRESS_TAIL_OFFSET if address.is_v6 else _IPV4_ADDRESS_OFFSET)
        destination = host ^ address.port
        return rank << 56 | destination << 24 | 0xFFFF - min(len(data), 0xFFFF) << 8

    def _sort_keys_in_place(self, count: int) -> None:
        """Sort the first `count` keys with Shell sort, which suits few, mostly ordered keys."""
        keys, gap = self._sort_keys, 1
        while gap < count // 3:
            gap = 3 * gap + 1
        while gap:
            for index in range(gap, count):
                key, slot = keys[index], index
                while slot >= gap and keys[slot - gap] > key:
                    keys[slot] = keys[slot - gap]
                    slot -= gap
                keys[slot] = key
            gap //= 3
