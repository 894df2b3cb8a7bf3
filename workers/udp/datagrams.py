"""The system calls of datagrams.pyx in plain Python, one per datagram.

It is imported when that module is not compiled.
"""

from __future__ import annotations

import os
import select
import socket
import struct
from typing import Final

from proxy.sip.address import Address, parse_address
from proxy.transaction.layer import Transaction
from workers.udp.loop_io import BatchSocket, Poller

OutgoingDatagram = tuple[bytes, Address, int, Transaction | None]

MAX_DATAGRAM_BYTES: Final = 65_536
SEND_TIMEOUT_MS: Final = 20
SO_TIMESTAMPNS: Final = 35  # asm-generic/socket.h
SO_MEMINFO: Final = 55
SO_MEMINFO_STRUCT: Final = struct.Struct("9I")  # linux/sock_diag.h; the last is SK_MEMINFO_DROPS
TIMESPEC_STRUCT: Final = struct.Struct("qq")
# Harmless receive errors: nothing to read, or an ICMP error for an earlier datagram.
_HARMLESS_RECEIVE_ERRORS: Final = (BlockingIOError, InterruptedError, ConnectionRefusedError)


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
        super().__init__(fd, listener)
        self._datagrams: list[tuple[bytes, bytes]] = []
        self._socket = socket.socket(fileno=fd)
        self._socket.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)

    def __del__(self) -> None:
        self._socket.detach()  # the descriptor is owned elsewhere

    def read(self, limit: int) -> int:
        """Read up to `limit` datagrams, note when the first has arrived, and return their number."""
        self._datagrams.clear()
        while len(self._datagrams) < limit:
            try:
                data, ancillary, _, name = self._socket.recvmsg(MAX_DATAGRAM_BYTES, 64, socket.MSG_DONTWAIT)
            except _HARMLESS_RECEIVE_ERRORS:
                break
            if ancillary and not self._datagrams:
                seconds, ns = TIMESPEC_STRUCT.unpack(ancillary[0][2])
                self.first_received_ns = seconds * 1_000_000_000 + ns
            self._datagrams.append((data, _to_raw_sockaddr(name)))
        return len(self._datagrams)

    def data_at(self, index: int) -> bytes:
        """Return a datagram of the last `read`."""
        return self._datagrams[index][0]

    def source_at(self, index: int) -> bytes:
        """Return the raw sockaddr of that datagram's sender."""
        return self._datagrams[index][1]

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
