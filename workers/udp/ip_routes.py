"""Multihoming: chooses the listener for a destination from the kernel's routing table.

A server on two networks has a listener on each. A message must leave through the listener that can
reach its destination, and name that listener in Via, Contact and Record-Route.
"""

from __future__ import annotations

import ipaddress
import socket
import struct
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from proxy.constants import FIRST_STREAM_LISTENER_ID
from proxy.sip.address import Address
from workers.system.kernel_addresses import (
    NETLINK_ROUTE,
    LocalAddressTable,
    NetlinkAddressWatcher,
    parse_netlink_attributes,
)

# linux/rtnetlink.h
_RTM_NEWROUTE: Final = 24
_RTM_GETROUTE: Final = 26
NLM_F_REQUEST: Final = 0x1
_RTA_DST: Final = 1
_RTA_OIF: Final = 4
_RTA_PREFSRC: Final = 7
_NETLINK_HEADER: Final = struct.Struct("=IHHII")
_RTMSG: Final = struct.Struct("=BBBBBBBBI")
_NETLINK_BUFFER_BYTES: Final = 4_096

# cache lifetime; routes rarely change, and changes are not monitored
_KERNEL_ROUTE_CACHE_TTL_S: Final = 10.0
MAX_CACHED_KERNEL_ROUTES: Final = 10_000

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


class KernelRoute(NamedTuple):
    """A kernel route: the outgoing interface index (0 if none) and the source address."""

    interface_index: int = 0
    source_address: IpAddress | None = None


class ListenerSelector:
    """Finds the listeners (local sockets) from which a multihomed server can reach a destination.

    Calling the object returns a bitmask of listener numbers, or 0 if the route is unknown.

    The kernel's route to the destination gives an interface and a source address. A listener
    qualifies if its address is on that interface and not in a different subnet from that source
    address. A virtual IP can thus qualify, although the kernel would not choose it as the source.
    """

    def __init__(
        self,
        listeners: Mapping[int, Address],
        query_route: Callable[[bytes], KernelRoute],
        own_addresses: Callable[[], LocalAddressTable],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._listener_hosts = {number: _parse_ip_address(address.host) for number, address in listeners.items()}
        self._kernel_route_finder = query_route
        self._local_address_reader = own_addresses
        self._clock = clock
        self._local_addresses = LocalAddressTable()
        self._listener_bitmask_by_destination: dict[bytes, int] = {}
        self._cache_expires_at = 0.0

    def __call__(self, address: Address) -> int:
        """Return the bitmask of the listeners that can reach `address`, with caching."""
        now = self._clock()
        if now >= self._cache_expires_at or len(self._listener_bitmask_by_destination) >= MAX_CACHED_KERNEL_ROUTES:
            self._local_addresses = self._local_address_reader()
            self._listener_bitmask_by_destination.clear()
            self._cache_expires_at = now + _KERNEL_ROUTE_CACHE_TTL_S
        bitmask = self._listener_bitmask_by_destination.get(address.host)
        if bitmask is None:
            bitmask = self._listener_bitmask_by_destination[address.host] = self._listeners_for_kernel_route(
                self._kernel_route_finder(address.host)
            )
        return bitmask

    def _listeners_for_kernel_route(self, route: KernelRoute) -> int:
        local_addresses = self._local_addresses
        on_interface = [
            number
            for number, host in self._listener_hosts.items()
            if route.interface_index and local_addresses.interface_index_of_address(host) == route.interface_index
        ]
        in_subnet = [
            n
            for n in on_interface
            if route.source_address
            and not _in_different_networks(local_addresses, self._listener_hosts[n], route.source_address)
        ]
        return sum(1 << number for number in in_subnet or on_interface)


def _in_different_networks(local_addresses: LocalAddressTable, first_ip: IpAddress, second_ip: IpAddress) -> bool:
    """Return True if two of this machine's IP addresses belong to different subnets.

    Return False if either is configured as a single host (/32 or /128), because its subnet is then
    unknown.
    """
    first, second = (local_addresses.network_of_address(first_ip), local_addresses.network_of_address(second_ip))
    if first is None or second is None or 1 in (first.num_addresses, second.num_addresses):
        return False
    return second_ip not in first and first_ip not in second


def query_kernel_route(host: bytes) -> KernelRoute:
    """Query the kernel's route to a host; return an empty `KernelRoute` on failure."""
    ip = _parse_ip_address(host)
    family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
    body = _RTMSG.pack(family, ip.max_prefixlen, 0, 0, 0, 0, 0, 0, 0)
    body += struct.pack("=HH", 4 + len(ip.packed), _RTA_DST) + ip.packed
    header = _NETLINK_HEADER.pack(_NETLINK_HEADER.size + len(body), _RTM_GETROUTE, NLM_F_REQUEST, 0, 0)
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
    try:
        with socket.socket(socket.AF_NETLINK, kind, NETLINK_ROUTE) as netlink:
            netlink.send(header + body)  # the response is ready when send() returns
            return parse_netlink_route(netlink.recv(_NETLINK_BUFFER_BYTES))
    except OSError:
        return KernelRoute()


def read_local_addresses() -> LocalAddressTable:
    """Return this machine's addresses, or an empty table if netlink is unavailable."""
    try:
        watcher = NetlinkAddressWatcher()
    except OSError:
        return LocalAddressTable()
    watcher.read_until_all_addresses_known()
    watcher.close()
    return watcher.table


def parse_netlink_route(response: bytes) -> KernelRoute:
    """Parse a netlink route response; return an empty `KernelRoute` for an error."""
    if len(response) < _NETLINK_HEADER.size + _RTMSG.size:
        return KernelRoute()
    length, kind, _, _, _ = _NETLINK_HEADER.unpack_from(response)
    if kind != _RTM_NEWROUTE:
        return KernelRoute()
    attributes = dict(parse_netlink_attributes(response[_NETLINK_HEADER.size + _RTMSG.size : length]))
    interface, source = attributes.get(_RTA_OIF, b""), attributes.get(_RTA_PREFSRC, b"")
    return KernelRoute(
        int(struct.unpack("=I", interface)[0]) if len(interface) == 4 else 0,
        ipaddress.ip_address(source) if len(source) in (4, 16) else None,
    )


def create_listener_selector(listeners: Sequence[Address], streams: Sequence[Address] = ()) -> ListenerSelector | None:
    """Create the object that selects the outgoing listener for a destination (multihoming).

    Return None if no address family has more than one listener IP address, so there is no choice.
    """
    listener_by_id = dict([*enumerate(listeners), *enumerate(streams, FIRST_STREAM_LISTENER_ID)])
    v4 = {listener.host for listener in listener_by_id.values() if not listener.is_v6}
    v6 = {listener.host for listener in listener_by_id.values() if listener.is_v6}
    if len(v4) < 2 and len(v6) < 2:
        return None
    return ListenerSelector(listener_by_id, query_kernel_route, read_local_addresses)


def _parse_ip_address(host: bytes) -> IpAddress:
    return ipaddress.ip_address(host.decode())
