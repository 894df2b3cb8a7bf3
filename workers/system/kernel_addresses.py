"""Tracks this machine's current IP addresses through netlink (rtnetlink(7)).

The table is built from a dump plus later notifications; if any may have been missed, a new dump is
requested. An address counts while its interface is up and has a carrier.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from typing import Final

# linux/netlink.h, linux/rtnetlink.h, linux/if_addr.h, linux/if.h
NETLINK_ROUTE: Final = 0
_RTNETLINK_GROUPS: Final = 0x1 | 0x10 | 0x100  # RTMGRP_LINK, RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR
NLMSG_ERROR: Final = 2
NLMSG_DONE: Final = 3
NLM_F_REQUEST: Final = 0x1
NLM_F_DUMP_INTR: Final = 0x10
NLM_F_DUMP: Final = 0x300
RTM_NEWLINK: Final = 16
RTM_DELLINK: Final = 17
RTM_GETLINK: Final = 18
RTM_NEWADDR: Final = 20
RTM_DELADDR: Final = 21
RTM_GETADDR: Final = 22
IFA_ADDRESS: Final = 1
IFA_LOCAL: Final = 2
IFA_FLAGS: Final = 8
_UNUSABLE_ADDRESS_FLAGS: Final = 0x08 | 0x40  # IFA_F_DADFAILED, IFA_F_TENTATIVE
IFF_UP_AND_RUNNING: Final = 0x1 | 0x40  # IFF_UP, IFF_RUNNING

_NLMSGHDR: Final = struct.Struct("=IHHII")  # length, type, flags, sequence, port
_IFADDRMSG: Final = struct.Struct("=BBBBI")  # family, prefix, flags, scope, interface
_IFINFOMSG: Final = struct.Struct("=BBHiII")  # family, -, type, interface, flags, changed
_RTATTR: Final = struct.Struct("=HH")  # length, type
_DUMP_REQUEST_TYPES: Final = (RTM_GETLINK, RTM_GETADDR)
RECEIVE_BUFFER_BYTES: Final = 65_536
_MAX_NETLINK_MESSAGES_PER_READ: Final = 64  # maximum read per loop iteration
# maximum number of messages discarded before a dump
_MAX_MESSAGES_DISCARDED_BEFORE_DUMP: Final = 10_000

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address
IpNetwork = ipaddress.IPv4Network | ipaddress.IPv6Network


class LocalAddressTable:
    """Local addresses and link states, built from netlink messages; performs no I/O."""

    def __init__(self) -> None:
        self._link_state_by_interface: dict[int, bool] = {}  # interface: is it up and running
        # By interface. It may have an address several times, each with another prefix.
        self._addresses_by_interface: dict[int, dict[IpAddress, set[int]]] = {}
        self._pending_netlink_dumps: list[int] = []  # pending dumps, the current one first
        self._netlink_sequence_number = 0
        self._is_dump_interrupted = False
        self.has_netlink_dump_failed = False  # the dump failed and must be requested again

    def start_netlink_dump(self) -> None:
        """Clear the table and prepare to fetch all interfaces and addresses from the kernel again.

        The caller must then send the netlink request that `build_netlink_dump_request()` returns.
        """
        self._link_state_by_interface.clear()
        self._addresses_by_interface.clear()
        self._pending_netlink_dumps = list(_DUMP_REQUEST_TYPES)
        self._netlink_sequence_number += 1
        self._is_dump_interrupted = self.has_netlink_dump_failed = False

    @property
    def is_initial_netlink_dump_complete(self) -> bool:
        """True once the kernel has sent its full list of interfaces and addresses.

        Until then, addresses may be missing from the table.
        """
        return self._netlink_sequence_number > 0 and not self._pending_netlink_dumps

    def build_netlink_dump_request(self) -> bytes:
        """Build the next netlink request for the kernel's list of interfaces or addresses."""
        body = _IFINFOMSG.pack(0, 0, 0, 0, 0, 0)
        length = _NLMSGHDR.size + len(body)
        flags = NLM_F_REQUEST | NLM_F_DUMP
        return _NLMSGHDR.pack(length, self._pending_netlink_dumps[0], flags, self._netlink_sequence_number, 0) + body

    def has_address(self, address: IpAddress) -> bool:
        """Return True if an address is usable on this machine."""
        return any(
            address in addresses and self._link_state_by_interface.get(interface, False)
            for interface, addresses in self._addresses_by_interface.items()
        )

    def list_addresses(self, interface: int) -> list[IpAddress]:
        """Return the addresses of the interface with this index, in the kernel's order."""
        return list(self._addresses_by_interface.get(interface, ()))

    def list_all_addresses(self) -> list[IpAddress]:
        """Return the addresses of all interfaces."""
        return [address for addresses in self._addresses_by_interface.values() for address in addresses]

    def interface_index_of_address(self, address: IpAddress) -> int:
        """Return the index of the interface that has an address, or 0 if none has."""
        for interface, addresses in self._addresses_by_interface.items():
            if address in addresses:
                return interface
        return 0

    def network_of_address(self, address: IpAddress) -> IpNetwork | None:
        """Return the widest network configured for a local address, or None if it is not local."""
        for addresses in self._addresses_by_interface.values():
            if address in addresses:
                return ipaddress.ip_network((address, min(addresses[address])), strict=False)
        return None

    def feed_netlink_datagram(self, data: bytes) -> bool:
        """Update the table from one netlink datagram.

        Return True if a kernel listing has ended and another is needed. The request from
        `build_netlink_dump_request()` must then be sent to the kernel.
        """
        has_more = False
        offset = 0
        while offset + _NLMSGHDR.size <= len(data):
            length, kind, flags, sequence, _ = _NLMSGHDR.unpack_from(data, offset)
            if not _NLMSGHDR.size <= length <= len(data) - offset:
                break
            if self._pending_netlink_dumps and sequence == self._netlink_sequence_number:
                self._is_dump_interrupted |= bool(flags & NLM_F_DUMP_INTR)
                has_more |= kind in (NLMSG_DONE, NLMSG_ERROR) and self._on_dump_done(kind)
            self._apply_message(kind, data[offset + _NLMSGHDR.size : offset + length])
            offset += _round_up_to_4_bytes(length)
        return has_more

    def _on_dump_done(self, kind: int) -> bool:
        """Handle the end of a netlink dump, the kernel's full listing of interfaces or addresses.

        Return True if the next listing must now be requested.
        """
        if kind == NLMSG_ERROR or self._is_dump_interrupted:
            self.has_netlink_dump_failed = True
            return False
        self._pending_netlink_dumps.pop(0)
        return bool(self._pending_netlink_dumps)

    def _apply_message(self, kind: int, body: bytes) -> None:
        if kind in (RTM_NEWLINK, RTM_DELLINK) and len(body) >= _IFINFOMSG.size:
            family, _, _, interface, flags, _ = _IFINFOMSG.unpack_from(body)
            if family == socket.AF_BRIDGE:  # describes a bridge port, not the interface itself
                return
            if kind == RTM_DELLINK:
                self._link_state_by_interface.pop(interface, None)
                self._addresses_by_interface.pop(interface, None)
            else:
                self._link_state_by_interface[interface] = flags & IFF_UP_AND_RUNNING == IFF_UP_AND_RUNNING
        elif kind in (RTM_NEWADDR, RTM_DELADDR) and len(body) >= _IFADDRMSG.size:
            self._apply_address_message(kind == RTM_NEWADDR, body)

    def _apply_address_message(self, is_new: bool, body: bytes) -> None:
        family, prefix, flags, _, interface = _IFADDRMSG.unpack_from(body)
        values = dict(parse_netlink_attributes(body[_IFADDRMSG.size :]))
        address = _unpack_ip_address(family, values.get(IFA_LOCAL) or values.get(IFA_ADDRESS, b""))
        if address is None or prefix > address.max_prefixlen:
            return
        if len(values.get(IFA_FLAGS, b"")) == 4:
            (flags,) = struct.unpack("=I", values[IFA_FLAGS])
        addresses = self._addresses_by_interface.setdefault(interface, {})
        other_prefixes = addresses.pop(address, set()) - {prefix}
        if is_new and not flags & _UNUSABLE_ADDRESS_FLAGS:
            addresses[address] = {prefix, *other_prefixes}
        elif other_prefixes:
            addresses[address] = other_prefixes


