"""Queries the kernel's routing and neighbour tables through netlink (rtnetlink(7))."""

from __future__ import annotations

import ipaddress
import os
import socket
import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from workers.system.kernel_addresses import (
    NETLINK_ROUTE,
    NLM_F_DUMP,
    NLM_F_REQUEST,
    NLMSG_ERROR,
    RECEIVE_BUFFER_BYTES,
    IpAddress,
    parse_netlink_attributes,
    read_local_addresses,
)

# linux/netlink.h, linux/rtnetlink.h, linux/neighbour.h
_RTM_NEWROUTE, _RTM_GETROUTE, _RTM_NEWNEIGH, _RTM_GETNEIGH = 24, 26, 28, 30
_RTM_SETNEIGHTBL: Final = 67
_NDTA_NAME, _NDTA_PARMS, _NDTPA_IFINDEX, _NDTPA_MCAST_REPROBES = 1, 6, 1, 17
_NLM_F_REPLACE, _NLM_F_CREATE = 0x100, 0x400
_RTA_DST, _RTA_SRC, _RTA_OIF, _RTA_GATEWAY, _RTA_PREFSRC = 1, 2, 4, 5, 7
_NDA_DST: Final = 1
_NTF_USE: Final = 0x01
NUD_NONE, NUD_INCOMPLETE, NUD_REACHABLE, NUD_STALE, NUD_DELAY, NUD_PROBE, NUD_FAILED = 0, 1, 2, 4, 8, 16, 32
NUD_RESOLVED: Final = NUD_REACHABLE | NUD_STALE | NUD_DELAY | NUD_PROBE  # but not configured statically
_NLMSGHDR: Final = struct.Struct("=IHHII")  # length, type, flags, sequence, port
_RTMSG: Final = struct.Struct("=BBBBBBBBI")  # family, destination prefix, source prefix, ...
_NDMSG: Final = struct.Struct("=BxxxiHBB")  # family, interface, state, flags, type
_LOOPBACK_INTERFACE_INDEX: Final = 1
# One a second. With the kernel's default timers, an entry is usable for up to 53 s after its last confirmation.
_BROADCAST_REPROBES: Final = 53


class KernelRoute(NamedTuple):
    """A kernel route: the outgoing interface index (0 if none), the source address, and the router if there is one."""

    interface_index: int = 0
    source_address: IpAddress | None = None
    router: IpAddress | None = None


def query_kernel_route(destination: IpAddress, source: IpAddress | None = None) -> KernelRoute:
    """Return the kernel's route to a host, for packets from `source` if given; an empty `KernelRoute` on failure."""
    body = _RTMSG.pack(_family_of(destination), destination.max_prefixlen, 0, 0, 0, 0, 0, 0, 0)
    body += _pack_addresses({_RTA_DST: destination, **({_RTA_SRC: source} if source else {})})
    try:
        return parse_netlink_route(_exchange(_RTM_GETROUTE, 0, body))
    except OSError:
        return KernelRoute()


def list_routers(interface_index: int, like: IpAddress) -> list[IpAddress]:
    """Return some of the routers that any routing table names on an interface, in the address family of `like`."""
    response = _exchange(_RTM_GETROUTE, NLM_F_DUMP, _RTMSG.pack(_family_of(like), 0, 0, 0, 0, 0, 0, 0, 0))
    routes = (parse_netlink_route(message) for message in _split_messages(response))
    return [route.router for route in routes if route.interface_index == interface_index and route.router]


def is_local_by_route(address: IpAddress) -> bool:
    """Return True if this machine takes packets for an address that no interface has, as after `ip route add local`."""
    with suppress(OSError):
        was_assigned = read_local_addresses().has_address(address)
        is_local = query_kernel_route(address).interface_index == _LOOPBACK_INTERFACE_INDEX
        return is_local and not (was_assigned or read_local_addresses().has_address(address))
    return False


def parse_netlink_route(response: bytes) -> KernelRoute:
    """Parse a netlink route response; return an empty `KernelRoute` for an error."""
    if len(response) < _NLMSGHDR.size + _RTMSG.size:
        return KernelRoute()
    length, kind, _, _, _ = _NLMSGHDR.unpack_from(response)
    if kind != _RTM_NEWROUTE:
        return KernelRoute()
    attributes = dict(parse_netlink_attributes(response[_NLMSGHDR.size + _RTMSG.size : length]))
    interface = attributes.get(_RTA_OIF, b"")
    source, router = (_unpack_address(attributes.get(name, b"")) for name in (_RTA_PREFSRC, _RTA_GATEWAY))
    return KernelRoute(int(struct.unpack("=I", interface)[0]) if len(interface) == 4 else 0, source, router)


def read_neighbour_state(interface_index: int, address: IpAddress) -> int:
    """Return the `NUD_*` state of an ARP or NDP entry; `NUD_NONE` if there is none."""
    response = _exchange(_RTM_GETNEIGH, 0, _pack_neighbour(interface_index, address, 0, 0))
    return next((state for _, _, state in _parse_neighbours(response)), NUD_NONE)


