"""An IP address and port as the kernel, a header and a log line each want it.

Behind the sockaddr of anything but UDP stands a tail: the transport (u8), the number of an open
connection or 0 (u64), and the name that its certificate has to bear. So whatever carries an address
carries the way to it as well, and two connections from one port are two addresses.
"""

from __future__ import annotations

import struct
from ipaddress import AddressValueError, IPv4Address, IPv6Address

import cython

from proxy.constants import TRANSPORTS, UDP

_FAMILY_V4 = 2  # Linux AF_INET, AF_INET6
_FAMILY_V6 = 10
_TAIL = struct.Struct("<BQ")
_INTERNED = 65_536  # addresses kept; the whole cache is dropped when full, so no flood can grow it

_by_text: dict[tuple[bytes, int], Address] = {}
_by_sockaddr: dict[bytes, Address] = {}
_recent: list[Address | None] = [None] * 256  # of those, found without a hash of the bytes


@cython.no_gc
@cython.cclass
class Address:
    """An immutable value: host text, port, the raw sockaddr and `host:port`.

    `reach` follows `sip:` in a URI that leads there, over the same connection if it has one; `way`
    is how our Via names that connection, once it has been wanted.
    """

    __slots__ = (
        "flow",
        "host",
        "hostport",
        "is_unicast",
        "is_v6",
        "name",
        "port",
        "reach",
        "rport_received",
        "sockaddr",
        "transport",
        "way",
    )

    host: bytes
    port: int
    sockaddr: bytes
    hostport: bytes
    is_v6: bool
    is_unicast: bool
    rport_received: bytes
    transport: int
    flow: int
    name: bytes
    reach: bytes
    way: bytes

    @staticmethod
    def parse(host: bytes, port: int) -> Address:
        """The address of a literal, brackets optional; ValueError for anything else."""
        return address_of(host, port)

    @staticmethod
    def from_sockaddr(raw: bytes) -> Address:
        """The address in a Linux sockaddr_in or sockaddr_in6; ValueError for anything else."""
        return address_from(raw)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Address) and self.sockaddr == other.sockaddr

    def __hash__(self) -> int:
        return hash(self.sockaddr)

    def __repr__(self) -> str:
        return f"Address({self.hostport.decode('ascii')})"

    def __reduce__(self) -> tuple[object, tuple[bytes]]:
        return address_from, (self.sockaddr,)


def address_of(host: bytes, port: int) -> Address:
    """As `Address.parse`."""
    found = _by_text.get((host, port))
    if found is not None:
        return found
    if not 0 <= port <= 65535:
        raise ValueError(f"{port} is not a port")
    text = host[1:-1] if host[:1] == b"[" and host[-1:] == b"]" else host
    # A zone means nothing outside the host that wrote it (RFC 4007 §6).
    if b"%" in text or len(text) > 45:
        raise ValueError(f"{host!r} is not an IP address")
    text = text.replace(b":::", b"::")  # RFC 5118 §4.10
    try:
        raw = _sockaddr(text.decode("ascii"), port)
    except (AddressValueError, UnicodeDecodeError) as error:
        raise ValueError(f"{host!r} is not an IP address") from error
    found = address_from(raw)
    if len(_by_text) >= _INTERNED:
        _by_text.clear()
    _by_text[(host, port)] = found
    return found


def address_from(raw: bytes) -> Address:
    """As `Address.from_sockaddr`."""
    p = raw
    size = len(raw)
    if size < 16:
        return _build(raw)  # which says what is wrong with it
    # the port, and the end of an IPv4 host or (five from the end) of an IPv6 host
    slot = (p[3] + 31 * p[2] + 7 * p[7] + 113 * p[6] + 13 * p[size - 5]) & 255
    found = _recent[slot]
    if found is not None and found.sockaddr == raw:
        return found
    found = _by_sockaddr.get(raw)
    if found is not None:
        _recent[slot] = found
        return found
    found = _build(raw)
    if len(_by_sockaddr) >= _INTERNED:
        _by_sockaddr.clear()
    _by_sockaddr[raw] = _recent[slot] = found
    return found


