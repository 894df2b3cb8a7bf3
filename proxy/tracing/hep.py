"""HEP 3 encoding of traced SIP messages for Homer, sngrep and opensips-cli.

A packet consists of "HEP3", its length, and chunks. A chunk has a vendor ID, a type, its length
including this six-byte header, and a value. All numbers are big-endian.
"""

from __future__ import annotations

import re
import struct
from typing import Final

from proxy.limits.bounds import CALL_ID_BYTES
from proxy.sip.scanner import find_call_id_offsets

MAX_PACKET_BYTES: Final = 65_507  # maximum UDP payload
_MAGIC: Final = b"HEP3"
_HEAD: Final = struct.Struct(">HHH")
_LENGTH: Final = struct.Struct(">H")
_NUMBER: Final = struct.Struct(">I")


def _chunk_header(kind: int, size: int) -> bytes:
    return _HEAD.pack(0, kind, _HEAD.size + size)


_V6: Final = 10  # AF_INET6, the first byte of the sockaddr
_IPV4: Final = _chunk_header(1, 1) + b"\x02"
_IPV6: Final = _chunk_header(1, 1) + b"\x0a"
_UDP: Final = _chunk_header(2, 1) + b"\x11"
_TCP: Final = _chunk_header(2, 1) + b"\x06"
_SOURCE_V4, _TO_V4 = _chunk_header(3, 4), _chunk_header(4, 4)
_SOURCE_V6, _TO_V6 = _chunk_header(5, 16), _chunk_header(6, 16)
_SOURCE_PORT, _TO_PORT = _chunk_header(7, 2), _chunk_header(8, 2)
_SECONDS, _MICROSECONDS = _chunk_header(9, 4), _chunk_header(10, 4)
_SIP: Final = _chunk_header(11, 1) + b"\x01"
_NODE: Final = _chunk_header(12, 4)
_PAYLOAD: Final = 15
_CORRELATION: Final = 17

# Applied to the lower-cased message, with a newline before its first line.
_AUTH_HEADER_PATTERN: Final = re.compile(
    rb"(\n[ \t]*(?:proxy-)?auth(?:orization|entication-info)[ \t]*:)[^\n]*(?:\n[ \t][^\n]*)*"
)
# push notification token
_PUSH_TOKEN_PATTERN: Final = re.compile(rb"(;pn-(?:prid|tok)=)[^;>\s]+", re.IGNORECASE)


def redact_secrets(data: bytes) -> bytes:
    """Return the message with its digest credentials and push tokens redacted."""
    data = _PUSH_TOKEN_PATTERN.sub(rb"\1left-out", data)
    lines = b"\n" + data.lower()
    if b"auth" not in lines:
        return data
    kept, at = [], 0
    for found in _AUTH_HEADER_PATTERN.finditer(lines):
        kept += [data[at : found.end(1) - 1], b" left out\r"]
        at = found.end() - 1
    return b"".join((*kept, data[at:]))


def encode_hep(
    source: bytes, to: bytes, is_stream: bool, received_ns: int, node: int, message: bytes
) -> bytes:
    """Build the HEP packet for a message between two sockaddrs, truncating it if too long."""
    seconds, ns = divmod(received_ns, 1_000_000_000)
    if source[0] == _V6:
        sides = (_IPV6, _SOURCE_V6, source[8:24], _TO_V6, to[8:24])
    else:
        sides = (_IPV4, _SOURCE_V4, source[4:8], _TO_V4, to[4:8])
    found = find_call_id_offsets(message)
    call_id = message[found >> 16 : found & 0xFFFF][:CALL_ID_BYTES] if found > 0 else b""
    chunks = b"".join(
        (
            *sides,
            *(_TCP if is_stream else _UDP, _SOURCE_PORT, source[2:4], _TO_PORT, to[2:4]),
            *(_SECONDS, _NUMBER.pack(seconds), _MICROSECONDS, _NUMBER.pack(ns // 1_000)),
            *(_SIP, _NODE, _NUMBER.pack(node), _chunk_header(_CORRELATION, len(call_id)), call_id),
        )
    )
    before = len(_MAGIC) + _LENGTH.size + len(chunks) + _HEAD.size
    payload = message[: MAX_PACKET_BYTES - before]
    length = _LENGTH.pack(before + len(payload))
    return b"".join((_MAGIC, length, chunks, _chunk_header(_PAYLOAD, len(payload)), payload))
