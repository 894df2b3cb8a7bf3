"""A buffer of NAT keepalives, from which a socket sends without creating an object for each.

An entry is a u32 size of the whole entry, a u16 listener, a u16 size of the sockaddr, the sockaddr and the datagram.
"""

from __future__ import annotations

from collections.abc import Iterator

import cython

from proxy.sip.address import Address, address_from_sockaddr, parse_address
from proxy.sip.bytes_builder import BytesBuilder

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, put_u16, put_u32
    from proxy.sip.address import pack_ipv4_sockaddr

NatPing = tuple[bytes, Address, int]  # datagram, destination, listener index

LISTENER_OFFSET = 4
SOCKADDR_SIZE_OFFSET = 6
SOCKADDR_OFFSET = 8
_IPV4_ENTRY_HEAD = bytes(SOCKADDR_OFFSET) + parse_address(b"0.0.0.0", 0).sockaddr


class PingBatch:
    """The keepalives of one slice. Iterating yields those from `unsent_offset` on."""

    def __init__(self) -> None:
        self.builder = BytesBuilder()
        self.clear()

    def clear(self) -> None:
        """Remove all entries."""
        self.count = self.unsent_offset = self.end_offset = 0

    def begin_entry(self, listener: int, text: bytes, start: int, end: int) -> bool:
        """Start an entry for the host:port in `text[start:end]`. Return False if that is no UDP address.

        Add the datagram to `builder`, and call `end_entry`. Without that call, the entry is discarded.
        """
        builder, offset = self.builder, self.end_offset
        builder.length = offset
        builder.add(_IPV4_ENTRY_HEAD)
        if not pack_ipv4_sockaddr(text, start, end, builder.buffer, offset + SOCKADDR_OFFSET):
            address = _parse_udp_address(text[start:end])
            if address is None:
                return False
            builder.length = offset + SOCKADDR_OFFSET
            builder.add(address.sockaddr)
        put_u16(builder.buffer, offset + LISTENER_OFFSET, listener)
        put_u16(builder.buffer, offset + SOCKADDR_SIZE_OFFSET, builder.length - offset - SOCKADDR_OFFSET)
        return True

    def end_entry(self) -> None:
        """Complete the current entry."""
        put_u32(self.builder.buffer, self.end_offset, self.builder.length - self.end_offset)
        self.end_offset = self.builder.length
        self.count += 1

    def listener_at(self, offset: int) -> int:
        """Return the listener of the entry at `offset`, or -1 after the last entry."""
        if offset >= self.end_offset:
            return -1
        return get_u16(self.builder.buffer, offset + LISTENER_OFFSET)

    def __iter__(self) -> Iterator[NatPing]:
        pings, offset, data = [], self.unsent_offset, self.builder.to_bytes()
        while offset < self.end_offset:
            start = offset + SOCKADDR_OFFSET + get_u16(data, offset + SOCKADDR_SIZE_OFFSET)
            address, end = address_from_sockaddr(data[offset + SOCKADDR_OFFSET : start]), offset + get_u32(data, offset)
            pings.append((data[start:end], address, self.listener_at(offset)))
            offset = end
        return iter(pings)


def _parse_udp_address(received: bytes) -> Address | None:
    """Return the address from which a contact has registered; None for a connection."""
    if b";" in received:
        return None
    host, _, port = received.rpartition(b":")
    try:
        return parse_address(host, int(port)) if port.isdigit() else None
    except (ValueError, OverflowError):  # a database row may hold an invalid address
        return None
