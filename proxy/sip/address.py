"""A transport address (IP address and port) in sockaddr, header and log formats.

For transports other than UDP, the sockaddr is followed by the transport (u8), the flow ID of an
open connection or 0 (u64), and the name that the TLS certificate must match. An address therefore
also identifies its connection, and two connections from the same port are different addresses.
"""

from __future__ import annotations

import struct
from ipaddress import AddressValueError, IPv6Address

import cython

from proxy.constants import TRANSPORT_NAMES, UDP

_AF_INET = 2  # Linux AF_INET, AF_INET6
_AF_INET6 = 10
_TRANSPORT_AND_FLOW_ID_STRUCT = struct.Struct("<BQ")
_SOCKADDR_IN_STRUCT = struct.Struct("=H6B8x")
_ipv4_sockaddr_buffer = bytearray(struct.pack("=H14x", _AF_INET))
_IPV6_GROUPS_STRUCT = struct.Struct("!8H")
# With more peers than the caches hold, most addresses are converted again, and ipaddress is slow.
_OCTET_BY_TEXT = {b"%d" % number: number for number in range(256)}
_IPV6_ZERO_RUN_TEXTS = tuple(b":0" * length + b":" for length in range(8, 1, -1))
_IPV4_MAPPED_PREFIX = bytes(10) + b"\xff\xff"
# The caches hold only recent peers, because an entry for every phone would take tens of megabytes
# in each process.
_MAX_CACHED_ADDRESSES = 4_096

_cache_by_text: dict[tuple[bytes, int], Address] = {}
_cache_by_sockaddr: list[Address | None] = [None] * _MAX_CACHED_ADDRESSES
_HASH_MULTIPLIER = 1_540_483_477
_HASH_MASK = 0xFFFF_FFFF
if not cython.compiled:  # for each slot of that cache: the hash of its address, and that of its last miss
    _slot_hashes = [0] * (2 * _MAX_CACHED_ADDRESSES)


@cython.no_gc
@cython.cclass
class Address:
    """An immutable transport address: IP address, port, transport and, if any, connection (flow).

    Attributes:
        hostport_with_uri_params: The address as a SIP URI without `sip:`. Its parameters name the
            transport and the connection.
        via_flow_param: The cached parameter that names the connection in this proxy's Via.
    """

    __slots__ = (
        "flow",
        "host",
        "hostport",
        "hostport_with_uri_params",
        "is_unicast",
        "is_v6",
        "port",
        "sockaddr",
        "tls_server_name",
        "transport",
        "via_flow_param",
        "via_rport_received_params",
    )

    host: bytes
    port: int
    sockaddr: bytes
    hostport: bytes
    is_v6: bool
    is_unicast: bool
    via_rport_received_params: bytes
    transport: int
    flow: int
    tls_server_name: bytes
    hostport_with_uri_params: bytes
    via_flow_param: bytes

    @staticmethod
    def parse(host: bytes, port: int) -> Address:
        """Parse an IP literal (brackets optional) and a port; raise ValueError if invalid."""
        return parse_address(host, port)

    @staticmethod
    def from_sockaddr(raw: bytes) -> Address:
        """Return the address in a Linux sockaddr_in or sockaddr_in6; ValueError if invalid."""
        return address_from_sockaddr(raw)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Address) and self.sockaddr == other.sockaddr

    def __hash__(self) -> int:
        return hash(self.sockaddr)

    def __repr__(self) -> str:
        return f"Address({self.hostport.decode('ascii')})"

    def __reduce__(self) -> tuple[object, tuple[bytes]]:
        return address_from_sockaddr, (self.sockaddr,)


def parse_address(host: bytes, port: int) -> Address:
    """Return the cached `Address` for an IP literal and port; raise ValueError if invalid."""
    address = _cache_by_text.get((host, port))
    if address is not None:
        return address
    if not 0 <= port <= 65535:
        raise ValueError(f"{port} is not a port")
    text = host[1:-1] if host[:1] == b"[" and host[-1:] == b"]" else host
    # A zone ID is meaningless outside the host that wrote it (RFC 4007 §6).
    if b"%" in text or len(text) > 45:
        raise ValueError(f"{host!r} is not an IP address")
    try:
        if b":" in text:
            # RFC 5118 §4.10
            raw = _ipv6_sockaddr(text.replace(b":::", b"::").decode("ascii"), port)
        else:
            raw = _ipv4_sockaddr(text, port)
    except (AddressValueError, UnicodeDecodeError) as error:
        raise ValueError(f"{host!r} is not an IP address") from error
    address = address_from_sockaddr(raw)
    if len(_cache_by_text) >= _MAX_CACHED_ADDRESSES:
        _cache_by_text.clear()
    _cache_by_text[(host, port)] = address
    return address


