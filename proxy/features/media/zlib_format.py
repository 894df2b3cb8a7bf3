"""Compression of a call's SDPs in the zlib format (RFC 1950, RFC 1951).

The SDPs of a call repeat each other, so a simple search for repeated strings and the fixed Huffman
code shrink them about as well as zlib does. zlib's compressor is not used, because its tables are
far larger than the input, and loading them into the CPU's cache takes most of its time.
"""

from __future__ import annotations

import zlib
from typing import Final

import cython

if not cython.compiled:
    from proxy.shm.little_endian import get_u32, immutable_copy, put_u16, put_u32, zeroed_buffer
    from proxy.sip.bytes_builder import put_bytes

# Up to this size, a text is written as one stored block (RFC 1951 §3.2.4), which is faster to read.
MAX_UNCOMPRESSED_BYTES: Final = 768
# the zlib header, and the flags of a final block
_UNCOMPRESSED_STREAM_PREFIX: Final = b"\x78\x01\x01"
_STORED_BLOCK_HEADER_BYTES: Final = 7  # the prefix, the length and its complement
# the zlib header, and the flags of a final block with the fixed Huffman code
_FIXED_HUFFMAN_PREFIX: Final = 0x03_01_78
_FIXED_HUFFMAN_PREFIX_BITS: Final = 19
_ADLER_MODULUS: Final = 65_521
_CHECKSUM_BYTES: Final = 4
_MIN_MATCH_BYTES: Final = 4
_MAX_MATCH_BYTES: Final = 257
_MAX_MATCH_DISTANCE: Final = 32_768
_END_OF_BLOCK: Final = 256  # the symbols above it are match lengths
_MATCH_TABLE_HASH_BITS: Final = 11
HASH_MULTIPLIER: Final = 2_654_435_761
_MASK_32_BITS: Final = 0xFFFF_FFFF
_MAX_CACHED_TEXTS: Final = 256
_MAX_CACHED_TEXT_BYTES: Final = 16_384
# The latest texts, by their compressed form. An offer and its answer read the session several times after each write.
_cached_texts: dict[bytes, bytes] = {}


def _reverse_bits(code: int, width: int) -> int:
    """Return a Huffman code in the order in which its bits are written (RFC 1951 §3.1.1)."""
    return int(f"{code:0{width}b}"[::-1], 2)


if not cython.compiled:
    SYMBOL_CODES, SYMBOL_WIDTHS, DISTANCE_CODES = [0] * 288, [0] * 288, [0] * 30
# RFC 1951 §3.2.6
for first, limit, width, first_code in ((0, 144, 8, 0x30), (144, 256, 9, 0x190), (256, 280, 7, 0), (280, 288, 8, 0xC0)):
    for each in range(first, limit):
        SYMBOL_CODES[each] = _reverse_bits(first_code + each - first, width)
        SYMBOL_WIDTHS[each] = width
for each in range(30):
    DISTANCE_CODES[each] = _reverse_bits(each, 5)


def compress(text: bytes) -> bytes:
    """Compress the bytes `text` to the zlib format (RFC 1950)."""
    if len(text) <= MAX_UNCOMPRESSED_BYTES:
        return _append_checksum(_build_stored_block(text), text)
    data = _append_checksum(_build_compressed_block(text), text)
    _cache_text(data, text)
    return data


def decompress(data: bytes, max_bytes: int) -> bytes:
    """Decompress the zlib `data` and return at most `max_bytes` of it; raise `zlib.error` if it is invalid."""
    if not data or data.startswith(_UNCOMPRESSED_STREAM_PREFIX):
        return data[_STORED_BLOCK_HEADER_BYTES:-_CHECKSUM_BYTES]
    text = _cached_texts.get(data)
    if text is None or len(text) > max_bytes:
        text = zlib.decompressobj(0).decompress(data, max_bytes)
        if len(text) < max_bytes:
            _cache_text(data, text)
    return text


def _cache_text(data: bytes, text: bytes) -> None:
    if len(_cached_texts) >= _MAX_CACHED_TEXTS:
        _cached_texts.clear()
    if len(text) <= _MAX_CACHED_TEXT_BYTES:
        _cached_texts[data] = text


