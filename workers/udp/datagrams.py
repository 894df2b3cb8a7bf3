"""Pure-Python equivalent of datagrams.pyx, with one system call per datagram.

It is imported when that module is not compiled.
"""

from __future__ import annotations

import os
import select
import socket
import struct
from typing import Any, Final

from proxy.limits.source_keys import source_key_from_sockaddr
from proxy.registrar.nat_pings import parse_ping_response
from proxy.shm.flood_guard import FloodGuard
from proxy.sip.address import Address, parse_address
from proxy.sip.scanner import can_any_worker_handle_request, datagram_call_id_hash
from proxy.transaction.layer import Transaction
from workers.udp.dispatch import CallToWorkerDispatcher
from workers.udp.loop_io import BatchSocket, IncomingDatagram, Poller

OutgoingDatagram = tuple[bytes, Address, int, Transaction | None]

MAX_DATAGRAMS_PER_READ: Final = 64
# consecutive full batches that mean this worker is overloaded
OVERLOADED_AFTER_FULL_BATCH_COUNT: Final = 3
MAX_DATAGRAM_BYTES: Final = 65_536
MAX_DATAGRAMS_DISCARDED_AT_ONCE: Final = 65_536
SEND_TIMEOUT_MS: Final = 20
SO_TIMESTAMPNS: Final = 35  # asm-generic/socket.h
SO_MEMINFO: Final = 55
SO_MEMINFO_STRUCT: Final = struct.Struct("9I")  # linux/sock_diag.h; the last is SK_MEMINFO_DROPS
TIMESPEC_STRUCT: Final = struct.Struct("qq")
# Harmless receive errors: nothing to read, or an ICMP error for an earlier datagram.
_HARMLESS_RECEIVE_ERRORS: Final = (BlockingIOError, InterruptedError, ConnectionRefusedError)


def is_dropped_by_flood_guard(guard: FloodGuard, sockaddr: bytes, data: bytes) -> bool:
    """Return True if the flood guard drops a datagram; responses are exempt and not counted."""
    return guard.drops_message(source_key_from_sockaddr(sockaddr), data)


def receive_datagram(fd: int) -> bytes | None:
    """Return the next datagram of a connected socket.

    The result is empty if the peer's port is closed, and None if there is no datagram or after another error.
    """
    try:
        return os.read(fd, MAX_DATAGRAM_BYTES)
    except ConnectionRefusedError:
        return b""
    except OSError:
        return None


def send_datagram(fd: int, data: bytes) -> bool:
    """Send a datagram on a connected socket. Return False if the peer's port is closed; ignore other errors."""
    try:
        os.write(fd, data)
    except OSError as error:
        return not isinstance(error, ConnectionRefusedError)
    return True


class SystemPoller(Poller):
    """The epoll set and clocks that a real worker's event loop uses. In plain Python, this class
    adds nothing to `Poller`; the compiled version in datagrams.pyx makes the system calls directly.
    """