def set_neighbour_state(interface_index: int, address: IpAddress, state: int) -> None:
    """Change the state of an ARP or NDP entry. Raise PermissionError without CAP_NET_ADMIN."""
    _exchange(_RTM_NEWNEIGH, _NLM_F_REPLACE, _pack_neighbour(interface_index, address, state, 0))


def resolve_neighbour(interface_index: int, address: IpAddress) -> None:
    """Start the ARP or NDP resolution of an address. Raise PermissionError without CAP_NET_ADMIN."""
    _exchange(_RTM_NEWNEIGH, _NLM_F_REPLACE | _NLM_F_CREATE, _pack_neighbour(interface_index, address, 0, _NTF_USE))


def set_broadcast_reprobing(interface_index: int, like: IpAddress, is_on: bool) -> None:
    """Turn broadcast probing of an interface's unconfirmed ARP or NDP entries on or off. It keeps them usable.

    By default the kernel discards an entry after three unicast probes, and then sends nothing to that neighbour until
    it responds. A value that the operator has set in `mcast_resolicit` stays.
    Raise PermissionError without CAP_NET_ADMIN.
    """
    setting = Path(f"/proc/sys/net/ipv{like.version}/neigh", socket.if_indextoname(interface_index), "mcast_resolicit")
    present, wanted = (0, _BROADCAST_REPROBES) if is_on else (_BROADCAST_REPROBES, 0)
    if int(setting.read_bytes()) != present:
        return
    # The service's sandbox has /proc/sys read-only.
    values = {_NDTPA_IFINDEX: struct.pack("=I", interface_index), _NDTPA_MCAST_REPROBES: struct.pack("=I", wanted)}
    table = b"arp_cache\0" if like.version == 4 else b"ndisc_cache\0"
    attributes = _pack_attributes({_NDTA_NAME: table, _NDTA_PARMS: _pack_attributes(values)})
    _exchange(_RTM_SETNEIGHTBL, 0, struct.pack("=Bxxx", _family_of(like)) + attributes)


def list_neighbours(interface_index: int, like: IpAddress) -> list[IpAddress]:
    """Return some of the hosts that the kernel has resolved on an interface, in the address family of `like`."""
    response = _exchange(_RTM_GETNEIGH, NLM_F_DUMP, _NDMSG.pack(_family_of(like), 0, 0, 0, 0))
    entries = _parse_neighbours(response)
    return [address for index, address, state in entries if index == interface_index and state & NUD_RESOLVED]


def _exchange(kind: int, flags: int, body: bytes) -> bytes:
    """Send a request, and return the first datagram of the response, which is ready when `send` returns; or b""."""
    options = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
    with socket.socket(socket.AF_NETLINK, options, NETLINK_ROUTE) as netlink:
        netlink.send(_NLMSGHDR.pack(_NLMSGHDR.size + len(body), kind, NLM_F_REQUEST | flags, 0, 0) + body)
        try:
            response = netlink.recv(RECEIVE_BUFFER_BYTES)
        except BlockingIOError:  # a successful change has no response
            return b""
    if kind in (_RTM_NEWNEIGH, _RTM_SETNEIGHTBL) and _NLMSGHDR.unpack_from(response)[1] == NLMSG_ERROR:
        code = -struct.unpack_from("=i", response, _NLMSGHDR.size)[0]
        raise OSError(code, os.strerror(code))
    return response


def _parse_neighbours(response: bytes) -> Iterator[tuple[int, IpAddress, int]]:
    """Yield the interface index, the address and the state of each entry."""
    for message in _split_messages(response):
        if len(message) < _NLMSGHDR.size + _NDMSG.size or _NLMSGHDR.unpack_from(message)[1] != _RTM_NEWNEIGH:
            return
        _, interface_index, state, _, _ = _NDMSG.unpack_from(message, _NLMSGHDR.size)
        attributes = dict(parse_netlink_attributes(message[_NLMSGHDR.size + _NDMSG.size :]))
        if address := _unpack_address(attributes.get(_NDA_DST, b"")):
            yield interface_index, address, state


def _split_messages(response: bytes) -> Iterator[bytes]:
    offset = 0
    while offset + _NLMSGHDR.size <= len(response) and (length := _NLMSGHDR.unpack_from(response, offset)[0]):
        yield response[offset : offset + length]
        offset += length


def _pack_neighbour(interface_index: int, address: IpAddress, state: int, flags: int) -> bytes:
    return _NDMSG.pack(_family_of(address), interface_index, state, flags, 0) + _pack_addresses({_NDA_DST: address})


def _pack_addresses(attributes: Mapping[int, IpAddress]) -> bytes:
    return _pack_attributes({kind: address.packed for kind, address in attributes.items()})


def _pack_attributes(attributes: Mapping[int, bytes]) -> bytes:
    return b"".join(
        struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4) for kind, value in attributes.items()
    )


def _unpack_address(packed: bytes) -> IpAddress | None:
    return ipaddress.ip_address(packed) if len(packed) in (4, 16) else None


def _family_of(address: IpAddress) -> int:
    return socket.AF_INET if address.version == 4 else socket.AF_INET6
