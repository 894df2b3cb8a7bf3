"""Compression of a call's stored SDPs with zlib."""

from __future__ import annotations

import zlib
from typing import Final

# A text up to this size is only wrapped in the zlib format, which is faster to write and to read.
MAX_UNCOMPRESSED_BYTES: Final = 768
# A call's SDPs are small. With the defaults, most of the time would go into initialising 256 kB of tables.
_WINDOW_BITS: Final = 12
_MEMORY_LEVEL: Final = 3
_MAX_CACHED_TEXTS: Final = 256
_MAX_CACHED_TEXT_BYTES: Final = 16_384
# The latest texts, by their compressed form. An offer and its answer read the session several times after each write.
_cached_texts: dict[bytes, bytes] = {}


def compress(text: bytes) -> bytes:
    """Return `text` in the zlib format (RFC 1950)."""
    level = zlib.Z_NO_COMPRESSION if len(text) <= MAX_UNCOMPRESSED_BYTES else zlib.Z_BEST_SPEED
    window_bits = _WINDOW_BITS if len(text) <= 1 << _WINDOW_BITS else zlib.MAX_WBITS
    compressor = zlib.compressobj(level, zlib.DEFLATED, window_bits, _MEMORY_LEVEL)
    data = compressor.compress(text) + compressor.flush()
    _cache_text(data, text)
    return data


def decompress(data: bytes, max_bytes: int) -> bytes:
    """Return at most `max_bytes` of the text in `data`; raise `zlib.error` if that is invalid."""
    text = _cached_texts.get(data) if data else b""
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