def _build_stored_block(text: bytes) -> bytearray:
    """Return a zlib stream that holds `text` uncompressed, in a stored block. Its last bytes are
    left free for the checksum.
    """
    size = len(text)
    block = zeroed_buffer(_STORED_BLOCK_HEADER_BYTES + size + _CHECKSUM_BYTES)
    q = block
    put_bytes(q, 0, _UNCOMPRESSED_STREAM_PREFIX, 0, 3)
    put_u16(q, 3, size)
    put_u16(q, 5, size ^ 0xFFFF)
    put_bytes(q, _STORED_BLOCK_HEADER_BYTES, text, 0, size)
    return block


def _build_compressed_block(text: bytes) -> bytearray:
    """Return the zlib header and the compressed `text`, followed by room for the checksum."""
    size = len(text)
    block = zeroed_buffer(size + size // 8 + 16)  # a byte takes at most nine bits
    # where each four-byte string last occurred in the text, by its hash
    last_offsets = zeroed_buffer(4 << _MATCH_TABLE_HASH_BITS)
    p, q, table = text, block, last_offsets
    bit = _put_bits(q, 0, _FIXED_HUFFMAN_PREFIX, _FIXED_HUFFMAN_PREFIX_BITS)
    offset = 0
    while offset < size:
        length = match_start = 0
        if offset + _MIN_MATCH_BYTES <= size:
            slot = 4 * ((get_u32(p, offset) * HASH_MULTIPLIER & _MASK_32_BITS) >> (32 - _MATCH_TABLE_HASH_BITS))
            match_start = get_u32(table, slot)
            put_u32(table, slot, offset)
            max_length = min(size - offset, _MAX_MATCH_BYTES)
            if 0 < offset - match_start <= _MAX_MATCH_DISTANCE:
                while length + 4 <= max_length and get_u32(p, match_start + length) == get_u32(p, offset + length):
                    length += 4
                while length < max_length and p[match_start + length] == p[offset + length]:
                    length += 1
        if length >= _MIN_MATCH_BYTES:
            bit = _put_match(q, bit, length, offset - match_start)
            offset += length
        else:
            bit = _put_symbol(q, bit, p[offset])
            offset += 1
    bit = _put_symbol(q, bit, _END_OF_BLOCK)
    return block[: (bit + 7) // 8 + _CHECKSUM_BYTES]


def _put_match(q: bytearray, bit: int, length: int, distance: int) -> int:
    """Write a reference to an earlier string (RFC 1951 §3.2.5); return the next bit position."""
    value, extra_bits = length - 3, 0
    while value >> extra_bits >= 8:
        extra_bits += 1
    bit = _put_symbol(q, bit, _END_OF_BLOCK + 1 + 4 * extra_bits + (value >> extra_bits))
    bit = _put_bits(q, bit, value & ((1 << extra_bits) - 1), extra_bits)
    value, extra_bits = distance - 1, 0
    while value >> extra_bits >= 4:
        extra_bits += 1
    bit = _put_bits(q, bit, DISTANCE_CODES[2 * extra_bits + (value >> extra_bits)], 5)
    return _put_bits(q, bit, value & ((1 << extra_bits) - 1), extra_bits)


def _put_symbol(q: bytearray, bit: int, symbol: int) -> int:
    return _put_bits(q, bit, SYMBOL_CODES[symbol], SYMBOL_WIDTHS[symbol])


def _put_bits(q: bytearray, bit: int, value: int, width: int) -> int:
    """Append the `width` low bits of `value` to the zero-filled buffer `q`.

    `width` is at most 25. `bit` is the bit position at which to write. Return the next bit
    position.
    """
    put_u32(q, bit >> 3, q[bit >> 3] | value << (bit & 7))
    return bit + width


def _append_checksum(block: bytearray, text: bytes) -> bytes:
    """Fill the last bytes of `block` with the Adler-32 checksum of `text`, and return it."""
    p, q = text, block
    low, high = 1, 0
    for offset in range(len(text)):
        low += p[offset]
        high += low
    low, high = low % _ADLER_MODULUS, high % _ADLER_MODULUS
    end = len(block) - _CHECKSUM_BYTES
    q[end], q[end + 1], q[end + 2], q[end + 3] = high >> 8, high & 0xFF, low >> 8, low & 0xFF
    return immutable_copy(block)