def pack_ipv4_sockaddr(text: bytes, start: int, end: int, raw: bytearray, at: int) -> int:
    """Write the `a.b.c.d:port` in `text[start:end]` to the sockaddr_in at `raw[at:]`, and return where the port starts.

    Return 0 for any other text, also for leading zeros and for an address that is not unicast.
    """
    offset, number = 4, 0
    for index in range(start, end):
        byte = text[index]
        if ord("0") <= byte <= ord("9") and (number or index == start) and number <= 0xFFFF:
            number = 10 * number + byte - ord("0")
        elif offset < 8 and byte == (ord(":") if offset == 7 else ord(".")) and index > start and number <= 0xFF:
            raw[at + offset] = number
            offset, start, number = offset + 1, index + 1, 0
        else:
            return 0
    if offset != 8 or not 0 < number <= 0xFFFF or not 0 < raw[at + 4] < 224:
        return 0
    raw[at + 2], raw[at + 3] = number >> 8, number & 0xFF
    return start


def parse_ipv4_hostport(hostport: bytes) -> Address | None:
    """Return the UDP address for a unicast `a.b.c.d:port` without leading zeros; None for any other text.

    It bypasses the caches, which cost more than they save for a caller that visits thousands of phones in turn.
    """
    raw = _ipv4_sockaddr_buffer
    start = pack_ipv4_sockaddr(hostport, 0, len(hostport), raw, 0)
    if not start:
        return None
    address = Address.__new__(Address)
    address.host, address.port, address.sockaddr = hostport[: start - 1], raw[2] << 8 | raw[3], bytes(raw[:16])
    address.is_v6, address.is_unicast, address.transport, address.flow = False, True, UDP, 0
    address.hostport = address.hostport_with_uri_params = hostport
    address.via_rport_received_params = b"=" + hostport[start:] + b";received=" + address.host
    address.tls_server_name = address.via_flow_param = b""
    return address


def address_from_sockaddr(raw: bytes) -> Address:
    """Return the `Address` for a raw sockaddr; raise ValueError if invalid.

    An address replaces a cached one only on its second use, so that phones that rarely send do not evict the gateways.
    """
    p, key = raw, 0
    for index in range(0, len(raw) - 3, 4):
        word = p[index] ^ p[index + 1] << 8 ^ p[index + 2] << 16 ^ p[index + 3] << 23
        key = (key ^ key >> 15 ^ word) * _HASH_MULTIPLIER & _HASH_MASK
    slot = (key >> 16) % _MAX_CACHED_ADDRESSES
    address = _cache_by_sockaddr[slot] if _slot_hashes[2 * slot] == key else None
    if address is not None and address.sockaddr == raw:
        return address
    address = _build_address(raw)
    if _slot_hashes[2 * slot] == 0 or _slot_hashes[2 * slot + 1] == key:
        _cache_by_sockaddr[slot], _slot_hashes[2 * slot] = address, key
    _slot_hashes[2 * slot + 1] = key
    return address


def uncached_address_from_sockaddr(raw: bytes) -> Address:
    """Convert a raw sockaddr to an `Address`, bypassing the address cache. An IPv6 zone ID is dropped."""
    return _build_address(raw[:24] + bytes(4) if len(raw) == 28 else raw)


def address_with_transport(address: Address, transport: int, flow: int = 0, name: bytes = b"") -> Address:
    """Return the same host and port with another transport, flow ID and TLS name."""
    return address_from_sockaddr(sockaddr_with_transport(address, transport, flow) + name)


def sockaddr_with_transport(address: Address, transport: int, flow: int = 0) -> bytes:
    """Return the raw sockaddr for another transport and flow, without creating an `Address`."""
    raw = address.sockaddr[: 28 if address.is_v6 else 16]
    return raw if transport == UDP else raw + _TRANSPORT_AND_FLOW_ID_STRUCT.pack(transport, flow)


