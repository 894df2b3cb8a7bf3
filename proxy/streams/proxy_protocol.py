"""Parser for PROXY protocol v1 and v2, in which a load balancer reports the client address.

The header is expected only from configured sources, and from those it is mandatory.
"""

from __future__ import annotations

import struct
from typing import Final

from proxy.sip.address import Address, address_from_sockaddr, parse_address

V2_SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"
_V1_PREFIX: Final = b"PROXY "
_MAX_V1_BYTES: Final = 107  # v1, including CRLF
_MAX_V2_BYTES: Final = 4_096  # v2, including all extensions
_V2_HEADER_STRUCT: Final = struct.Struct("!12sBBH")


class ProxyHeaderError(Exception):
    """The PROXY protocol header is missing or malformed."""


def parse_proxy_header(data: bytes) -> tuple[int, Address | None] | None:
    """Parse a PROXY header; return its length and the client address, or None if incomplete.

    The address is None if the load balancer connects on its own behalf, as in health checks.
    """
    if data[: len(V2_SIGNATURE)] == V2_SIGNATURE[: len(data)]:
        return _parse_v2(data)
    if data[: len(_V1_PREFIX)] == _V1_PREFIX[: len(data)]:
        return _parse_v1(data)
    raise ProxyHeaderError("no PROXY header")


def _parse_v1(data: bytes) -> tuple[int, Address | None] | None:
    end = data.find(b"\r\n", 0, _MAX_V1_BYTES)
    if end < 0:
        if len(data) >= _MAX_V1_BYTES:
            raise ProxyHeaderError("PROXY line too long")
        return None
    fields = data[:end].split(b" ")
    if fields[1] == b"UNKNOWN":
        return end + 2, None
    if len(fields) != 6 or fields[1] not in (b"TCP4", b"TCP6") or not fields[4].isdigit():
        raise ProxyHeaderError("malformed PROXY line")
    try:
        return end + 2, parse_address(fields[2], int(fields[4]))
    except ValueError as error:
        raise ProxyHeaderError(f"invalid PROXY line: {error}") from None


def _parse_v2(data: bytes) -> tuple[int, Address | None] | None:
    if len(data) < _V2_HEADER_STRUCT.size:
        return None
    _, command, family, length = _V2_HEADER_STRUCT.unpack_from(data)
    size = _V2_HEADER_STRUCT.size + length
    if command >> 4 != 2 or command & 15 > 1 or size > _MAX_V2_BYTES:
        raise ProxyHeaderError("malformed PROXY header")
    if len(data) < size:
        return None
    if command & 15 == 0:  # LOCAL
        return size, None
    body = data[_V2_HEADER_STRUCT.size : size]
    if family == 0x11 and length >= 12:
        return size, address_from_sockaddr(struct.pack("=H", 2) + body[8:10] + body[:4] + bytes(8))
    if family == 0x21 and length >= 36:
        raw = struct.pack("=H", 10) + body[32:34] + bytes(4) + body[:16] + bytes(4)
        return size, address_from_sockaddr(raw)
    return size, None
