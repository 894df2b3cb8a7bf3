"""HEP 3 encoding of traced SIP messages for Homer, sngrep and opensips-cli.

A packet consists of "HEP3", its length, and chunks. A chunk has a vendor ID, a type, its length
including this six-byte header, and a value. All numbers are big-endian.
"""

from __future__ import annotations

import re
import struct
from typing import Final

from proxy.limits.bounds import MAX_CALL_ID_BYTES
from proxy.sip.scanner import find_call_id_offsets

MAX_PACKET_BYTES: Final = 65_507  # maximum UDP payload
_HEP3_MAGIC: Final = b"HEP3"
_CHUNK_HEADER_STRUCT: Final = struct.Struct(">HHH")
_U16_STRUCT: Final = struct.Struct(">H")
_U32_STRUCT: Final = struct.Struct(">I")


def _chunk_header(kind: int, size: int) -> bytes:
    return _CHUNK_HEADER_STRUCT.pack(0, kind, _CHUNK_HEADER_STRUCT.size + size)


_AF_INET6: Final = 10  # the first byte of the sockaddr
_IPV4_FAMILY_CHUNK: Final = _chunk_header(1, 1) + b"\x02"
_IPV6_FAMILY_CHUNK: Final = _chunk_header(1, 1) + b"\x0a"
_UDP_PROTOCOL_CHUNK: Final = _chunk_header(2, 1) + b"\x11"
_TCP_PROTOCOL_CHUNK: Final = _chunk_header(2, 1) + b"\x06"
_SOURCE_IPV4_CHUNK_HEADER, _DEST_IPV4_CHUNK_HEADER = _chunk_header(3, 4), _chunk_header(4, 4)
_SOURCE_IPV6_CHUNK_HEADER, _DEST_IPV6_CHUNK_HEADER = _chunk_header(5, 16), _chunk_header(6, 16)
_SOURCE_PORT_CHUNK_HEADER, _DEST_PORT_CHUNK_HEADER = _chunk_header(7, 2), _chunk_header(8, 2)
_TIMESTAMP_S_CHUNK_HEADER, _TIMESTAMP_US_CHUNK_HEADER = _chunk_header(9, 4), _chunk_header(10, 4)
_SIP_PROTOCOL_CHUNK: Final = _chunk_header(11, 1) + b"\x01"
_CAPTURE_AGENT_ID_CHUNK_HEADER: Final = _chunk_header(12, 4)
_PAYLOAD_CHUNK_TYPE: Final = 15
_CORRELATION_ID_CHUNK_TYPE: Final = 17

# Applied to the lower-cased message, with a newline before its first line.
_AUTH_HEADER_PATTERN: Final = re.compile(
    rb"(\n[ \t]*(?:proxy-)?auth(?:orization|entication-info)[ \t]*:)[^\n]*(?:\n[ \t][^\n]*)*"
)
# push notification token
_PUSH_TOKEN_PATTERN: Final = re.compile(rb"(;pn-(?:prid|tok)=)[^;>\s]+", re.IGNORECASE)
# SDP lines with SRTP keys (RFC 4568, RFC 4567, RFC 8866 §5.12) or an ICE password
_MEDIA_KEY_PATTERN: Final = re.compile(
    rb"(\n[aAkK]=(?:(?<=[kK]=)|(?i:crypto:(?:\d+ \w+ )?|key-mgmt:|ice-pwd:)))([^\r\n]*)"
)


def redact_media_keys(data: bytes) -> bytes:
    """Return the message without the keys in its SDP. Its length stays, so that Content-Length remains right."""
    first_key = _MEDIA_KEY_PATTERN.search(data)  # faster than a substitution that finds nothing
    return data if first_key is None else _MEDIA_KEY_PATTERN.sub(_mask_media_key, data)


def _mask_media_key(match: re.Match[bytes]) -> bytes:
    return match[1] + b"X" * len(match[2])


def redact_secrets(data: bytes) -> bytes:
    """Return the message with its digest credentials and push tokens redacted."""
    lines = b"\n" + data.lower()
    if lines.find(b";pn-") >= 0:
        data = _PUSH_TOKEN_PATTERN.sub(rb"\1left-out", data)
        lines = b"\n" + data.lower()
    first_mention = lines.find(b"auth")
    if first_mention < 0:
        return data
    pieces, offset = [], 0
    for match in _AUTH_HEADER_PATTERN.finditer(lines, lines.rfind(b"\n", 0, first_mention)):
        pieces += [data[offset : match.end(1) - 1], b" left out\r"]
        offset = match.end() - 1
    return b"".join((*pieces, data[offset:]))


def encode_hep(
    source: bytes, destination: bytes, is_stream: bool, received_ns: int, node: int, message: bytes
) -> bytes:
    """Build the HEP packet for a message between two sockaddrs, truncating it if too long."""
    seconds, ns = divmod(received_ns, 1_000_000_000)
    if source[0] == _AF_INET6:
        address_chunks = (
            _IPV6_FAMILY_CHUNK,
            _SOURCE_IPV6_CHUNK_HEADER,
            source[8:24],
            _DEST_IPV6_CHUNK_HEADER,
            destination[8:24],
        )
    else:
        address_chunks = (
            _IPV4_FAMILY_CHUNK,
            _SOURCE_IPV4_CHUNK_HEADER,
            source[4:8],
            _DEST_IPV4_CHUNK_HEADER,
            destination[4:8],
        )
    call_id_span = find_call_id_offsets(message)
    call_id = message[call_id_span >> 16 : call_id_span & 0xFFFF][:MAX_CALL_ID_BYTES] if call_id_span > 0 else b""
    chunks = b"".join(
        (
            *address_chunks,
            *(
                _TCP_PROTOCOL_CHUNK if is_stream else _UDP_PROTOCOL_CHUNK,
                _SOURCE_PORT_CHUNK_HEADER,
                source[2:4],
                _DEST_PORT_CHUNK_HEADER,
                destination[2:4],
            ),
            *(
                _TIMESTAMP_S_CHUNK_HEADER,
                _U32_STRUCT.pack(seconds),
                _TIMESTAMP_US_CHUNK_HEADER,
                _U32_STRUCT.pack(ns // 1_000),
            ),
            *(
                _SIP_PROTOCOL_CHUNK,
                _CAPTURE_AGENT_ID_CHUNK_HEADER,
                _U32_STRUCT.pack(node),
                _chunk_header(_CORRELATION_ID_CHUNK_TYPE, len(call_id)),
                call_id,
            ),
        )
    )
    overhead = len(_HEP3_MAGIC) + _U16_STRUCT.size + len(chunks) + _CHUNK_HEADER_STRUCT.size
    payload = message[: MAX_PACKET_BYTES - overhead]
    length = _U16_STRUCT.pack(overhead + len(payload))
    return b"".join((_HEP3_MAGIC, length, chunks, _chunk_header(_PAYLOAD_CHUNK_TYPE, len(payload)), payload))