def address_once(raw: bytes) -> Address:
    """As address_from, for one that nobody will ask for again; an IPv6 zone is left out."""
    return _build(raw[:24] + bytes(4) if len(raw) == 28 else raw)


def address_by(address: Address, transport: int, flow: int = 0, name: bytes = b"") -> Address:
    """The same host and port by another transport; `flow` is the number of the connection."""
    return address_from(sockaddr_by(address, transport, flow) + name)


def sockaddr_by(address: Address, transport: int, flow: int = 0) -> bytes:
    """Its sockaddr alone, for who would need an address just once."""
    raw = address.sockaddr[: 28 if address.is_v6 else 16]
    return raw if transport == UDP else raw + _TAIL.pack(transport, flow)


def address_reached(reach: bytes) -> Address | None:
    """The address of a `reach` that names a transport; None for any other text."""
    hostport, _, params = reach.partition(b";transport=")
    transport, _, flow = params.partition(b";flow=")
    if transport not in TRANSPORTS:
        return None
    host, _, port = hostport.rpartition(b":")
    try:
        address = address_of(host, int(port))
        return address_by(address, TRANSPORTS.index(transport), int(flow or b"0", 16))
    except (ValueError, OverflowError, struct.error):  # no number, or one that does not fit
        return None


def _sockaddr(text: str, port: int) -> bytes:
    if ":" in text:
        return struct.pack("=H", _FAMILY_V6) + struct.pack(
            "!HI16sI", port, 0, IPv6Address(text).packed, 0
        )
    return struct.pack("=H", _FAMILY_V4) + struct.pack("!H4s8x", port, IPv4Address(text).packed)


def _build(raw: bytes) -> Address:
    family = struct.unpack_from("=H", raw)[0] if len(raw) >= 2 else 0
    made = Address.__new__(Address)
    if family == _FAMILY_V4 and len(raw) >= 16:
        made.is_v6 = False
        made.host = b"%d.%d.%d.%d" % (raw[4], raw[5], raw[6], raw[7])
        made.sockaddr = raw[:8] + bytes(8)
        tail = raw[16:]
        made.is_unicast = 0 < raw[4] < 224 or (raw[4] >= 240 and raw[4:8] != b"\xff\xff\xff\xff")
        bracketed = made.host
    elif family == _FAMILY_V6 and len(raw) >= 28:
        made.is_v6 = True
        made.host = IPv6Address(raw[8:24]).compressed.encode("ascii")
        # The flow label is not part of whom it is; the scope of a link-local address is.
        made.sockaddr = raw[:4] + bytes(4) + raw[8:28]
        tail = raw[28:]
        made.is_unicast = raw[8] != 0xFF and any(raw[8:24])
        bracketed = b"[" + made.host + b"]"
    else:
        raise ValueError("not a sockaddr_in or sockaddr_in6")
    made.port = raw[2] << 8 | raw[3]
    made.hostport = b"%b:%d" % (bracketed, made.port)
    # What completes `;rport` in a Via (RFC 3581 §4; no brackets, RFC 5118 §4.5).
    made.rport_received = b"=%d;received=%b" % (made.port, made.host)
    made.reach = made.hostport
    made.transport = UDP
    made.flow = 0
    made.name = b""
    made.way = b""
    if len(tail) >= _TAIL.size:
        _add_tail(made, tail)
    return made


def _add_tail(made: Address, tail: bytes) -> None:
    transport, flow = _TAIL.unpack_from(tail)
    if not UDP < transport < len(TRANSPORTS):
        raise ValueError(f"there is no transport {transport}")
    made.transport = transport
    made.flow = flow
    made.name = tail[_TAIL.size :]
    made.sockaddr += tail
    made.reach += b";transport=" + TRANSPORTS[transport]
    if flow:
        made.reach += b";flow=%x" % flow
