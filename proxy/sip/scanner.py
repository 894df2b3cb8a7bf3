"""Quick checks on a datagram before parsing: its protocol and its Call-ID."""

from __future__ import annotations

from typing import Final

import cython

from proxy.constants import FNV_OFFSET_BASIS, FNV_PRIME

if not cython.compiled:
    from proxy.sip.grammar import CALL_ID_CHARS, LWS_CHARS, equals_ignore_case, find_byte, span_call_id, word_at

DATAGRAM_KIND_KEEPALIVE: Final = 0
DATAGRAM_KIND_STUN: Final = 1
DATAGRAM_KIND_SIP: Final = 2
_FNV_OFFSET = FNV_OFFSET_BASIS
_FNV_PRIME = FNV_PRIME
_U32_MASK = 0xFFFFFFFF
# bits that lower-case the letters of "Call-ID:"
_MASK_TO_LOWERCASE_CALL_ID_NAME = int.from_bytes(b"    \0  \0", "little")
_CALL_ID_HEADER_PREFIX = int.from_bytes(b"call-id:", "little")


def classify_datagram(data: bytes) -> int:
    """Classify a received datagram before parsing, as `DATAGRAM_KIND_KEEPALIVE`,
    `DATAGRAM_KIND_STUN` or `DATAGRAM_KIND_SIP`.

    A keepalive consists only of CR, LF and NUL, or is a single byte. Anything else that is not STUN
    is assumed to be SIP.
    """
    p = data
    end = len(data)
    if end < 2:
        return DATAGRAM_KIND_KEEPALIVE
    # RFC 5389 §6: two zero bits, a length in whole words, the magic cookie. SIP never starts like
    # this.
    if (
        p[0] < 2
        and end >= 20
        and p[4] == 0x21
        and p[5] == 0x12
        and p[6] == 0xA4
        and p[7] == 0x42
        and p[2] * 256 + p[3] == end - 20
        and p[3] % 4 == 0
    ):
        return DATAGRAM_KIND_STUN
    i = 0
    while i < end and (p[i] == ord("\r") or p[i] == ord("\n") or p[i] == 0):
        i += 1
    return DATAGRAM_KIND_KEEPALIVE if i == end else DATAGRAM_KIND_SIP


def can_any_worker_handle_request(data: bytes) -> bool:
    """Return True if a datagram looks like a request that any worker may handle, whatever its Call-ID.

    These are REGISTER, and OPTIONS without a user part (keepalives).
    """
    p = data
    end = len(data)
    if end < 9:
        return False
    if p[0] == ord("R"):
        return data.startswith(b"REGISTER ")
    if p[0] != ord("O") or not data.startswith(b"OPTIONS "):
        return False
    i = 8
    while i < end and p[i] > 32:
        if p[i] == ord("@"):
            return False
        i += 1
    return True


def find_call_id_offsets(data: bytes) -> int:
    """Return the offsets of the Call-ID value as start << 16 | end, or -1 if there is none.

    For every message that `parse` accepts, this is the same value that `parse` finds.
    """
    p = data
    if not cython.compiled:
        p = data + b"\0"
    end = len(data)
    i = 0
    while p[i] == ord("\r") and p[i + 1] == ord("\n"):
        i += 2
    while True:
        i = find_byte(p, i, end, 10) + 1
        if i == 0 or p[i] == ord("\r") or p[i] == ord("\n"):
            return -1
        if p[i] | 32 == ord("c"):
            if p[i + 1] | 32 != ord("a"):  # Contact, CSeq
                continue
            if i + 8 <= end and word_at(p, i) | _MASK_TO_LOWERCASE_CALL_ID_NAME == _CALL_ID_HEADER_PREFIX:
                return _call_id_value_span(p, i + 8, end)
            if not equals_ignore_case(p, i, min(i + 7, end), b"call-id"):
                continue
            offset = i + 7
        elif p[i] | 32 == ord("i"):
            offset = i + 1
        else:
            continue
        while p[offset] == 32 or p[offset] == 9:
            offset += 1
        if p[offset] == ord(":"):
            return _call_id_value_span(p, offset + 1, end)


def _call_id_value_span(data: bytes, start: int, end: int) -> int:
    """Return the offsets of a Call-ID value, or -1 if the value is empty.

    The two offsets are packed as `value_start << 16 | value_end`. White space and line folds before
    the value are skipped.
    """
    while start < end and LWS_CHARS[data[start]]:
        start += 1
    offset = span_call_id(data, start, end, CALL_ID_CHARS)
    while data[offset] > 32:  # stops at the terminating NUL at the latest
        offset += 1
    if start == offset or offset > 0xFFFF:
        return -1
    return start << 16 | offset


def datagram_call_id_hash(data: bytes) -> int:
    """Return the 32-bit FNV-1a hash of a datagram's Call-ID, or 0 if it has none."""
    span = find_call_id_offsets(data)
    if span < 0:
        return 0
    return fnv1a(data, span >> 16, span & 0xFFFF)


def hash_call_id_in_header(data: bytes, start: int, end: int) -> int:
    """Return the FNV-1a hash of the value of a Call-ID header, or 0 if it has no value.

    `start` is the index just after the header's colon.
    """
    if not cython.compiled:
        data += b"\0"
    span = _call_id_value_span(data, start, end)
    return 0 if span < 0 else fnv1a(data, span >> 16, span & 0xFFFF)


def hash_call_id(call_id: bytes) -> int:
    """Return the 32-bit FNV-1a hash of a Call-ID value."""
    return fnv1a(call_id, 0, len(call_id))


def fnv1a(data: bytes, start: int, end: int) -> int:
    """Return the 32-bit FNV-1a hash of `data[start:end]`."""
    value = _FNV_OFFSET
    i = start
    while i + 4 <= end:  # unrolled: more than twice as fast
        value = ((value ^ data[i]) * _FNV_PRIME) & _U32_MASK
        value = ((value ^ data[i + 1]) * _FNV_PRIME) & _U32_MASK
        value = ((value ^ data[i + 2]) * _FNV_PRIME) & _U32_MASK
        value = ((value ^ data[i + 3]) * _FNV_PRIME) & _U32_MASK
        i += 4
    while i < end:
        value = ((value ^ data[i]) * _FNV_PRIME) & _U32_MASK
        i += 1
    return value
