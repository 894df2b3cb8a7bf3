"""Integer keys for flood protection: one per IPv4 address or IPv6 /64 network.

The key of an IPv6 network is its first 64 bits. An IPv4 or IPv4-mapped address is prefixed with
0000:ffff, which no IPv6 network in use starts with.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from typing import Final

_IPV4_SOURCE_KEY_PREFIX: Final = 0xFFFF << 32
_AF_INET6: Final = 10  # Linux
_V4_MAPPED_PREFIX: Final = 0xFFFF  # prefix of an IPv4-mapped IPv6 address
_SOURCE_KEY_FOR_ALL_ZERO_IPV6_PREFIX: Final = 1  # key of ::/64, because 0 marks an empty slot

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


def parse_source_key(text: str) -> int:
    """Convert an IP address or "prefix/64" string to the integer key used by flood protection.

    Raise ValueError if the text is invalid.
    """
    address = ipaddress.ip_address(text.removesuffix("/64").strip("[]"))
    if isinstance(address, ipaddress.IPv6Address):
        if address.ipv4_mapped is None:
            return int(address) >> 64 or _SOURCE_KEY_FOR_ALL_ZERO_IPV6_PREFIX
        address = address.ipv4_mapped
    return _IPV4_SOURCE_KEY_PREFIX | int(address)


def source_key_from_sockaddr(sockaddr: bytes) -> int:
    """Convert a raw sockaddr_in or sockaddr_in6 to the integer key used by flood protection."""
    p = sockaddr
    if p[0] != _AF_INET6:  # the family is little-endian
        return _IPV4_SOURCE_KEY_PREFIX | _read_big_endian(p, 4, 8)
    prefix = _read_big_endian(p, 8, 16)
    if prefix == 0 and _read_big_endian(p, 16, 20) == _V4_MAPPED_PREFIX:
        return _IPV4_SOURCE_KEY_PREFIX | _read_big_endian(p, 20, 24)
    return prefix or _SOURCE_KEY_FOR_ALL_ZERO_IPV6_PREFIX


def _read_big_endian(p: bytes, start: int, end: int) -> int:
    number = 0
    for i in range(start, end):
        number = number << 8 | p[i]
    return number


def format_source_key(source_key: int) -> str:
    """Convert the integer with which flood protection identifies a source to text, such as
    "192.0.2.1" or "2001:db8:1:2::/64".
    """
    if source_key >> 32 == 0xFFFF:
        return str(ipaddress.IPv4Address(source_key & 0xFFFFFFFF))
    prefix = 0 if source_key == _SOURCE_KEY_FOR_ALL_ZERO_IPV6_PREFIX else source_key << 64
    return f"{ipaddress.IPv6Address(prefix)}/64"


class TrustedNetworks:
    """Networks whose addresses are never banned."""

    def __init__(self, networks: Iterable[Network]) -> None:
        self._source_key_ranges = [_source_key_range(network) for network in networks]

    def __contains__(self, source: int) -> bool:
        return any(first <= source <= last for first, last in self._source_key_ranges)


def _source_key_range(network: Network) -> tuple[int, int]:
    """Return the first and last source key of a network, widened to a whole /64 for IPv6."""
    first, last = int(network[0]), int(network[-1])
    if isinstance(network, ipaddress.IPv4Network) or first >> 32 == 0xFFFF:  # or IPv4-mapped
        return _IPV4_SOURCE_KEY_PREFIX | first, _IPV4_SOURCE_KEY_PREFIX | last
    return (first >> 64 or _SOURCE_KEY_FOR_ALL_ZERO_IPV6_PREFIX, last >> 64 or _SOURCE_KEY_FOR_ALL_ZERO_IPV6_PREFIX)