def _round_up_to_4_bytes(length: int) -> int:
    return (length + 3) & ~3


def parse_netlink_attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the (type, value) attributes that follow a netlink message header."""
    offset = 0
    while offset + _RTATTR.size <= len(data):
        length, kind = _RTATTR.unpack_from(data, offset)
        if not _RTATTR.size <= length <= len(data) - offset:
            return
        yield kind, data[offset + _RTATTR.size : offset + length]
        offset += _round_up_to_4_bytes(length)


def _unpack_ip_address(family: int, packed: bytes) -> IpAddress | None:
    if family == socket.AF_INET and len(packed) == 4:
        return ipaddress.IPv4Address(packed)
    if family == socket.AF_INET6 and len(packed) == 16:
        return ipaddress.IPv6Address(packed)
    return None


class NetlinkAddressWatcher:
    """Keeps a `LocalAddressTable` up to date with this machine's IP addresses, using netlink.

    The constructor raises OSError if netlink is not available.
    """

    def __init__(self) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        self.table = LocalAddressTable()
        self._socket = socket.socket(socket.AF_NETLINK, kind, NETLINK_ROUTE)
        self._socket.bind((0, _RTNETLINK_GROUPS))
        self._request_dump()

    @property
    def fd(self) -> int:
        """The netlink socket's descriptor, readable when notifications are pending."""
        return self._socket.fileno()

    def read_pending_messages(self) -> None:
        """Read pending netlink messages into the address table."""
        if self.table.has_netlink_dump_failed:
            self._request_dump()
        for _ in range(_MAX_NETLINK_MESSAGES_PER_READ):
            try:
                data, flags, port = self._receive()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:  # ENOBUFS: the socket buffer overflowed
                    raise
                self._request_dump()
                continue
            if port != 0:  # any process can send here; trust only the kernel
                continue
            if flags & socket.MSG_TRUNC:
                self._request_dump()
            elif self.table.feed_netlink_datagram(data):
                self._socket.send(self.table.build_netlink_dump_request())

    def read_until_all_addresses_known(self) -> None:
        """Read netlink messages until the table has all local addresses. This does not take long,
        because the kernel responds immediately.
        """
        for _ in range(_MAX_NETLINK_MESSAGES_PER_READ):
            self.read_pending_messages()
            if self.table.is_initial_netlink_dump_complete:
                return

    def _receive(self) -> tuple[bytes, int, int]:
        data, _, flags, (port, _) = self._socket.recvmsg(RECEIVE_BUFFER_BYTES)
        return data, flags, port

    def _request_dump(self) -> None:
        """Ask the kernel for the full list of interfaces and addresses, to rebuild the table.

        Queued change notifications are discarded first, because some of them may have been lost.
        """
        for _ in range(_MAX_MESSAGES_DISCARDED_BEFORE_DUMP):
            try:
                self._receive()
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
        self.table.start_netlink_dump()
        self._socket.send(self.table.build_netlink_dump_request())

    def close(self) -> None:
        """Close the netlink socket."""
        self._socket.close()


def read_local_addresses() -> LocalAddressTable:
    """Return this machine's current addresses."""
    with closing(NetlinkAddressWatcher()) as watcher:
        watcher.read_until_all_addresses_known()
        return watcher.table


def is_assigned_address(host: str) -> bool:
    """Return True if an IP address is this machine's. Unlike a test by binding, this ignores `ip_nonlocal_bind`."""
    address = ipaddress.ip_address(host)
    return address.is_loopback or read_local_addresses().has_address(address)
