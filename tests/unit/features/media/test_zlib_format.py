"""Tests that zlib reads what the SDP compressor writes."""

from __future__ import annotations

import zlib
from random import Random

import pytest

from proxy.features.media.zlib_format import MAX_UNCOMPRESSED_BYTES, compress, decompress


def assert_round_trip(text: bytes) -> int:
    """Check that both readers restore `text`, and return its compressed size."""
    data = compress(text)
    assert zlib.decompress(data) == decompress(data, len(text)) == text
    assert decompress(zlib.compress(text), len(text) + 1) == text, "also without the cache"
    return len(data)


def test_cached_text_is_cut_at_the_limit_too():
    text = b"v=0\r\n" * 1_000
    data = compress(text)
    assert [decompress(data, limit) for limit in (10, 9_000, 10)] == [text[:10], text, text[:10]]


def test_every_match_length_is_encoded():
    random = Random(1)
    pieces = [random.randbytes(length) for length in range(1, 270)]
    text = b"".join(piece + b"<" + piece + b">" for piece in pieces)
    assert assert_round_trip(text) < 0.6 * len(text)


@pytest.mark.parametrize("bits", range(2, 16))
def test_matches_are_encoded_at_every_class_of_distance(bits):
    for distance in (3 << bits - 1, 1 << bits, (1 << bits) + 1):
        period = b"\xfe\x01\x02\x03".ljust(distance, b".")
        assert_round_trip(period * 2 + bytes(MAX_UNCOMPRESSED_BYTES))


@pytest.mark.parametrize("size", [0, 1, *range(MAX_UNCOMPRESSED_BYTES, 780), 20_000])
def test_incompressible_text_fits_the_buffer(size):
    assert_round_trip(bytes(Random(size).choices(range(144, 256), k=size)))