class DatagramSocket(BatchSocket):
    """One bound UDP socket of one worker."""

    def __init__(self, fd: int, listener: int) -> None:
        self.fd = fd
        self.listener = listener
        self.flood_guard = None
        self.anycast_router: Any = None
        self.last_batch_queue_delay_ns = 0
        self.last_send_errno = 0
        self._consecutive_full_batch_count = 0
        self._socket = socket.socket(fileno=fd)
        self._socket.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)

    def __del__(self) -> None:
        self._socket.detach()  # the descriptor is owned elsewhere

    def receive(
        self, dispatch: CallToWorkerDispatcher, now_ns: int, max_wait_ns: int, batch: list[IncomingDatagram], limit: int
    ) -> int:
        """Receive up to `limit` datagrams and return how many were read.

        Datagrams that this worker handles are appended to `batch`. The others are passed to the
        worker that owns their call.
        """
        datagrams = self._read_datagrams(min(limit, MAX_DATAGRAMS_PER_READ), now_ns)
        self.last_batch_queue_delay_ns = min(max(now_ns - datagrams[0][0], 0), max_wait_ns) if datagrams else 0
        received_ns = now_ns - self.last_batch_queue_delay_ns
        self._consecutive_full_batch_count = self._consecutive_full_batch_count + 1 if len(datagrams) == limit else 0
        should_spread = self._consecutive_full_batch_count >= OVERLOADED_AFTER_FULL_BATCH_COUNT
        for _, source, data in datagrams:
            if self.flood_guard is not None and is_dropped_by_flood_guard(self.flood_guard, source, data):
                continue
            if self.anycast_router is not None and self.anycast_router.forward_if_owned_by_other_node(
                self.listener, source, data
            ):
                continue
            if (
                dispatch.received_keepalive_responses is not None
                and (pong := parse_ping_response(data, len(data))) >= 0
            ):
                dispatch.received_keepalive_responses.append(pong)
                continue
            datagram = (self.listener, source, received_ns, data)
            if should_spread or not can_any_worker_handle_request(data):
                if dispatch.pass_to_owner_worker(*datagram):
                    continue
            elif dispatch.pass_to_draining_worker(datagram_call_id_hash(data), *datagram):
                continue
            batch.append(datagram)
        return len(datagrams)

    def _read_datagrams(self, limit: int, now_ns: int) -> list[tuple[int, bytes, bytes]]:
        """Read up to `limit` datagrams as (kernel timestamp, source sockaddr, data)."""
        datagrams: list[tuple[int, bytes, bytes]] = []
        while len(datagrams) < limit:
            try:
                data, ancillary, _, name = self._socket.recvmsg(MAX_DATAGRAM_BYTES, 64, socket.MSG_DONTWAIT)
            except _HARMLESS_RECEIVE_ERRORS:
                break
            timespec = ancillary[0][2] if ancillary else b""
            seconds, ns = TIMESPEC_STRUCT.unpack(timespec) if len(timespec) == TIMESPEC_STRUCT.size else (0, now_ns)
            datagrams.append((seconds * 1_000_000_000 + ns, _to_raw_sockaddr(name), data))
        return datagrams

    def discard_queued(self) -> int:
        """Discard up to `MAX_DATAGRAMS_DISCARDED_AT_ONCE` queued datagrams and return their number."""
        discarded = 0
        while discarded < MAX_DATAGRAMS_DISCARDED_AT_ONCE and (
            datagrams := self._read_datagrams(MAX_DATAGRAMS_PER_READ, 0)
        ):
            discarded += len(datagrams)
        return discarded

    def kernel_drop_count(self) -> int:
        """Return the number of datagrams the kernel dropped because the receive buffer was full."""
        return self._read_meminfo()[-1]

    def receive_buffer_fill(self) -> float:
        """Return the used fraction of the receive buffer."""
        used_bytes, size_bytes, *_ = self._read_meminfo()
        return used_bytes / size_bytes

    def _read_meminfo(self) -> tuple[int, ...]:
        return SO_MEMINFO_STRUCT.unpack(self._socket.getsockopt(socket.SOL_SOCKET, SO_MEMINFO, SO_MEMINFO_STRUCT.size))

    def send(self, outbox: list[OutgoingDatagram], failed_entries: list[OutgoingDatagram]) -> None:
        """Send each outbox entry; append those that fail permanently to `failed_entries`."""
        for entry in outbox:
            try:
                self._send(entry[0], _to_socket_tuple(entry[1]))
            except OSError as error:
                self.last_send_errno = error.errno or 0
                failed_entries.append(entry)

    def _send(self, data: bytes, destination: tuple[str | int, ...]) -> None:
        """Send one datagram, waiting up to `SEND_TIMEOUT_MS` if the send buffer is full."""
        try:
            self._socket.sendto(data, socket.MSG_DONTWAIT, destination)
        except BlockingIOError:
            poll = select.poll()
            poll.register(self.fd, select.POLLOUT)
            poll.poll(SEND_TIMEOUT_MS)
            self._socket.sendto(data, socket.MSG_DONTWAIT, destination)


def _to_raw_sockaddr(address: tuple[str, int] | tuple[str, int, int, int]) -> bytes:
    """Convert a Python socket address tuple into raw sockaddr bytes."""
    raw = parse_address(address[0].partition("%")[0].encode(), address[1]).sockaddr
    return raw if len(address) == 2 else raw[:24] + struct.pack("=I", address[3])


def _to_socket_tuple(address: Address) -> tuple[str | int, ...]:
    """Convert an `Address` into a Python socket address tuple."""
    host = address.host.decode().strip("[]")
    if not address.is_v6:
        return host, address.port
    return host, address.port, 0, struct.unpack_from("=I", address.sockaddr, 24)[0]
