"""Parser for PROXY protocol v1 and v2, in which a load balancer reports the client address.

The header is expected only from configured sources, and from those it is mandatory.
"""

from __future__ import annotations

import struct
from typing import Final

from proxy.sip.address import Address, address_from, address_of

SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"
_FIRST: Final = b"PROXY "
_LONGEST_LINE: Final = 107  # v1, including CRLF
_MOST: Final = 4_096  # v2, including all extensions
_HEAD: Final = struct.Struct("!12sBBH")


class NoProxy(Exception):
    """The PROXY protocol header is missing or malformed."""


def read_header(data: bytes) -> tuple[int, Address | None] | None:
    """Parse a PROXY header; return its length and the client address, or None if incomplete.

    The address is None if the load balancer connects on its own behalf, as in health checks.
    """
    if data[: len(SIGNATURE)] == SIGNATURE[: len(data)]:
        return _binary(data)
    if data[: len(_FIRST)] == _FIRST[: len(data)]:
        return _line(data)
    raise NoProxy("no PROXY header")


def _line(data: bytes) -> tuple[int, Address | None] | None:
    end = data.find(b"\r\n", 0, _LONGEST_LINE)
    if end < 0:
        if len(data) >= _LONGEST_LINE:
            raise NoProxy("PROXY line too long")
        return None
    words = data[:end].split(b" ")
    if words[1] == b"UNKNOWN":
        return end + 2, None
    if len(words) != 6 or words[1] not in (b"TCP4", b"TCP6") or not words[4].isdigit():
        raise NoProxy("malformed PROXY line")
    try:
        return end + 2, address_of(words[2], int(words[4]))
    except ValueError as error:
        raise NoProxy(f"invalid PROXY line: {error}") from None


def _binary(data: bytes) -> tuple[int, Address | None] | None:
    if len(data) < _HEAD.size:
        return None
    _, command, family, length = _HEAD.unpack_from(data)
    size = _HEAD.size + length
    if command >> 4 != 2 or command & 15 > 1 or size > _MOST:
        raise NoProxy("malformed PROXY header")
    if len(data) < size:
        return None
    if command & 15 == 0:  # LOCAL
        return size, None
    body = data[_HEAD.size : size]
    if family == 0x11 and length >= 12:
        return size, address_from(struct.pack("=H", 2) + body[8:10] + body[:4] + bytes(8))
    if family == 0x21 and length >= 36:
        raw = struct.pack("=H", 10) + body[32:34] + bytes(4) + body[:16] + bytes(4)
        return size, address_from(raw)
    return size, None
