"""Tests for bencode round trips and the rejection of malformed input."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.features.media.bencode import bencode_dumps, bencode_loads

VALUES = st.recursive(
    st.integers() | st.binary(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.binary(max_size=5), inner),
)


@given(VALUES)
def test_value_round_trip(value):
    assert bencode_loads(bencode_dumps(value)) == value


def test_string_length_counts_utf8_bytes():
    assert bencode_dumps({"file": "/für.wav"}) == "d4:file9:/für.wave".encode()


def is_readable(data: bytes) -> bool:
    try:
        bencode_loads(data)
    except ValueError:
        return False
    return True


@pytest.mark.parametrize(
    "data", [*(b"", b"i", b"ixe", b"5:abc", b"-1:a", b"+1:a", b"l", b"d1:ae", b"dli1ee1:ae", b"1:ab"), b"l" * 9999]
)
def test_malformed_input_is_rejected(data):
    assert not is_readable(data)


@given(st.binary(max_size=40))
def test_decoding_arbitrary_bytes_terminates(data):
    assert is_readable(data) in (True, False)