def parse_hostport_with_uri_params(uri_target: bytes) -> Address | None:
    """Parse "host:port;transport=NAME[;flow=ID]" into an address; return None for any other text."""
    hostport, _, params = uri_target.partition(b";transport=")
    transport, _, flow = params.partition(b";flow=")
    if transport not in TRANSPORT_NAMES:
        return None
    try:
        address = parse_ipv4_hostport(hostport)
        if address is None:
            host, _, port = hostport.rpartition(b":")
            address = parse_address(host, int(port))
        return address_with_transport(address, TRANSPORT_NAMES.index(transport), int(flow or b"0", 16))
    except (ValueError, OverflowError, struct.error):  # not a number, or out of range
        return None


def _ipv6_sockaddr(text: str, port: int) -> bytes:
    """Return the sockaddr_in6 of an IPv6 address."""
    return struct.pack("=H", _AF_INET6) + struct.pack("!HI16sI", port, 0, IPv6Address(text).packed, 0)


def _ipv4_sockaddr(text: bytes, port: int) -> bytes:
    """Return the sockaddr_in of four decimal octets without leading zeros."""
    octets = [_OCTET_BY_TEXT.get(part) for part in text.split(b".")]
    if len(octets) != 4 or None in octets:
        raise AddressValueError("not four octets")
    return _SOCKADDR_IN_STRUCT.pack(_AF_INET, port >> 8, port & 0xFF, *octets)


def _format_ipv6(packed: bytes) -> bytes:
    """Return the canonical text of an IPv6 address (RFC 5952 §4)."""
    if packed.startswith(_IPV4_MAPPED_PREFIX):  # its form depends on the Python version, as in URIs
        return IPv6Address(packed).compressed.encode("ascii")
    text = b":%x:%x:%x:%x:%x:%x:%x:%x:" % _IPV6_GROUPS_STRUCT.unpack(packed)
    for zeros in _IPV6_ZERO_RUN_TEXTS:
        if zeros in text:
            before, _, after = text.partition(zeros)
            return before[1:] + b"::" + after[:-1]
    return text[1:-1]


def _build_address(raw: bytes) -> Address:
    family = raw[0] | raw[1] << 8 if len(raw) >= 2 else 0  # in host order, little-endian
    address = Address.__new__(Address)
    if family == _AF_INET and len(raw) >= 16:
        address.is_v6 = False
        address.host = b"%d.%d.%d.%d" % (raw[4], raw[5], raw[6], raw[7])
        address.sockaddr = raw[:8] + b"\0\0\0\0\0\0\0\0"
        tail = raw[16:]
        address.is_unicast = 0 < raw[4] < 224 or (raw[4] >= 240 and raw[4:8] != b"\xff\xff\xff\xff")
        bracketed = address.host
    elif family == _AF_INET6 and len(raw) >= 28:
        address.is_v6 = True
        address.host = _format_ipv6(raw[8:24])
        # The flow label is not part of the address's identity, but a link-local scope is.
        address.sockaddr = raw[:4] + bytes(4) + raw[8:28]
        tail = raw[28:]
        address.is_unicast = raw[8] != 0xFF and any(raw[8:24])
        bracketed = b"[" + address.host + b"]"
    else:
        raise ValueError("not a sockaddr_in or sockaddr_in6")
    address.port = raw[2] << 8 | raw[3]
    address.hostport = b"%b:%d" % (bracketed, address.port)
    # The text that completes `;rport` in a Via (RFC 3581 §4; no brackets, RFC 5118 §4.5).
    address.via_rport_received_params = b"=%d;received=%b" % (address.port, address.host)
    address.hostport_with_uri_params = address.hostport
    address.transport = UDP
    address.flow = 0
    address.tls_server_name = b""
    address.via_flow_param = b""
    if tail and len(tail) >= _TRANSPORT_AND_FLOW_ID_STRUCT.size:
        _parse_transport_suffix(address, tail)
    return address


def _parse_transport_suffix(address: Address, suffix: bytes) -> None:
    transport, flow = _TRANSPORT_AND_FLOW_ID_STRUCT.unpack_from(suffix)
    if not UDP < transport < len(TRANSPORT_NAMES):
        raise ValueError(f"there is no transport {transport}")
    address.transport = transport
    address.flow = flow
    address.tls_server_name = suffix[_TRANSPORT_AND_FLOW_ID_STRUCT.size :]
    address.sockaddr += suffix
    address.hostport_with_uri_params += b";transport=" + TRANSPORT_NAMES[transport]
    if flow:
        address.hostport_with_uri_params += b";flow=%x" % flow
