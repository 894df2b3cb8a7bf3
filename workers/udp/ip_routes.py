"""Multihoming: chooses the listener for a destination from the kernel's routing table.

A server on two networks has a listener on each. A message must leave through the listener that can
reach its destination, and name that listener in Via, Contact and Record-Route.
"""

from __future__ import annotations

import ipaddress
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from proxy.constants import FIRST_STREAM_LISTENER_ID
from proxy.sip.address import Address
from workers.system.kernel_addresses import IpAddress, LocalAddressTable, NetlinkAddressWatcher
from workers.system.kernel_routes import KernelRoute, query_kernel_route

# cache lifetime; routes rarely change, and changes are not monitored
_KERNEL_ROUTE_CACHE_TTL_S: Final = 10.0
MAX_CACHED_KERNEL_ROUTES: Final = 10_000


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


def read_local_addresses() -> LocalAddressTable:
    """Return this machine's addresses, or an empty table if netlink is unavailable."""
    try:
        watcher = NetlinkAddressWatcher()
    except OSError:
        return LocalAddressTable()
    watcher.read_until_all_addresses_known()
    watcher.close()
    return watcher.table


def create_listener_selector(listeners: Sequence[Address], streams: Sequence[Address] = ()) -> ListenerSelector | None:
    """Create the object that selects the outgoing listener for a destination (multihoming).

    Return None if no address family has more than one listener IP address, so there is no choice.
    """
    listener_by_id = dict([*enumerate(listeners), *enumerate(streams, FIRST_STREAM_LISTENER_ID)])
    v4 = {listener.host for listener in listener_by_id.values() if not listener.is_v6}
    v6 = {listener.host for listener in listener_by_id.values() if listener.is_v6}
    if len(v4) < 2 and len(v6) < 2:
        return None
    return ListenerSelector(
        listener_by_id, lambda host: query_kernel_route(_parse_ip_address(host)), read_local_addresses
    )


def _parse_ip_address(host: bytes) -> IpAddress:
    return ipaddress.ip_address(host.decode())
