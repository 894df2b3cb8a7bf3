"""Encoding of name-value lists in records: u8 name length, name, u16 length, value.

Fields added to a record in later versions use this encoding. A version preserves and forwards the
fields that it does not know.
"""

from __future__ import annotations

import cython

from proxy.errors import CorruptRecord
from proxy.sip.bytes_builder import BytesBuilder

if not cython.compiled:
    from proxy.shm.little_endian import get_u16
    from proxy.sip.grammar import slice_equals

NameValuePairs = list[tuple[bytes, bytes]]
_ALL_BYTE_VALUES = bytes(range(256))
_encode_buffer = BytesBuilder()


def decode_pairs(blob: bytes) -> NameValuePairs:
    """Decode a name-value list; raise CorruptRecord if it is truncated."""
    pairs: NameValuePairs = []
    p, offset = blob, 0
    while offset < len(blob):
        name_end, end = offset + 1 + p[offset], find_pair_end(blob, offset)
        pairs.append((p[offset + 1 : name_end], p[name_end + 2 : end]))
        offset = end
    return pairs


def find_pair_end(blob: bytes, offset: int) -> int:
    """Return the end of the pair at `offset`; raise CorruptRecord if it is truncated."""
    p = blob
    value_at = offset + p[offset] + 3
    end = value_at + get_u16(p, value_at - 2) if value_at <= len(blob) else value_at
    if end > len(blob):
        raise CorruptRecord("a list in a record is cut off")
    return end


def find_value_by_name(encoded_pairs: bytes, name: bytes) -> bytes | None:
    """Return the value of `name` in an encoded name-value list, or None if it is absent."""
    p = encoded_pairs
    offset, end = 0, len(encoded_pairs)
    while offset < end:
        value_at, pair_end = offset + p[offset] + 3, find_pair_end(encoded_pairs, offset)
        if slice_equals(p, offset + 1, value_at - 2, name):
            return p[value_at:pair_end]
        offset = pair_end
    return None


def encode_pairs(items: NameValuePairs) -> bytes:
    """Encode (name, value) pairs as a name-value list."""
    _encode_buffer.reset()
    for name, value in items:
        add_pair(_encode_buffer, name, value)
    return _encode_buffer.to_bytes()


def add_pair(draft: BytesBuilder, name: bytes, value: bytes) -> None:
    """Append one pair to the name-value list in `draft`."""
    if len(name) > 0xFF or len(value) > 0xFFFF:
        raise CorruptRecord("a name of more than 255 or a value of more than 65535 bytes")
    low, high = len(value) & 0xFF, len(value) >> 8
    draft.add_slice(_ALL_BYTE_VALUES, len(name), len(name) + 1)
    draft.add(name)
    draft.add_slice(_ALL_BYTE_VALUES, low, low + 1)
    draft.add_slice(_ALL_BYTE_VALUES, high, high + 1)
    draft.add(value)


def validate_and_count_name_value_pairs(
    payload: bytes, offset: int, end: int, max_name_bytes: int, max_value_bytes: int
) -> int:
    """Validate the encoded name-value list in `payload[offset:end]` and count its pairs.

    Return -1 if the list is malformed, or if a name or value exceeds its maximum length.
    """
    p = payload
    count = 0
    while offset < end:
        name_end = offset + 1 + p[offset]
        if p[offset] > max_name_bytes or name_end + 2 > end:
            return -1
        size = get_u16(p, name_end)
        offset = name_end + 2 + size
        if size > max_value_bytes or offset > end:
            return -1
        count += 1
    return count
