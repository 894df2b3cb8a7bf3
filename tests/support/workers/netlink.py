"""Builders for netlink messages about links and addresses."""

from __future__ import annotations

import ipaddress
import socket
import struct

from workers.system import kernel_addresses as module
from workers.system.kernel_addresses import LocalAddressTable

RUNNING = module.IFF_UP_AND_RUNNING


def message(kind: int, body: bytes, sequence: int = 0, flags: int = 0) -> bytes:
    length = 16 + len(body)
    padded = body + bytes(-length % 4)
    return struct.pack("=IHHII", length, kind, flags, sequence, 0) + padded


def attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def link(interface: int, flags: int = RUNNING, kind: int = module.RTM_NEWLINK) -> bytes:
    return message(kind, struct.pack("=BBHiII", 0, 0, 1, interface, flags, 0))


def address(
    ip: ipaddress.IPv4Address | ipaddress.IPv6Address,
    interface: int = 2,
    kind: int = module.RTM_NEWADDR,
    flags: int = 0,
    attributes: bytes = b"",
    prefix: int = 24,
) -> bytes:
    family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
    local = attribute(module.IFA_ADDRESS, ip.packed)
    body = struct.pack("=BBBBI", family, prefix, flags, 0, interface)
    return message(kind, body + local + attributes)


def table_after_dump(*messages: bytes) -> LocalAddressTable:
    """Return an address table after a complete dump that contains `messages`."""
    table = LocalAddressTable()
    assert not table.is_initial_netlink_dump_complete
    table.start_netlink_dump()
    assert not table.is_initial_netlink_dump_complete
    assert table.feed_netlink_datagram(b"".join(messages) + message(module.NLMSG_DONE, bytes(4), 1))
    table.build_netlink_dump_request()
    assert not table.feed_netlink_datagram(message(module.NLMSG_DONE, bytes(4), 1))
    assert table.is_initial_netlink_dump_complete
    return table
